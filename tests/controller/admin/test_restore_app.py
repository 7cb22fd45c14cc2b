"""Restoring one app. Nothing is replaced before the commit, so a run is safe to retry or supersede."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

import pytest

from controller.admin.backup.archive import ArchiveChunk, BackupIndex
from controller.admin.backup.restore_app import AppRestore, SavedApp
from controller.admin.backup.save import BackupRecord, portable_records
from controller.admin.rootcommand import RootClients
from controller.blobstore.client import BlobClient
from controller.scheduler import ports
from controller.state import keyspace
from controller.state.store import ControllerStore, encode
from controller.types import AutoscaleRule, Deployment, NewApp, NewDeployment, NewRoute, ProcessType, RouteChange
from discovery.client import Services, Store
from discovery.types import Delete
from discovery.wire.errors import Conflict, Invalid
from discovery.wire.tls.certificates import create_self_signed
from hostd.client import HostClient, NodeRecords
from hostd.types import Node, Port, VolumeMount
from router import client as router
from router.types import AppPolicy, EdgeSettings
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, new_release
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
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
    backup: AppBackup, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_volumes, slow_restore = set(host.volumes), backup.new_restore()
    stage = slow_restore._stage

    async def stage_then_restore_again(*arguments: object) -> None:
        await stage(*arguments)  # type: ignore[arg-type]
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
    await store.raw.put(keyspace.autoscale_rule(app.id, "a"), encode(saved_rule))
    backup.records = portable_records((await store.raw.range("")).items)
    await store.raw.delete(keyspace.autoscale_rule(app.id, "a"))
    await store.raw.put(keyspace.autoscale_rule(app.id, "b"), encode(later_rule))
    await backup.restore()
    assert await store.list_of(keyspace.AUTOSCALE_RULES_PREFIX, AutoscaleRule) == [saved_rule]


async def test_fixed_port_of_another_app_is_refused(
    backup: AppBackup, client: FullControllerClient, raw_store: Store
) -> None:
    reservation = ports.PortReservation(
        first=5432, last=5432, app_id=(await client.create_app(NewApp(name="other"))).id
    )
    await raw_store.put(reservation.key, encode(reservation))
    with pytest.raises(Conflict, match="needs port 5432, which is now reserved for app other"):
        await backup.restore()
    assert not (await raw_store.range(keyspace.RESTORE_JOURNALS_PREFIX)).items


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
    backup.records.append(BackupRecord(keyspace.deployment(deployment.id), encode(deployment)))
    assert backup.saved_app().formation().processes == {"db": 3}


async def test_route_options_policy_and_certificates_are_restored(
    backup: AppBackup, client: FullControllerClient, raw_store: Store
) -> None:
    app_id, certificates = (await client.app("shop")).id, router.Certificates(raw_store)
    route = await client.add_route("shop", NewRoute(domain="shop.example", basic_auth={"ann": "x" * 16}))
    await router.update_policy(raw_store, app_id, lambda _: AppPolicy(is_in_maintenance=True))
    for name, owner in (("shop.example", app_id), ("other.example", "other")):
        pair = create_self_signed(name, [name])
        pem = pair.certificate_pem.decode(), pair.key_pem.decode()
        await certificates.put(router.certificate_record(name, "custom", *pem, now_s=None, owner=owner))
    saved_routes, saved_certificate = await router.Routes(raw_store).list(), await certificates.get("shop.example")
    backup.records = portable_records((await raw_store.range("")).items)

    await client.change_route("shop", route.id, RouteChange(basic_auth={}))
    await router.update_policy(raw_store, app_id, lambda _: AppPolicy())
    await raw_store.txn([], [Delete(router.CERTIFICATES_PREFIX, is_prefix=True)])
    await backup.restore()
    assert await router.Routes(raw_store).list() == saved_routes
    assert (await router.read_policy(raw_store, app_id)).is_in_maintenance
    assert [record for record in (await certificates.list()).values() if record.owner] == [saved_certificate]
    revisions = {item.key: item.mod_revision for item in (await raw_store.range("/router/")).items}
    assert revisions[router.CERTIFICATES_PREFIX + "shop.example"] < revisions[router.route_key(route)]
