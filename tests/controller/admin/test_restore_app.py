"""Restoring one app. Nothing is replaced before the commit, so a run is safe to retry or supersede."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.admin.backup.archive import ArchiveChunk, BackupIndex
from controller.admin.backup.restore_app import AppRestore, SavedApp
from controller.admin.backup.selection import BackupRecord, portable_records
from controller.admin.rootcommand import RootClients
from controller.blobstore.client import BlobClient
from controller.model.apps import App, NewApp, PortReservation, ProcessNetworks, RestoreJournal
from controller.model.cron import Schedule, ScheduleRun
from controller.model.deployments import Deployment, NewDeployment
from controller.model.formations import AutoscaleRule, Formation
from controller.model.releases import Artifact, ProcessType
from controller.model.routes import NewRoute, RouteChange
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Services, Store
from discovery.types import Delete, Put
from discovery.wire.errors import Conflict, Invalid, NotFound
from discovery.wire.tls.certificates import create_self_signed
from hostd.client import HostClient, NodeRecords
from hostd.tables import APP_LOG_DRAINS, NODES, VOLUMES
from hostd.types.cluster import Node
from hostd.types.images import LayerRef
from hostd.types.jobs import JobSpec
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount, VolumeMove, VolumeRecord
from router.certificates import Certificates, certificate_record
from router.routes import Routes, route_key
from router.settings import read_policy, update_policy
from router.tables import CERTIFICATES, POLICIES, SLEEP_STATES
from router.types import AppPolicy, CertificateRecord, EdgeSettings, Route
from tests.controller.admin.stand_ins import StandInCluster, digest_of
from tests.controller.admin.support import RELEASE, SHOP
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, new_release
from tests.controller.fake_host import LAYERS, FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import bundle_chain, list_of, sample
from tests.support.waiting import async_wait_until

VOLUME_ENTRIES = ("volumes/shop/data", "volumes/shop/files")
EMPTY_BLOB_CLIENT = BlobClient("", "")  # has no instances
VOLUME_MOUNTS = (VolumeMount(name="data", path="/data"), VolumeMount(name="files", path="/files"))
PROCESS_TYPES = {"db": ProcessType(args=("serve",), volumes=VOLUME_MOUNTS, ports=(Port(number=5432),))}


@dataclass
class AppBackup:
    """A backup of a running app `shop` with two volumes, and no blobs."""

    clients: RootClients
    records: list[BackupRecord]
    entries: tuple[str, ...] = VOLUME_ENTRIES
    domain: str = DOMAIN

    def saved_app(self) -> SavedApp:
        index = BackupIndex(created_at=0, chunks=[ArchiveChunk(f"{entry}/000000", 1, "") for entry in self.entries])
        return SavedApp("shop", self.records, index)

    def new_restore(self, *, may_overwrite: bool = True) -> AppRestore:
        return AppRestore(self.clients, self.saved_app(), EdgeSettings(domain=self.domain), may_overwrite=may_overwrite)

    def read_entries(self) -> Iterator[tuple[str, Iterator[bytes]]]:
        return ((entry, iter([b"x"])) for entry in self.entries)

    async def restore(self, *, may_overwrite: bool = True) -> list[str]:
        return await self.new_restore(may_overwrite=may_overwrite).run(self.read_entries(), EMPTY_BLOB_CLIENT)


@pytest.fixture
async def backup(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store, client: FullControllerClient
) -> AsyncIterator[AppBackup]:
    await NodeRecords(raw_store).add(Node(id=host.id, address="127.0.0.1"))
    await raw_store.put("/bootstrap/cluster", encode({"domain": DOMAIN}))
    app = await client.create_app(NewApp(name="shop"))
    release = await new_release(client, app, processes=PROCESS_TYPES)
    deployment = await client.create_deployment("shop", NewDeployment(release_id=release.id, processes={"db": 1}))
    assert [event.status async for event in client.deployment_events(deployment.id)][-1] == "complete"
    async with HostClient(f"unix://{host.socket}") as hostd, Services(discovery.address) as services:
        yield AppBackup(
            RootClients(discovery.directory, hostd, raw_store, services),
            portable_records((await raw_store.range("")).items),
        )


def mounted_volumes(host: FakeHost) -> set[str]:
    return {volume.name for job in host.up_jobs() for volume in job.spec.volumes}


async def wait_until_replaced(host: FakeHost, old_volumes: set[str]) -> None:
    await async_wait_until(
        "only the restored volumes remain",
        lambda: mounted_volumes(host) == host.volumes and not host.volumes & old_volumes,
    )
    assert len(host.volumes) == 2


async def test_failure_after_the_first_volume_changes_nothing(backup: AppBackup, host: FakeHost) -> None:
    old_volumes = set(host.volumes)
    with pytest.raises(Invalid, match="changed while it was being read"):
        await backup.new_restore().run(iter([next(backup.read_entries())]), EMPTY_BLOB_CLIENT)
    assert (host.volumes, mounted_volumes(host), host.stops) == (old_volumes, old_volumes, [])


async def test_next_run_deletes_the_copies_of_a_killed_run(backup: AppBackup, host: FakeHost) -> None:
    class SimulatedKill(BaseException):
        pass

    def entries_until_killed() -> Iterator[tuple[str, Iterator[bytes]]]:
        yield next(backup.read_entries())
        raise SimulatedKill

    old_volumes = set(host.volumes)
    with pytest.raises(SimulatedKill):
        await backup.new_restore().run(entries_until_killed(), EMPTY_BLOB_CLIENT)
    assert (len(host.volumes), mounted_volumes(host)) == (3, old_volumes)
    volumes_before_retry = set(host.volumes)
    assert await backup.restore() == []
    await wait_until_replaced(host, volumes_before_retry)


async def test_superseded_run_cannot_commit_copies_that_were_deleted(
    backup: AppBackup, host: FakeHost, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_volumes, slow_restore = set(host.volumes), backup.new_restore()
    stage = slow_restore._stage

    async def stage_then_restore_again(*arguments: object) -> None:
        await stage(*arguments)  # type: ignore[arg-type]
        (hold,) = (await store.raw.range(tables.APP_HOLDS.prefix)).items
        await store.raw.delete(hold.key)  # as when a stalled command's lease expires
        await backup.restore()

    monkeypatch.setattr(slow_restore, "_stage", stage_then_restore_again)
    with pytest.raises(Conflict, match="another restore"):
        await slow_restore.run(backup.read_entries(), EMPTY_BLOB_CLIENT)
    await wait_until_replaced(host, old_volumes)


async def test_volume_that_the_backup_lacks_is_kept(backup: AppBackup, host: FakeHost) -> None:
    data_volume, files_volume = sorted(host.volumes)
    backup.entries = VOLUME_ENTRIES[:1]
    assert await backup.restore() == ["the backup has no copy of volume files, so it was left as it is"]
    await async_wait_until(
        "the app runs with the restored volume",
        lambda: files_volume in mounted_volumes(host) and data_volume not in host.volumes,
    )


async def test_deleted_app_is_restored_under_the_domain_of_this_cluster(
    backup: AppBackup, host: FakeHost, client: FullControllerClient
) -> None:
    old_volumes = set(host.volumes)
    with pytest.raises(Conflict, match="app shop exists"):
        await backup.restore(may_overwrite=False)
    await ControllerStore(backup.clients.store).delete_app(await client.app("shop"))
    backup.domain = "elsewhere.test"
    await backup.restore(may_overwrite=False)
    await wait_until_replaced(host, old_volumes)
    assert [route.domain for route in await client.routes("shop")] == ["shop.elsewhere.test"]


async def test_autoscaling_rules_are_replaced_by_those_of_the_backup(
    backup: AppBackup, client: FullControllerClient
) -> None:
    app, store = await client.app("shop"), ControllerStore(backup.clients.store)
    saved_rule, later_rule = (AutoscaleRule(app_id=app.id, type=type, min_count=1, max_count=1) for type in "ab")
    await store.raw.put(tables.AUTOSCALE_RULES.key(f"{app.id}/a"), encode(saved_rule))
    backup.records = portable_records((await store.raw.range("")).items)
    await store.raw.delete(tables.AUTOSCALE_RULES.key(f"{app.id}/a"))
    await store.raw.put(tables.AUTOSCALE_RULES.key(f"{app.id}/b"), encode(later_rule))
    await backup.restore()
    assert await list_of(store.raw, tables.AUTOSCALE_RULES.prefix, AutoscaleRule) == [saved_rule]


async def test_fixed_port_of_another_app_is_refused(
    backup: AppBackup, client: FullControllerClient, raw_store: Store
) -> None:
    reservation = PortReservation(first=5432, last=5432, app_id=(await client.create_app(NewApp(name="other"))).id)
    await raw_store.put(f"/ports/{reservation.first}", encode(reservation))
    with pytest.raises(Conflict, match="needs port 5432, which is now reserved for app other"):
        await backup.restore()
    assert not (await raw_store.range(tables.RESTORE_JOURNALS.prefix)).items


async def test_backup_during_a_deployment_restores_the_counts_from_before_it(backup: AppBackup) -> None:
    app = backup.saved_app().app
    deployment = Deployment(
        id="d",
        app_id=app.id,
        old_release_id=app.release_id,
        new_release_id="next",
        status="running",
        timeout_s=1,
        old_processes={"db": 3},
    )
    backup.records.append(BackupRecord(tables.DEPLOYMENTS.key(deployment.id), encode(deployment)))
    assert backup.saved_app().formation().processes == {"db": 3}


async def test_route_options_policy_and_certificates_are_restored(
    backup: AppBackup, client: FullControllerClient, raw_store: Store
) -> None:
    app_id, certificates = (await client.app("shop")).id, Certificates(raw_store)
    new = NewRoute(domain="shop.example", redirect_host="www.shop.example", basic_auth={"ann": "x" * 16})
    route = await client.add_route("shop", new)
    await update_policy(raw_store, app_id, lambda _: AppPolicy(is_in_maintenance=True))
    for name, owner in (("shop.example", app_id), ("other.example", "other")):
        pair = create_self_signed(name, [name])
        pem = pair.certificate_pem.decode(), pair.key_pem.decode()
        await certificates.put(certificate_record(name, "custom", *pem, now_s=None, owner=owner))
    saved_routes, saved_certificate = await Routes(raw_store).list(), await certificates.get("shop.example")
    backup.records = portable_records((await raw_store.range("")).items)

    await client.change_route("shop", route.id, RouteChange(basic_auth={}))
    await update_policy(raw_store, app_id, lambda _: AppPolicy())
    await raw_store.txn([], [Delete(CERTIFICATES.prefix, is_prefix=True)])
    await backup.restore()
    assert await Routes(raw_store).list() == saved_routes
    assert (await read_policy(raw_store, app_id)).is_in_maintenance
    assert [record for record in (await certificates.list()).values() if record.owner] == [saved_certificate]
    revisions = {item.key: item.mod_revision for item in (await raw_store.range("/router/")).items}
    assert revisions[CERTIFICATES.key("shop.example")] < revisions[route_key(route)]


async def test_route_for_a_shared_name_is_restored(
    backup: AppBackup, client: FullControllerClient, raw_store: Store
) -> None:
    route = await client.add_route("shop", NewRoute(domain="shop.example", redirect_host="www.shop.example"))
    await client.create_app(NewApp(name="api"))
    await client.add_route("api", NewRoute(domain="shop.example", path="/api/"))
    backup.records = portable_records((await raw_store.range("")).items)
    await client.remove_route("shop", route.id)
    await backup.restore()
    assert route.id in [item.id for item in await client.routes("shop")]


DATA = VolumeRecord(app_id=SHOP.id, app_name="shop", name="data", id="0" * 16, host_id="two", state="ready")
DATA_KEY, RELEASE_KEY = VOLUMES.key(f"{SHOP.id}.data"), tables.RELEASES.key(f"{SHOP.id}/{RELEASE.id}")
ROUTE = Route(id="r", kind="http", domain="shop.example", service="shop-web", owner=SHOP.id)


async def put_values(cluster: StandInCluster, values: Mapping[str, object]) -> None:
    await cluster.store.txn([], [Put(key, encode(value)) for key, value in values.items()])


async def stored_values(cluster: StandInCluster, prefix: str, into: Any = object) -> list[Any]:
    return await list_of(cluster.store, prefix, into)


def backup_of(cluster: StandInCluster, values: Mapping[str, object], *entries: str) -> AppBackup:
    """Return a backup with `SHOP`, its release and `values`, for a cluster in which no controller reacts."""
    values = {tables.APPS.key(SHOP.id): SHOP, RELEASE_KEY: RELEASE, **values}
    return AppBackup(cluster.clients, [BackupRecord(key, encode(value)) for key, value in values.items()], entries)


def test_unknown_app_is_refused_with_the_names_in_the_backup() -> None:
    records = [BackupRecord(tables.APPS.key(SHOP.id), encode(SHOP))]
    with pytest.raises(NotFound, match="the backup has no app 'typo'") as caught:
        SavedApp("typo", records, BackupIndex(created_at=0, chunks=[]))
    assert caught.value.hint == "it contains: shop"


async def test_overwrite_replaces_history_and_schedules_but_keeps_revocations_and_secrets(
    stand_ins: StandInCluster,
) -> None:
    id, host = SHOP.id, await stand_ins.add_host("one")
    for app_id in (id, "other"):
        await stand_ins.clients.host.start(JobSpec(id=app_id, layers=LAYERS, args=("serve",), labels={"app": app_id}))
    schedule = Schedule(name="a", cron_expression="0 0 * * *", args=("x",), app_id=id, due_at=1)
    removed = {
        tables.RELEASES.key(f"{id}/newer"): replace(RELEASE, id="newer"),
        tables.FORMATIONS.key(f"{id}/newer"): {},
        tables.SCHEDULES.key(f"{id}/b"): {},
        SLEEP_STATES.key(id): {},
        POLICIES.key(id): {},
        route_key(ROUTE): ROUTE,
    }
    kept = {
        tables.RELEASE_NUMBERS.key(id): 9,
        tables.SOURCES.key(id): "newer",
        tables.REPOSITORIES.key(id): bundle_chain(),
    }
    current = replace(SHOP, team_id="new", release_id="newer", networks={"web": ProcessNetworks(names=("back",))})
    await put_values(stand_ins, {**removed, **kept, tables.APPS.key(id): current})
    saved = {
        tables.APPS.key(id): replace(SHOP, team_id="old", allowed_clients=("revoked",)),
        tables.SCHEDULES.key(f"{id}/a"): replace(
            schedule, wait_reason="x", runs=(ScheduleRun(due_at=1, state="running"),)
        ),
        tables.SOURCES.key(id): sample(tables.SOURCES),
        APP_LOG_DRAINS.key(id): [],
        tables.REPOSITORIES.key(id): bundle_chain(digest_of(b"lost")),
        DATA_KEY: DATA,
    }
    started_at = clock.now_s()

    repository, volume = await backup_of(stand_ins, saved).restore()

    assert ("git repository" in repository, "volume reset data" in volume, host.stops) == (True, True, [id])
    app = await ControllerStore(stand_ins.store).app("shop")
    assert replace(app, updated_at=0) == replace(current, release_id=SHOP.release_id, grants=())
    assert [key for key in (*removed, tables.RESTORE_JOURNALS.key(id)) if await stand_ins.store.get(key)] == []
    for key, value in {**kept, APP_LOG_DRAINS.key(id): []}.items():
        assert encode(await stored_values(stand_ins, key)) == encode([value])
    (restored,) = await stored_values(stand_ins, tables.SCHEDULES.key(f"{id}/"), Schedule)
    assert (restored.due_at > started_at, replace(restored, due_at=1)) == (True, schedule)


async def test_volume_is_placed_by_tags_then_by_its_current_node_then_by_its_origin(stand_ins: StandInCluster) -> None:
    for id in ("one", "two"):
        await stand_ins.add_host(id)
    await put_values(
        stand_ins, {NODES.key(id): Node(id=id, address="", tags={"disk": "ssd"}) for id in ("down", "one")}
    )
    for current, tags, host_id, obsolete_copies in (
        (replace(DATA, host_id="down"), {}, "two", {}),
        (replace(DATA, host_id="one", state="missing"), {}, "one", {}),
        (
            replace(DATA, obsolete_copies={"moved": "down"}),
            {"disk": "ssd"},
            "one",
            {"moved": "down", DATA.name_on_host: "two"},
        ),
    ):
        web = ProcessType(volumes=(VolumeMount(name=f"{SHOP.id}.data", path="/data"),), tags=tags)
        release = replace(RELEASE, processes={"web": web, "worker": ProcessType(tags={"gpu": "yes"})})
        await put_values(stand_ins, {DATA_KEY: current})
        await backup_of(stand_ins, {DATA_KEY: DATA, RELEASE_KEY: release}, "volumes/shop/data").restore()
        (volume,) = await stored_values(stand_ins, DATA_KEY, VolumeRecord)
        assert (volume.host_id, volume.state, volume.obsolete_copies) == (host_id, "ready", obsolete_copies)


async def test_only_a_committed_restore_of_the_same_backup_and_an_unchanged_app_is_resumed(
    stand_ins: StandInCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup, key, app = backup_of(stand_ins, {}), tables.RESTORE_JOURNALS.key(SHOP.id), {tables.APPS.key(SHOP.id): SHOP}
    journal = RestoreJournal(backup_id=backup.saved_app().backup_id, is_committed=True)
    values: Mapping[str, object]
    for values in (
        {**app, key: replace(journal, is_committed=False)},
        {**app, key: replace(journal, backup_id="other")},
        {key: journal},
    ):
        await put_values(stand_ins, values)
        with pytest.raises(Conflict, match="app shop exists"):
            await backup.restore(may_overwrite=False)
    await put_values(stand_ins, {**app, key: journal})
    with monkeypatch.context() as patch:
        # A deployment begins after the restore has taken the lock.
        patch.setattr(AppRestore, "_stop_jobs", lambda _: tables.DEPLOYMENT_LOCKS.put(stand_ins.store, SHOP.id, "1"))
        with pytest.raises(Conflict, match="modified before its restore finished"):
            await backup.restore(may_overwrite=False)
    await stand_ins.store.delete(tables.DEPLOYMENT_LOCKS.key(SHOP.id))
    assert await backup.restore(may_overwrite=False) == []


async def test_restore_refuses_a_taken_route_a_lost_slug_and_a_moving_volume(stand_ins: StandInCluster) -> None:
    blog, nested = App(id="blog-id", name="blog"), replace(ROUTE, domain=f"a.blog.{DOMAIN}")
    layer = LayerRef(digest=digest_of(b"slug"), size_bytes=1, url="https://blobstore.discoverd/slug")
    slug = {
        RELEASE_KEY: replace(RELEASE, artifact_ids=("s",)),
        tables.ARTIFACTS.key("s"): Artifact(id="s", kind="image", layers=(layer,)),
    }
    await put_values(
        stand_ins,
        {
            tables.APPS.key(SHOP.id): replace(SHOP, release_id="newer"),
            tables.APPS.key(blog.id): blog,
            route_key(ROUTE): replace(ROUTE, id="b", owner=blog.id),
        },
    )
    for backup, message in (
        (backup_of(stand_ins, {route_key(ROUTE): ROUTE}), "now routed to app blog"),
        (backup_of(stand_ins, {route_key(nested): nested}), "default domain of app blog"),
        (backup_of(stand_ins, slug), "lacks the slug"),
    ):
        with pytest.raises(Conflict, match=message):
            await backup.restore()

    blob_store = await stand_ins.add_blob_store("one")
    backup = backup_of(stand_ins, slug, f"blobs/{layer.digest[7:]}", f"blobs/{digest_of(b'of another app')[7:]}")
    assert await backup.new_restore().run(backup.read_entries(), await stand_ins.clients.blobstore()) == []
    assert list(blob_store.blobs) == [layer.digest]
    assert await stored_values(stand_ins, tables.RELEASE_NUMBERS.key(SHOP.id)) == [RELEASE.number]
    assert "slug" in (await backup_of(stand_ins, slug).restore())[0]

    await put_values(
        stand_ins,
        {
            DATA_KEY: replace(DATA, move=VolumeMove(host_id="one", id="1" * 16)),
            VOLUMES.key(f"{SHOP.id}.logs"): replace(DATA, name="logs"),
        },
    )
    with pytest.raises(Conflict, match="is being moved"):
        await backup_of(stand_ins, {}).restore()


async def test_certificate_is_restored_unless_it_expired_or_a_better_one_exists(stand_ins: StandInCluster) -> None:
    key = CERTIFICATES.key(ROUTE.domain)
    own = CertificateRecord(
        name=ROUTE.domain,
        source="custom",
        certificate="",
        private_key="",
        issuer="",
        issued_at=0,
        expires_at=8e9,
        owner=SHOP.id,
    )
    internal, acme = replace(own, source="cluster_ca", owner="", expires_at=9e9), replace(own, source="acme", owner="")
    for saved, current, is_restored in (
        (acme, internal, True),
        (own, replace(acme, expires_at=7e9), True),
        (own, replace(own, expires_at=7e9), True),
        (own, acme, False),
        (own, replace(own, owner="other", expires_at=7e9), False),
        (replace(own, expires_at=1), internal, False),
        (replace(own, owner="other"), internal, False),
        (replace(own, name="other.example"), internal, False),
        (replace(acme, name="other.example"), internal, False),
    ):
        await put_values(stand_ins, {key: current})
        await backup_of(stand_ins, {route_key(ROUTE): ROUTE, key: saved}).restore()
        assert await stored_values(stand_ins, CERTIFICATES.prefix, CertificateRecord) == [
            saved if is_restored else current
        ]


async def test_records_of_other_apps_and_releases_are_not_restored(stand_ins: StandInCluster) -> None:
    default = replace(ROUTE, domain="shop.old.test", certificate="certificate", private_key="key")
    values = {
        "/bootstrap/cluster": {"domain": "old.test"},
        route_key(default): default,
        route_key(ROUTE): replace(ROUTE, owner="other"),
        VOLUMES.key("other.data"): replace(DATA, app_id="other"),
        tables.FORMATIONS.key(f"{SHOP.id}/old"): Formation(app_id=SHOP.id, release_id="old", processes={"web": 1}),
        tables.DEPLOYMENTS.key("d"): Deployment(
            id="d",
            app_id="other",
            old_release_id="",
            new_release_id="",
            status="running",
            timeout_s=1,
            old_processes={"web": 2},
        ),
    }
    saved = backup_of(stand_ins, values).saved_app()
    assert (saved.volumes, saved.formation().processes, saved.routes("old.test")) == ({}, {}, [default])
    assert saved.routes("new.test") == [replace(ROUTE, domain="shop.new.test")]
