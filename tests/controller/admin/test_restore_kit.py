"""Restore recovery kits from a real S3 server. tests/lab/test_recovery_kit.py restores their data too."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.admin.backup import restore
from controller.admin.backup.drill import drill_records
from controller.admin.backup.inventory import inventory_values, readable_inventory
from controller.admin.backup.kit_plan import KitPlan
from controller.admin.backup.restore_kit import KitRestore, KitSource
from controller.admin.backup.restore_resources import add_in_batches
from controller.admin.backup.selection import BackupRecord
from controller.blobstore import s3 as s3_module
from controller.model.apps import App
from controller.model.deployments import Deployment
from controller.model.errors import KitPartial, WrongRecoveryKey
from controller.model.forks import ForkSettings
from controller.model.formations import Formation
from controller.model.releases import ProcessType, Release
from controller.model.resources import (
    BACKUP_PROVIDER,
    BackupHistory,
    Inventory,
    NewResource,
    StoredBackup,
    VolumeBackupPolicy,
)
from controller.model.volume_backups import VolumeBackupState
from controller.state.recovery_kit.coverage import kit_parts
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.resources import records, reports
from controller.state.resources.configs import appliance_config, repository_access
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.service import add_resource
from discovery import clock
from discovery.kit.table import Table
from discovery.wire.errors import Conflict, Invalid, Unavailable
from hostd.tables import APP_LOG_DRAINS, CLUSTER_LOG_DRAINS, DRILL, PROBLEMS, SUSPENSIONS, VOLUMES
from hostd.types import Port, VolumeMount, VolumeRecord
from router.tables import ACME_SETTINGS
from tests.controller.admin.stand_ins import ResourceApi, StandInCluster, digest_of
from tests.support.hints import ends_problem, hint_command
from tests.support.records import bundle_chain
from tests.support.recovery_kit import write_kit
from tests.support.s3 import S3Server, best_engine, s3_server

pytestmark = pytest.mark.real_time
KEY = RecoveryKey.generate()
SHOP, BLOG = App(id="a" * 32, name="shop", release_id="r"), App(id="b" * 32, name="blog", release_id="r")
SNAPSHOT = StoredBackup(id="0123abcd", kind="snapshot", finished_at=1000)
RESTIC_PATHS = ("config", "keys/1", "index/1", "data/00/1", "locks/1", f"snapshots/{SNAPSHOT.id}ef")
POSTGRES_PATHS = (
    *(f"backup/main/{name}" for name in ("backup.info", "1F/backup.manifest", "1F/bundle/1")),
    "archive/main/archive.info",
    f"archive/main/17-1/0/{2:024X}.00000028.backup",
    *(f"archive/main/17-1/0/{number:024X}-{'a' * 40}.zst" for number in (2, 3, 4)),
)
BLOB_PATH = f"hostd/{digest_of(b'bundle').replace(':', '/')}/1"


def record(table: Table[Any], name: str, value: object) -> BackupRecord:
    return BackupRecord(table.key(name), table.encode(value))


def app_records(app: App, **processes: ProcessType) -> list[BackupRecord]:
    release = Release(id="r", app_id=app.id, number=1, artifact_ids=(), processes=processes, created_at=0)
    formation = Formation(app_id=app.id, release_id="r", processes=dict.fromkeys(processes, 1))
    name = f"{app.id}/r"
    return [
        record(tables.APPS, app.id, app),
        record(tables.RELEASES, name, release),
        record(tables.FORMATIONS, name, formation),
    ]


@dataclass
class StoredKit:
    """`shop` has Valkey and a volume. `blog` has PostgreSQL and a git repository. `paths` locates their backups."""

    cluster: StandInCluster
    s3: S3Server
    paths: dict[str, str]

    def source(self, **options: Any) -> KitSource:
        return KitSource(access=self.s3.access(prefix=""), key=options.pop("key", KEY), **options)

    async def checked(self, *, is_drill: bool = False, **options: Any) -> KitRestore:
        source = self.source(**options)
        steps = KitRestore(self.cluster.clients, await source.open(), is_drill=is_drill)
        await steps.check(source)
        return steps

    async def inventory(self) -> Inventory:
        return readable_inventory((await self.source().open()).items)

    async def write_version(self, changes: dict[str, bytes]) -> None:
        values = {item.key: item.value for item in (await self.source().open()).items} | changes
        await write_kit(self.s3.access(), KEY, [BackupRecord(*item) for item in values.items()], sequence=2)

    async def assert_refused(self, error: type[Exception], message: str, **options: Any) -> None:
        before = (await self.cluster.store.range("/")).items, self.s3.objects()
        with pytest.raises(error, match=message):
            await restore.restore_from_kit(self.cluster.run_dir, self.source(**options))
        assert ((await self.cluster.store.range("/")).items, self.s3.objects()) == before


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3"), "127.0.0.2", engine=best_engine()) as server:
        yield server


@pytest.fixture
async def kit(stand_ins: StandInCluster, s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> StoredKit:
    async def skip_step(*args: object, **options: object) -> None:
        pass

    for step in ("restart_platform", "install_dashboard"):  # These need a node.
        monkeypatch.setattr(restore.ClusterRestore, step, skip_step)
    await stand_ins.add_blob_store("one")
    await stand_ins.add_service("controller", "one", ResourceApi(InventoryStore(stand_ins.store)).rows())
    inventory, items = Inventory(), [*app_records(SHOP, web=ProcessType()), *app_records(BLOG, web=ProcessType())]
    repositories = {kind: records.add_repository(inventory, "") for kind in ("redis", "postgres", "volume")}
    for app, provider, backup in ((SHOP, "redis", SNAPSHOT), (BLOG, "postgres", replace(SNAPSHOT, id="1F"))):
        name = inventory.resources[add_resource(inventory, app, NewResource(provider=provider), (), 9)].appliance
        inventory.appliances[name] = replace(inventory.appliances[name], repository=repositories[provider])
        history = BackupHistory(backups=(backup,), repository=repositories[provider])
        items.append(record(tables.BACKUP_HISTORIES, f"{inventory.appliances[name].id}/backups", history))
    add_resource(inventory, App(id="c" * 32, name="trashed"), NewResource(provider="postgres"), (), 9)
    inventory.volume_policies[f"{SHOP.id}.data"] = VolumeBackupPolicy(app_id=SHOP.id, name="data", interval_s=60)
    volume = VolumeRecord(app_id=SHOP.id, app_name="shop", name="data", id="0" * 16, host_id="lost", state="ready")
    state = VolumeBackupState().with_status("data", repository=repositories["volume"], backups=(SNAPSHOT,))
    items += [record(VOLUMES, f"{SHOP.id}.data", volume), record(tables.VOLUME_BACKUPS, SHOP.id, state)]
    items += [record(tables.REPOSITORIES, BLOG.id, bundle_chain(digest_of(b"bundle")))]
    s3.delete("")
    s3.put(BLOB_PATH, b"bundle")
    paths = {kind: f"hostd/backups/{name}/" for kind, name in repositories.items()}
    for kind, directory in paths.items():
        for path in POSTGRES_PATHS if kind == "postgres" else RESTIC_PATHS:
            s3.put(directory + path, b"data")
    await write_kit(s3.access(), KEY, [*items, *(BackupRecord(*item) for item in inventory_values(inventory).items())])
    return StoredKit(stand_ins, s3, paths)


async def test_bad_input_changes_nothing(kit: StoredKit, monkeypatch: pytest.MonkeyPatch) -> None:
    await kit.assert_refused(WrongRecoveryKey, "opens no kit", key=RecoveryKey.generate())
    await kit.assert_refused(Invalid, "no version that old", target_at=2000)
    await kit.assert_refused(Invalid, "in the future", target_at=clock.now_s() + 3600)
    await kit.assert_refused(KitPartial, "blog-postgres: the WAL archive ends", target_at=clock.now_s())
    await tables.APPS.put(kit.cluster.store, SHOP.id, SHOP)
    await kit.assert_refused(Conflict, "already has apps")
    monkeypatch.setattr(s3_module, "RESPONSE_TIMEOUT_S", 0.2)
    kit.s3.pause()
    try:
        with pytest.raises(Unavailable, match=kit.s3.url):
            await restore.restore_from_kit(kit.cluster.run_dir, kit.source(), may_remove_apps=True)
    finally:
        kit.s3.resume()
    assert await tables.APPS.get(kit.cluster.store, SHOP.id) == SHOP


async def test_each_missing_part_is_found_before_anything_changes(kit: StoredKit) -> None:
    for kind, path, message in (
        ("redis", "config", "shop-redis: the backup of .* lacks config"),
        ("volume", "snapshots/", "volume data of app shop: the backup of .* is missing"),
        ("postgres", POSTGRES_PATHS[-2], "blog-postgres: the WAL archive has a gap"),
        ("postgres", "", "blog-postgres: the bucket has no backup"),
    ):
        kit.s3.delete(kit.paths[kind] + path)
        await kit.assert_refused(KitPartial, message)
    kit.s3.put(BLOB_PATH, b"bungle")
    await kit.assert_refused(KitPartial, "git repository of app blog")


async def test_data_from_after_a_rotation_needs_a_version_with_its_keys(kit: StoredKit) -> None:
    inventory = await kit.inventory()
    new_paths = {
        "redis": (*RESTIC_PATHS[:-1], "snapshots/fedcba9876"),
        "postgres": (f"archive/main/17-1/0/{5:024X}-{'a' * 40}.zst",),
    }
    for appliance in inventory.appliances.values():
        records.replace_repository_keys(inventory, appliance.repository)
        access = repository_access(inventory, appliance.repository, kit.s3.access())
        assert access
        for path in new_paths[appliance.provider]:
            kit.s3.put(f"{access.key_path}/{path}", b"data")
    for name in ("shop-redis", "blog-postgres"):
        await kit.assert_refused(KitPartial, f"{name}: its newest data needs a key")
    assert (await kit.checked(allows_partial=True)).plan.databases["shop-redis"].restored_to_at == SNAPSHOT.finished_at
    await kit.write_version(inventory_values(inventory))
    plan = (await kit.checked()).plan
    assert plan.databases["shop-redis"].restored_to_at > SNAPSHOT.finished_at
    assert all(repository == inventory.resources[repository.name] for repository in plan.repositories)


async def test_second_disaster_does_not_silently_undo_a_restore_to_an_earlier_time(kit: StoredKit) -> None:
    plan = (await kit.checked(target_at=clock.now_s(), allows_partial=True)).plan
    await kit.write_version(inventory_values(plan.inventory))
    await kit.assert_refused(KitPartial, "blog-postgres: its only backups are those from before its last restore")


async def test_earlier_time_uses_the_nightly_snapshot_once_the_hourly_one_has_expired(kit: StoredKit) -> None:
    inventory = await kit.inventory()
    server = inventory.appliances[inventory.resources["shop-redis"].appliance]
    expired = StoredBackup(id="fedcba98", kind="hourly", finished_at=5000)
    history = BackupHistory(backups=(SNAPSHOT, expired), repository=server.repository)
    changed = record(tables.BACKUP_HISTORIES, f"{server.id}/backups", history)
    await kit.write_version({changed.key: changed.value})
    await kit.assert_refused(KitPartial, "shop-redis: the backup of .* is missing")
    plan = (await kit.checked(target_at=clock.now_s(), allows_partial=True)).plan
    assert "shop-redis" not in str(plan.defects)
    assert plan.databases["shop-redis"].restored_to_at == SNAPSHOT.finished_at


def written_repositories(plan: KitPlan) -> set[str]:
    names = {appliance.repository for appliance in plan.inventory.appliances.values()}
    return (names | {policy.repository for policy in plan.inventory.volume_policies.values()}) - {""}


async def test_restore_to_an_earlier_time_starts_no_timeline_in_the_old_archive(kit: StoredKit) -> None:
    target_at = clock.now_s()
    await asyncio.sleep(1.1)  # A bucket's times can be rounded down.
    kit.s3.put(kit.paths["postgres"] + POSTGRES_PATHS[-1], b"later")
    plan = (await kit.checked(target_at=target_at)).plan
    server = plan.inventory.appliances[plan.inventory.resources["blog-postgres"].appliance]
    assert server.seed
    assert server.seed.repository not in written_repositories(plan)
    history = BackupHistory(backups=(replace(SNAPSHOT, finished_at=target_at + 60),))
    assert reports.repository_for(replace(server, repository="new"), history, target_at + 1) == server.seed.repository


async def test_data_of_a_fork_is_not_missing(kit: StoredKit) -> None:
    fork, inventory = App(id="f" * 32, name="trial", fork=ForkSettings(id="f" * 32)), await kit.inventory()
    add_resource(inventory, fork, NewResource(provider="postgres"), (), 9)
    volume = VolumeRecord(app_id=fork.id, app_name="trial", name="data", id="1" * 16, host_id="lost", state="ready")
    web = ProcessType(volumes=(VolumeMount(name=f"{fork.id}.data", path="/data"),))
    added = [*app_records(fork, web=web), record(VOLUMES, f"{fork.id}.data", volume)]
    await kit.write_version(inventory_values(inventory) | {item.key: item.value for item in added})
    plan = (await kit.checked()).plan
    assert "trial" not in str([plan.databases, plan.volumes, plan.defects])
    parts = await kit_parts((await kit.source().open()).items, kit.s3.access())
    assert [part.state for part in parts if "trial" in part.name] == []


async def test_history_is_continued_in_a_copy_that_is_not_a_kit_yet(kit: StoredKit) -> None:
    assert not written_repositories((await kit.checked(is_drill=True)).plan)
    steps, before = await kit.checked(), kit.s3.objects()
    assert len(written_repositories(steps.plan)) == 3
    assert steps.plan.inventory.resources["trashed-postgres"].database.state == "disabled"
    await steps.copy_history()
    (prefix,) = await tables.RESTORE_PREFIXES.get(kit.cluster.store) or []
    copies = {key.replace("hostd", prefix) for key in before if "/kit/" not in key and "/locks/" not in key}
    assert kit.s3.objects().keys() == before.keys() | copies


async def test_restore_of_an_older_generation_supersedes_all_others(kit: StoredKit) -> None:
    await write_kit(kit.s3.access(prefix="hostd-later"), KEY, [], generation=5)
    source = KitSource(access=kit.s3.access(), key=KEY)
    steps = KitRestore(kit.cluster.clients, await source.open(), is_drill=False)
    await steps.check(source)
    await steps.commit()
    assert (await tables.RECOVERY_KIT.list(kit.cluster.store)).readable[""].generation == 6


async def test_risk_accepted_before_a_restore_does_not_hide_the_problems_of_the_restored_kit(kit: StoredKit) -> None:
    await tables.KIT_RISK_ACCEPTED.put(kit.cluster.store, "", 1.0)
    await (await kit.checked()).commit()
    assert await tables.KIT_RISK_ACCEPTED.get(kit.cluster.store) is None


async def test_partial_drill_holds_back_only_the_app_without_data(kit: StoredKit) -> None:
    kit.s3.delete(kit.paths["redis"])
    kit.s3.delete(kit.paths["volume"])
    store, before = kit.cluster.store, kit.s3.objects()
    with pytest.raises(Unavailable, match="app shop is suspended"):
        await restore.restore_from_kit(kit.cluster.run_dir, kit.source(allows_partial=True), is_drill=True)
    assert (await SUSPENSIONS.list(store)).names() == {SHOP.id}
    assert (await tables.FORMATIONS.list(store)).names() == {f"{SHOP.id}/r", f"{BLOG.id}/r"}
    assert [volume.state for volume in (await VOLUMES.list(store)).readable.values()] == ["missing"]
    inventory = await InventoryStore(store).read()
    config = appliance_config(inventory, inventory.appliances[inventory.resources["shop-redis"].appliance], None)
    assert config.databases[0].logins[0].password not in str(await tables.RESOURCE_ENV.get(store, SHOP.id))
    assert not [item.key for item in (await store.range("/")).items if kit.s3.secret.encode() in item.value]
    assert (await DRILL.get(store), await tables.RECOVERY_KIT.get(store), kit.s3.objects()) == ("hostd", None, before)


@pytest.mark.parametrize("is_opted_out", [True, False])
async def test_volume_without_backups_fails_a_restore_unless_it_was_excluded(
    kit: StoredKit, is_opted_out: bool
) -> None:
    key = f"{SHOP.id}.cache"
    volume = VolumeRecord(app_id=SHOP.id, app_name="shop", name="cache", id="1" * 16, host_id="lost", state="ready")
    web = ProcessType(volumes=(VolumeMount(name=key, path="/cache"),))
    changes = [record(VOLUMES, key, volume), *app_records(SHOP, web=web)]
    changes += [record(tables.VOLUME_BACKUP_OPT_OUTS, key, b"")] if is_opted_out else []
    await kit.write_version({item.key: item.value for item in changes})
    steps = await kit.checked()
    assert await steps.finish_data() == (
        [] if is_opted_out else ["volume cache of app shop: it had no backup policy yet"]
    )
    assert ("`flynn -a shop volume reset cache`" in steps.report()) == is_opted_out


@ends_problem("restore-unfinished")
async def test_repeated_restore_keeps_data_once_apps_may_have_started(
    kit: StoredKit, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, steps = kit.cluster.store, await kit.checked()
    await restore.ClusterRestore(kit.cluster.clients).remove_apps("hostd", [], may_remove_apps=False)
    await steps.request_data()
    await steps.commit()
    inventory, (problem,) = await InventoryStore(store).read(), await PROBLEMS.get(store, "restore") or []
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", kit.s3.key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", kit.s3.secret)
    monkeypatch.setenv("HOSTD_RECOVERY_KEY", KEY.text)
    _, _, *args = hint_command(problem.hint, "--from", URL=kit.s3.access().url)
    assert await asyncio.to_thread(restore.main, ["--run-dir", str(kit.cluster.run_dir), *args]) == 0
    assert (await InventoryStore(store).read(), await PROBLEMS.get(store, "restore")) == (inventory, None)
    assert len((await tables.FORMATIONS.list(store)).names()) == 2


async def test_more_databases_than_fit_in_a_transaction_are_added(stand_ins: StandInCluster) -> None:
    inventory = Inventory()
    for number in range(70):
        add_resource(inventory, App(id=f"{number:032}", name=f"app{number}"), NewResource(provider="postgres"), (), 9)
    await add_in_batches(InventoryStore(stand_ins.store), inventory)
    assert await InventoryStore(stand_ins.store).read() == inventory


async def test_server_that_is_added_between_batches_takes_no_port_of_a_restored_one(stand_ins: StandInCluster) -> None:
    controller = InventoryStore(stand_ins.store)

    class InterleavedInventoryStore(InventoryStore):
        async def update(self, change: Callable[[Inventory], Any]) -> Any:
            await super().update(change)
            await controller.update(lambda inventory: records.add_appliance(inventory, BACKUP_PROVIDER))

    saved = Inventory()
    for provider in ("postgres", "redis"):
        add_resource(saved, SHOP, NewResource(provider=provider), (), 9)
    await add_in_batches(InterleavedInventoryStore(stand_ins.store), saved)
    ports = [appliance.port for appliance in (await controller.read()).appliances.values()]
    assert len(set(ports)) == len(ports) == 4


def test_drill_keeps_only_servers_and_nothing_that_contacts_the_outside() -> None:
    processes = {"db": ProcessType(ports=(Port(target=5432),)), "queue": ProcessType(ports=(Port(target=3000),))}
    saved = app_records(SHOP, web=ProcessType(), worker=ProcessType(), **processes)
    rollout = Deployment(
        id="d",
        app_id=SHOP.id,
        old_release_id="r",
        new_release_id="n",
        status="running",
        timeout_s=1,
        old_processes={"web": 3},
    )
    keys = [table.key(SHOP.id) for table in (tables.ALERT_CHANNELS, tables.SCHEDULES, tables.WEBHOOKS, APP_LOG_DRAINS)]
    keys += [ACME_SETTINGS.key(), CLUSTER_LOG_DRAINS.key(), tables.AUTOSCALE_RULES.key(SHOP.id), "/unknown"]
    kept = drill_records(
        [*saved, record(tables.DEPLOYMENTS, "d", rollout), *(BackupRecord(key, b"{}") for key in keys)]
    )
    assert [item.key for item in kept] == [item.key for item in saved]
    assert tables.FORMATIONS.decode("", kept[-1].value).processes == {"web": 3, "db": 1}
