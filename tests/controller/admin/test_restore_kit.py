"""Restore recovery kits from a real S3 server. tests/lab/test_recovery_kit.py restores their data too."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.admin.backup import restore
from controller.admin.backup.drill import drill_records
from controller.admin.backup.inventory import inventory_values, readable_inventory
from controller.admin.backup.kit_plan import KitPlan
from controller.admin.backup.kit_source import KitMoment, KitSource
from controller.admin.backup.restore_kit import KitRestore, committed_source
from controller.admin.backup.restore_resources import add_in_batches
from controller.admin.backup.selection import BackupRecord
from controller.blobstore import s3 as s3_module
from controller.model.apps import App
from controller.model.auth import AccessToken, RoleGrant, User
from controller.model.changes import Change, StoredChange, Submitter
from controller.model.cron import NewSchedule
from controller.model.deployments import Deployment
from controller.model.errors import KitPartial, WrongRecoveryKey
from controller.model.forks import ForkSettings
from controller.model.formations import Formation
from controller.model.history import EntryKind, HistoryEntry, StoredHistory
from controller.model.releases import ProcessType, Release
from controller.model.resources import (
    BACKUP_PROVIDER,
    BackupHistory,
    Inventory,
    NewResource,
    RecoveryWindow,
    SeedReport,
    StoredBackup,
    VolumeBackupPolicy,
)
from controller.model.restore_points import RestorePoint
from controller.model.volume_backups import CompletedRestore, VolumeBackupState
from controller.state.recovery_kit.coverage import kit_parts
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.reader import open_kit
from controller.state.recovery_kit.records import ROTATION_KEY
from controller.state.resources import records
from controller.state.resources.configs import appliance_config, repository_access
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.service import add_resource
from discovery import clock
from discovery.kit.table import Table
from discovery.types import KeyValue
from discovery.wire.errors import Conflict, Invalid, Unavailable
from hostd.tables import APP_LOG_DRAINS, CLUSTER_LOG_DRAINS, DRILL, PROBLEMS, SUSPENSIONS, VOLUMES
from hostd.types.jobs import Suspension
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount, VolumeRecord
from router.tables import ACME_SETTINGS, CERTIFICATES, ROUTES
from router.types import BasicAuthUser, CertificateRecord, CertificateSource, Route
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

    async def moment(self, *, is_drill: bool = False, **options: Any) -> KitMoment:
        source = self.source(**options)
        moment = await source.plan(is_drill=is_drill)
        await source.require_complete(moment, is_drill=is_drill)
        return moment

    async def checked(self, *, is_drill: bool = False, **options: Any) -> KitRestore:
        return KitRestore(self.cluster.clients, await self.moment(is_drill=is_drill, **options), is_drill=is_drill)

    async def items(self) -> list[KeyValue]:
        return (await open_kit(self.s3.access(), KEY)).items

    async def inventory(self) -> Inventory:
        return readable_inventory(await self.items())

    async def write_version(self, changes: Mapping[str, bytes | None]) -> None:
        last = await open_kit(self.s3.access(), KEY)
        values = {**{item.key: item.value for item in last.items}, **changes}
        items = [BackupRecord(key, value) for key, value in values.items() if value is not None]
        await write_kit(self.s3.access(), KEY, items, sequence=last.version.sequence + 1)

    async def write_records(self, *items: BackupRecord) -> None:
        await self.write_version({item.key: item.value for item in items})

    async def pass_time(self) -> float:
        """Return a time between all earlier and all later objects, which the WAL archive covers."""
        await asyncio.sleep(1.1)  # A bucket's times can be rounded down.
        target_at = clock.now_s()
        await asyncio.sleep(1.1)
        self.s3.put(self.paths["postgres"] + POSTGRES_PATHS[-1], b"later")
        return target_at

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

    for step in ("restart_controller", "restart_platform", "install_dashboard"):  # These need a node.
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
        ("postgres", POSTGRES_PATHS[-2], "blog-postgres: the WAL archive has a gap, .* lacks segment 0+3"),
        ("postgres", "", "blog-postgres: the bucket has no backup"),
    ):
        kit.s3.delete(kit.paths[kind] + path)
        await kit.assert_refused(KitPartial, message)
    kit.s3.put(BLOB_PATH, b"bungle")
    await kit.assert_refused(KitPartial, "git repository of app blog: the blob sha256:")


async def test_data_from_after_a_rotation_needs_a_version_with_its_keys(kit: StoredKit) -> None:
    inventory = await kit.inventory()
    new_paths = {
        "redis": (*RESTIC_PATHS[:-1], "snapshots/fedcba9876"),
        "postgres": (f"archive/main/17-1/0/{5:024X}-{'a' * 40}.zst",),
    }
    for appliance in inventory.appliances.values():
        records.announce_passphrase(inventory, appliance.repository)
        announced = inventory_values(inventory)
        records.replace_repository_keys(inventory, appliance.repository)
        access = repository_access(inventory, appliance.repository, kit.s3.access())
        assert access
        for path in new_paths[appliance.provider]:
            kit.s3.put(f"{access.key_path}/{path}", b"data")
    for name in ("shop-redis", "blog-postgres"):
        await kit.assert_refused(KitPartial, f"{name}: its newest data needs a key")
    assert (await kit.checked(allows_partial=True)).plan.databases["shop-redis"].restored_to_at == SNAPSHOT.finished_at
    await kit.write_version(announced)  # The kit has each key before it is used.
    plan = (await kit.checked()).plan
    assert plan.databases["shop-redis"].restored_to_at > SNAPSHOT.finished_at
    assert all(item.passphrase == inventory.resources[item.name].passphrase for item in plan.repositories)


async def test_second_disaster_does_not_silently_undo_a_restore_to_an_earlier_time(kit: StoredKit) -> None:
    plan = (await kit.checked(target_at=clock.now_s(), allows_partial=True)).plan
    await kit.write_version(inventory_values(plan.inventory))
    await kit.assert_refused(KitPartial, "blog-postgres: its only backups are those from before its last restore")


async def test_earlier_time_uses_the_backups_that_the_newest_version_lists(kit: StoredKit) -> None:
    inventory, items = await kit.inventory(), await kit.items()
    server = inventory.appliances[inventory.resources["shop-redis"].appliance]
    expired = StoredBackup(id="fedcba98", kind="hourly", finished_at=5000)
    history = BackupHistory(backups=(SNAPSHOT, expired), repository=server.repository)
    await kit.write_records(record(tables.BACKUP_HISTORIES, f"{server.id}/backups", history))
    await kit.assert_refused(KitPartial, "shop-redis: the backup of .* is missing")
    target_at = await kit.pass_time()
    newer = [replace(SNAPSHOT, id=id, finished_at=target_at + age) for id, age in (("11111111", -1), ("22222222", 1))]
    for backup in newer:
        kit.s3.put(f"{kit.paths['volume']}snapshots/{backup.id}ef", b"data")
    state = tables.VOLUME_BACKUPS.decode_all(items).readable[SHOP.id].with_status("data", backups=(SNAPSHOT, *newer))
    await kit.write_records(
        record(tables.BACKUP_HISTORIES, f"{server.id}/backups", replace(history, backups=(SNAPSHOT,))),
        record(tables.VOLUME_BACKUPS, SHOP.id, state),
    )
    plan = (await kit.checked(target_at=target_at)).plan
    assert plan.databases["shop-redis"].restored_to_at == SNAPSHOT.finished_at
    assert plan.volumes[f"{SHOP.id}.data"].restored_to_at == target_at - 1


def deploy_records(number: int, *entries: HistoryEntry, is_current: bool = True) -> list[BackupRecord]:
    """Return the records with which `blog` gets another release, and this history."""
    id, history = f"r{number}", StoredHistory(entries=(HistoryEntry(1, EntryKind.RELEASE, value="r"), *entries))
    release = Release(id=id, app_id=BLOG.id, number=number, artifact_ids=(), processes={"web": ProcessType()})
    release = replace(release, schedules=(NewSchedule(name=f"app-json-{id}", cron_expression="@daily", args=("a",)),))
    formation = Formation(app_id=BLOG.id, release_id=id, processes={"web": 2})
    added = [record(tables.RELEASES, f"{BLOG.id}/{id}", release), record(tables.HISTORIES, BLOG.id, history)]
    if is_current:
        added += [record(tables.APPS, BLOG.id, replace(BLOG, release_id=id))]
        added += [record(tables.FORMATIONS, f"{BLOG.id}/{id}", formation)]
    return added


async def test_time_whose_state_the_kit_lacks_needs_a_choice_and_gets_times_that_work(
    kit: StoredKit,
) -> None:
    before_at, target_at = await kit.pass_time(), await kit.pass_time()
    second = HistoryEntry(target_at - 0.5, EntryKind.RELEASE, value="r2")
    third = HistoryEntry(target_at + 0.5, EntryKind.RELEASE, value="r3")
    await kit.write_records(*deploy_records(3, second, third))
    await kit.pass_time()
    with pytest.raises(KitPartial, match="app blog: the kit has no version of its state after") as refusal:
        await kit.moment(target_at=target_at)
    times_at = [datetime.fromisoformat(text).timestamp() for text in re.findall(r"--at (\S+Z)", refusal.value.hint)]
    moments = [await kit.moment(target_at=at) for at in (before_at, *times_at)]
    assert [moment.plan.state.apps()[BLOG.id].release_id for moment in moments] == ["r", "r", "r3"]
    # The version that follows a change by a moment stands for the times in between.
    assert (await kit.moment(target_at=third.at + 0.1)).plan.state.apps()[BLOG.id].release_id == "r3"


async def test_release_of_a_time_is_taken_from_a_later_version(kit: StoredKit) -> None:
    target_at = await kit.pass_time()
    second, third = (HistoryEntry(target_at + age, EntryKind.RELEASE, value=id) for id, age in (("r2", -1), ("r3", 1)))
    await kit.write_records(*deploy_records(2, is_current=False), *deploy_records(3, second, third))
    plan = (await kit.moment(target_at=target_at)).plan
    assert plan.state.apps()[BLOG.id].release_id == "r2"
    assert [name for name in plan.state.read(tables.FORMATIONS) if BLOG.id in name] == [f"{BLOG.id}/r2"]
    assert f"{BLOG.id}/app-json-r2" in plan.state.read(tables.SCHEDULES)


async def test_interrupted_or_unarchived_migration_is_deployed_again(kit: StoredKit) -> None:
    now_at = clock.now_s()
    start, end = (
        HistoryEntry(now_at, kind, value="r2") for kind in (EntryKind.MIGRATION_START, EntryKind.MIGRATION_END)
    )
    await kit.write_records(*deploy_records(2, start, is_current=False))
    assert not (await kit.moment()).plan.deploys  # It was cancelled.
    change = Change(id="c", kind="code", summary="", actor="")
    running = StoredChange(change=change, submitter=Submitter(name="root"), queues=(BLOG.id,))
    await kit.write_records(record(tables.CHANGES, "c", running))
    assert (await kit.moment()).plan.deploys == {BLOG.id: "r2"}
    assert not (await kit.moment(is_drill=True)).plan.deploys

    await kit.write_records(*deploy_records(2, start, end, HistoryEntry(now_at, EntryKind.RELEASE, value="r2")))
    plan = (await kit.moment()).plan
    formations = tables.FORMATIONS.decode_all(plan.records).readable
    assert (plan.deploys, formations[f"{BLOG.id}/r"].processes) == ({BLOG.id: "r2"}, {"web": 2})
    assert (plan.state.apps()[BLOG.id].release_id, f"{BLOG.id}/r2" in formations) == ("r", False)
    name, history = next(
        item for item in plan.state.read(tables.BACKUP_HISTORIES).items() if item[1].backups[0].id == "1F"
    )
    await kit.write_records(record(tables.BACKUP_HISTORIES, name, replace(history, restorable_until_at=now_at + 1)))
    plan = (await kit.moment()).plan
    assert (plan.deploys, plan.state.apps()[BLOG.id].release_id) == ({}, "r2")


async def test_copy_that_the_archive_lacks_is_never_planned_as_restored(kit: StoredKit) -> None:
    copy = replace((await kit.inventory()).resources["blog-postgres"], is_copy=True, ready_at=clock.now_s() + 5)
    await kit.write_records(record(tables.RESOURCES, copy.name, copy))
    await kit.assert_refused(KitPartial, "blog-postgres: it was filled at .*, after the end of its backups")


@pytest.mark.parametrize("name", ["blog-postgres", "shop-redis"])
async def test_copy_is_shown_as_saved_only_if_a_backup_is_newer_than_its_data(kit: StoredKit, name: str) -> None:
    resource = (await kit.inventory()).resources[name]
    for ready_at, state in ((clock.now_s() + 5, "missing"), (1, "saved")):
        await kit.write_records(record(tables.RESOURCES, name, replace(resource, is_copy=True, ready_at=ready_at)))
        parts = await kit_parts(await kit.items(), kit.s3.access())
        assert [part.state for part in parts if name in part.name] == [state]


async def test_earlier_time_does_not_silently_undo_revocations(kit: StoredKit) -> None:
    token = AccessToken(id="t", kind="api", name="ci", user_id="", secret_sha256="", created_at=0, expires_at=0)
    ann, bob = (User(id=name, name=name, grants=(RoleGrant(role="admin"),)) for name in ("ann", "bob"))
    old_key, new_key = (record(tables.BOOTSTRAP_OUTPUTS, "controller-key", {"value": text}) for text in ("old", "new"))
    removed = record(tables.TOKENS, "root/t", token), record(tables.USERS, "ann", ann)
    granted = record(tables.APPS, SHOP.id, replace(SHOP, grants=("KEY",)))
    await kit.write_records(old_key, granted, *removed, record(tables.USERS, "bob", bob))
    target_at = await kit.pass_time()
    assert not (await kit.moment(target_at=target_at)).notes
    await kit.write_version(dict.fromkeys(item.key for item in removed) | {ROTATION_KEY: b"[]"})
    await kit.write_records(
        new_key, record(tables.USERS, "bob", replace(bob, grants=())), record(tables.APPS, SHOP.id, SHOP)
    )
    moment = await kit.moment(target_at=target_at)
    assert (new_key in moment.plan.records, removed[0] in moment.plan.records) == (True, False)
    expected = ["newest ones", "stay revoked: ci", "sign in: ann", "withdrawn later: bob", "later: KEY", "not finished"]
    assert all(text in note for text, note in zip(expected, moment.notes, strict=True)), moment.notes


async def test_later_restrictions_are_named_even_after_a_restore_has_undone_them(kit: StoredKit) -> None:
    login = BasicAuthUser(username="former", digest="x")
    route = Route(id="r", kind="http", service="shop-web", owner=SHOP.id, domain="shop.test", basic_auth=(login,))
    ann = record(tables.USERS, "ann", User(id="ann", name="ann"))
    await kit.write_records(ann, record(ROUTES, "r", route))
    target_at, items = await kit.pass_time(), await kit.items()
    await kit.write_version({ann.key: None})
    suspension = record(SUSPENSIONS, SHOP.id, Suspension(app_name="shop"))
    await kit.write_records(suspension, record(ROUTES, "r", replace(route, basic_auth=())))
    await write_kit(kit.s3.access(prefix="hostd-restored"), KEY, items, generation=2)
    notes = (await kit.moment(target_at=target_at)).notes
    expected = ["sign in: ann", "run again: shop", "keys: shop.test"]
    assert all(text in note for text, note in zip(expected, notes, strict=True)), notes


@pytest.mark.parametrize(("source", "is_named"), [("custom", True), ("acme", False)])
async def test_replaced_key_of_an_uploaded_certificate_is_named(
    kit: StoredKit, source: CertificateSource, is_named: bool
) -> None:
    old = CertificateRecord(
        name="shop.test", source=source, certificate="", private_key="old", issuer="", issued_at=0, expires_at=0
    )
    await kit.write_records(record(CERTIFICATES, old.name, old))
    target_at = await kit.pass_time()
    await kit.write_records(record(CERTIFICATES, old.name, replace(old, private_key="new")))
    assert ("later: shop.test" in str((await kit.moment(target_at=target_at)).notes)) == is_named


async def test_time_after_the_last_binary_log_is_complete_unless_a_migration_followed(kit: StoredKit) -> None:
    inventory = await kit.inventory()
    repository = records.add_repository(inventory, "")
    name = inventory.resources[add_resource(inventory, SHOP, NewResource(provider="mysql"), (), 9)].appliance
    server = inventory.appliances[name] = replace(inventory.appliances[name], repository=repository)
    for path in RESTIC_PATHS:
        kit.s3.put(f"hostd/backups/{repository}/{path}", b"data")
    history = BackupHistory(backups=(SNAPSHOT,), repository=repository, restorable_until_at=2000)
    await kit.write_version(inventory_values(inventory))
    await kit.write_records(record(tables.BACKUP_HISTORIES, f"{server.id}/backups", history))
    assert (await kit.moment(target_at=await kit.pass_time())).plan.databases["shop-mysql"].restored_to_at == 2000
    entries = HistoryEntry(1, EntryKind.RELEASE, value="r"), HistoryEntry(3000, EntryKind.MIGRATION_START, value="r")
    await kit.write_records(record(tables.HISTORIES, SHOP.id, StoredHistory(entries=entries)))
    await kit.assert_refused(KitPartial, "shop-mysql: its backups end at", target_at=await kit.pass_time())


@pytest.mark.parametrize(("offset_s", "error"), [(-60, ""), (1, "it has commits from after the requested time")])
async def test_result_is_the_requested_time_unless_a_later_commit_was_restored(
    kit: StoredKit, offset_s: int, error: str
) -> None:
    target_at = await kit.pass_time()
    steps = await kit.checked(target_at=target_at)
    await steps.request_data()
    server = steps.plan.inventory.appliances[steps.plan.inventory.resources["blog-postgres"].appliance]
    report = SeedReport(is_done=True, restored_until_at=target_at + offset_s)
    await tables.SEED_REPORTS.put(kit.cluster.store, f"{server.id}/seed", report)
    assert await anext(steps.apps_with_data()) == BLOG.id
    item = steps.plan.databases["blog-postgres"]
    assert (item.restored_to_at, item.error) == (target_at, error)


async def test_interrupted_restore_is_not_resumed_with_another_time(kit: StoredKit) -> None:
    target_at, store = await kit.pass_time(), kit.cluster.store
    await (await kit.checked(target_at=target_at)).commit()
    for requested_at in (0, target_at):
        resumed = await committed_source(store, kit.source(target_at=requested_at))
        assert resumed
        assert resumed.target_at == target_at
    with pytest.raises(Conflict, match="was interrupted"):
        await committed_source(store, kit.source(target_at=target_at - 1))


async def test_history_restore_points_and_replaced_databases_survive(kit: StoredKit) -> None:
    inventory = await kit.inventory()
    repository = records.add_repository(inventory, "")
    new = NewResource(provider="postgres", name="blog-replaced", variable="OLD_URL", is_dedicated=True)
    replaced = inventory.resources[add_resource(inventory, BLOG, new, (), 9)]
    inventory.resources[replaced.name] = records.detached(replaced, BLOG.id)
    inventory.appliances[replaced.appliance] = replace(inventory.appliances[replaced.appliance], repository=repository)
    for path in POSTGRES_PATHS:
        kit.s3.put(f"hostd/backups/{repository}/{path}", b"data")
    point = RestorePoint(release_id="r", number=1, base_id="", databases=())
    await kit.write_version(inventory_values(inventory))
    await kit.write_records(record(tables.RESTORE_POINTS, f"{BLOG.id}/r", point), *deploy_records(2))
    store = kit.cluster.store
    await (await kit.checked()).request_data()
    restored, history = await InventoryStore(store).read(), await tables.HISTORIES.get(store, BLOG.id)
    server = restored.appliances[replaced.appliance]
    assert (restored.resources[replaced.name].database.state, server.seed and server.repository) == (
        "disabled",
        repository,
    )
    assert await tables.RESTORE_POINTS.get(store, f"{BLOG.id}/r") == point
    assert history
    assert [item.kind for item in history.entries[-2:]] == [EntryKind.RESTORE, EntryKind.RELEASE]

    # A second restore keeps it, even if its repository has become a former one.
    server = inventory.appliances[replaced.appliance]
    former = (RecoveryWindow(repository, 1000, 2000),)
    inventory.appliances[server.name] = replace(
        server, repository="", former_repository=repository, former_windows=former
    )
    await kit.write_version(inventory_values(inventory))
    assert replaced.name in (await kit.moment()).plan.inventory.resources


async def test_dry_run_prints_the_plan_and_changes_nothing(kit: StoredKit, capsys: pytest.CaptureFixture[str]) -> None:
    before = (await kit.cluster.store.range("/")).items, kit.s3.objects()
    await restore.restore_from_kit(kit.cluster.run_dir, kit.source(), is_dry_run=True)
    assert ((await kit.cluster.store.range("/")).items, kit.s3.objects()) == before
    assert re.search(
        "app blog: v1\n.*volume data of app shop: 1970-01-01T00:16:40Z", capsys.readouterr().out, re.DOTALL
    )


def written_repositories(plan: KitPlan) -> set[str]:
    names = {appliance.repository for appliance in plan.inventory.appliances.values()}
    return (names | {policy.repository for policy in plan.inventory.volume_policies.values()}) - {""}


async def test_restore_to_an_earlier_time_starts_no_timeline_in_the_old_archive(kit: StoredKit) -> None:
    target_at = await kit.pass_time()
    plan = (await kit.checked(target_at=target_at)).plan
    server = plan.inventory.appliances[plan.inventory.resources["blog-postgres"].appliance]
    assert server.seed
    assert server.seed.repository not in written_repositories(plan)
    assert [window.repository for window in server.former_windows or ()] == [server.seed.repository]


async def test_data_of_a_fork_is_not_missing(kit: StoredKit) -> None:
    fork, inventory = App(id="f" * 32, name="trial", fork=ForkSettings(id="f" * 32)), await kit.inventory()
    add_resource(inventory, fork, NewResource(provider="postgres"), (), 9)
    volume = VolumeRecord(app_id=fork.id, app_name="trial", name="data", id="1" * 16, host_id="lost", state="ready")
    web = ProcessType(volumes=(VolumeMount(name=f"{fork.id}.data", path="/data"),))
    added = [*app_records(fork, web=web), record(VOLUMES, f"{fork.id}.data", volume)]
    await kit.write_version(inventory_values(inventory) | {item.key: item.value for item in added})
    plan = (await kit.checked()).plan
    assert "trial" not in str([plan.databases, plan.volumes, plan.defects])
    parts = await kit_parts(await kit.items(), kit.s3.access())
    assert [part.state for part in parts if "trial" in part.name] == []


async def test_history_is_continued_in_a_copy_that_is_not_a_kit_yet(kit: StoredKit) -> None:
    assert not written_repositories((await kit.checked(is_drill=True)).plan)
    steps, before = await kit.checked(), kit.s3.objects()
    assert len(written_repositories(steps.plan)) == 3
    assert steps.plan.inventory.resources["trashed-postgres"].database.state == "disabled"
    await steps.claim_prefix()
    await steps.copy_history()
    (prefix,) = await tables.RESTORE_PREFIXES.get(kit.cluster.store) or []
    copies = {key.replace("hostd", prefix) for key in before if "/kit/" not in key and "/locks/" not in key}
    assert kit.s3.objects().keys() == before.keys() | copies


async def test_restore_of_an_older_generation_supersedes_all_others(kit: StoredKit) -> None:
    await write_kit(kit.s3.access(prefix="hostd-later"), KEY, [], generation=5)
    source = KitSource(access=kit.s3.access(), key=KEY)
    await KitRestore(kit.cluster.clients, await source.plan(is_drill=False), is_drill=False).commit()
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
    assert ("`flynn -a shop volume reset cache`" in str(steps.plan.exclusions)) == is_opted_out


@ends_problem("restore-unfinished")
async def test_repeated_restore_keeps_data_once_apps_may_have_started(
    kit: StoredKit, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, steps = kit.cluster.store, await kit.checked()
    await restore.ClusterRestore(kit.cluster.clients).remove_apps("hostd", [], may_remove_apps=False)
    await steps.request_data()
    await steps.commit()
    (planned,) = steps.plan.volume_states[SHOP.id].status("data").backups
    done = CompletedRestore(
        backup=planned, is_failover=False, host_id="", old_host_id="", old_volume_id="", restored_at=1
    )
    await tables.VOLUME_BACKUPS.put(store, SHOP.id, VolumeBackupState().with_status("data", last_restore=done))
    monkeypatch.setattr(restore, "wait_for_version", lambda *_: asyncio.sleep(0))  # It needs a controller.
    inventory, (problem,) = await InventoryStore(store).read(), await PROBLEMS.get(store, "restore") or []
    assert problem.message.startswith("A restore has not finished.")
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
    keys = [table.key(SHOP.id) for table in (tables.ALERT_CHANNELS, tables.SCHEDULES, tables.SOURCES, APP_LOG_DRAINS)]
    keys += [ACME_SETTINGS.key(), CLUSTER_LOG_DRAINS.key(), tables.AUTOSCALE_RULES.key(SHOP.id), "/unknown"]
    kept = drill_records(
        [*saved, record(tables.DEPLOYMENTS, "d", rollout), *(BackupRecord(key, b"{}") for key in keys)]
    )
    assert [item.key for item in kept] == [item.key for item in saved]
    assert tables.FORMATIONS.decode("", kept[-1].value).processes == {"web": 3, "db": 1}
