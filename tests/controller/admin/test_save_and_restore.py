"""Databases, volumes and blobs on their way into a backup file and back."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.admin.backup import archive, restore, save
from controller.admin.backup.app_groups import data_groups
from controller.admin.backup.archive import BackupIndex
from controller.admin.backup.dumps import RootControllerClient, completion_entry, dump_entry
from controller.admin.backup.records import read_backup, without_blocking
from controller.admin.backup.restore_app import restore_app
from controller.admin.backup.restore_resources import AppResourceRestore, ClusterResourceRestore, saved_inventory
from controller.admin.backup.selection import portable_records
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.auth import Team
from controller.model.changes import AppHold
from controller.model.errors import DeploymentInProgress, EngineFailed, LimitExceeded
from controller.model.formations import Formation
from controller.model.quotas import Quota, QuotaStatus
from controller.model.releases import Artifact
from controller.model.resources import CopySource, Inventory
from controller.state.app_lock import LEASE_TTL_S, hold_app_lock
from controller.state.jobs.tasks import migration_prefix
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.kit.stored_task import Attempt, StoredTask
from discovery.types import Delete
from discovery.wire.attach.frames import FRAME_MAX_BYTES
from discovery.wire.errors import Conflict, Invalid, Unavailable
from hostd.client import NodeRecords
from hostd.tables import CLUSTER_VERSION, NODES, SUSPENSIONS, VOLUMES
from hostd.types.cluster import Node
from hostd.types.jobs import Suspension
from hostd.types.volumes import VolumeRecord
from tests.controller.admin.stand_ins import DataHost, MemoryBlobStore, ResourceApi, StandInCluster, digest_of
from tests.controller.admin.support import RELEASE, SHOP, add_resource

ROWS = b"r" * FRAME_MAX_BYTES  # more than one frame can carry


@dataclass
class ShopCluster:
    """A cluster with the app `shop`, which has the database `orders`, the volume `data` and a git repository."""

    stand_ins: StandInCluster
    host: DataHost
    blob_store: MemoryBlobStore
    api: ResourceApi
    path: Path

    async def add_volume(self, name: str, host_id: str, content: bytes = b"") -> None:
        volume = VolumeRecord(app_id=SHOP.id, app_name="shop", name=name, id="0" * 16, host_id=host_id, state="ready")
        await self.stand_ins.store.put(VOLUMES.key(f"{SHOP.id}.{name}"), encode(volume))
        if content:
            self.host.volumes.add(volume.name_on_host)
            self.host.contents[volume.name_on_host] = content

    async def back_up(self) -> int:
        return await asyncio.to_thread(save.main, ["--run-dir", str(self.stand_ins.run_dir), str(self.path)])

    async def volumes(self) -> dict[str, VolumeRecord]:
        volumes = await ControllerStore(self.stand_ins.store).volumes(SHOP.id)
        return {volume.name: volume for volume in volumes.values()}

    async def is_started(self) -> bool:
        return await self.stand_ins.store.get(tables.FORMATIONS.key(f"{SHOP.id}/{RELEASE.id}")) is not None

    async def variables(self) -> dict[str, str]:
        resources = (await InventoryStore(self.stand_ins.store).read()).resources
        return {name: resource.attachments[SHOP.id] for name, resource in resources.items()}

    async def restore_on_empty_cluster(self) -> None:
        await self.stand_ins.store.txn([], [Delete("/controller/", is_prefix=True)])
        self.blob_store.blobs.clear()
        self.stand_ins.databases.clear()
        await restore.restore(self.stand_ins.run_dir, self.path, may_remove_apps=False)


@pytest.fixture
async def shop(stand_ins: StandInCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ShopCluster:
    async def skip_step(*args: object, **options: object) -> None:
        pass

    for step in ("restart_controller", "restart_platform", "install_dashboard"):  # See test_rotate.py.
        monkeypatch.setattr(restore.ClusterRestore, step, skip_step)
    store, inventory = stand_ins.store, InventoryStore(stand_ins.store)
    host, blob_store = await stand_ins.add_host("one"), await stand_ins.add_blob_store("one", b"bundle")
    shop = ShopCluster(stand_ins, host, blob_store, ResourceApi(inventory), tmp_path / "backup")
    await stand_ins.add_service("controller", "down")
    await stand_ins.add_service("controller", "one", shop.api.rows())
    await store.put("/bootstrap/cluster", encode({"domain": "lab.test"}))
    await store.put(tables.APPS.key(SHOP.id), encode(SHOP))
    await store.put(tables.RELEASES.key(f"{SHOP.id}/{RELEASE.id}"), encode(RELEASE))
    formation = Formation(app_id=SHOP.id, release_id=RELEASE.id, processes={}, updated_at=0)
    await store.put(tables.FORMATIONS.key(f"{SHOP.id}/{RELEASE.id}"), encode(formation))
    await stand_ins.add_repository(SHOP.id, b"bundle")
    await shop.add_volume("data", "one", b"files")
    await inventory.update(lambda records: add_resource(records, "orders", {SHOP.id: "REDIS_URL"}))
    stand_ins.databases["orders"] = b"rows"
    return shop


async def test_cluster_is_restored_with_its_database_volumes_and_blobs(shop: ShopCluster) -> None:
    await shop.add_volume("logs", "one", b"lines")
    assert await shop.back_up() == 0
    assert (shop.path.stat().st_mode & 0o777, archive.verify(shop.path).format) == (0o600, archive.FORMAT_VERSION)
    assert [*shop.path.parent.iterdir()] == [shop.path]
    assert await shop.back_up() == 75
    await shop.stand_ins.add_host("two")
    await shop.restore_on_empty_cluster()
    assert (shop.stand_ins.databases, shop.api.changes) == ({"orders": b"rows"}, ["POST /resources/orders/backups"])
    assert shop.blob_store.blobs == {digest_of(b"bundle"): b"bundle"}
    volumes = (await shop.volumes()).values()
    assert [shop.host.contents[volume.name_on_host] for volume in volumes] == [b"files", b"lines"]
    assert {(volume.host_id, volume.state, volume.id == "0" * 16) for volume in volumes} == {("one", "ready", False)}
    assert await shop.is_started()


BLOG = App(id="0" * 32, name="blog")
MIGRATED = replace(RELEASE, id="d" * 32, number=2, artifact_ids=("slug",))


async def migrate(shop: ShopCluster) -> None:
    """Write what a deploy with a release command writes."""
    store = shop.stand_ins.store
    shop.stand_ins.databases["orders"] = b"migrated rows"
    await tables.ARTIFACTS.put(store, "slug", Artifact(id="slug", kind="slug", layers=()))
    await tables.SHARED_VARIABLES.put(store, "no-team", {"NEW": "1"})
    await tables.RELEASES.put(store, f"{SHOP.id}/{MIGRATED.id}", MIGRATED)
    await tables.FORMATIONS.delete(store, f"{SHOP.id}/{RELEASE.id}")
    formation = Formation(app_id=SHOP.id, release_id=MIGRATED.id, processes={}, updated_at=0)
    await tables.FORMATIONS.put(store, f"{SHOP.id}/{MIGRATED.id}", formation)
    await tables.APPS.put(store, SHOP.id, replace(SHOP, release_id=MIGRATED.id))


async def back_up_with_blog(shop: ShopCluster, **actions: Callable[[], Awaitable[object]]) -> BackupIndex:
    """Add the app `blog`, whose database `articles` is saved first. Run each action during the dump that it names."""
    store = shop.stand_ins.store
    await tables.APPS.put(store, BLOG.id, BLOG)
    await InventoryStore(store).update(lambda records: add_resource(records, "articles", {BLOG.id: "REDIS_URL"}))
    shop.stand_ins.databases["articles"] = b"articles"
    shop.host.before_dump = actions
    with shop.path.open("wb") as file:
        return await save.save(shop.stand_ins.run_dir, file)


def hold_shop(shop: ShopCluster) -> AbstractAsyncContextManager[None]:
    return hold_app_lock(shop.stand_ins.store, AppHold(app_ids=(SHOP.id,), description="a deploy"), timeout_s=0)


async def test_app_that_migrates_during_the_backup_is_restored_with_its_new_code(shop: ShopCluster) -> None:
    async def deploy() -> None:
        async with hold_shop(shop):
            await migrate(shop)

    async def check_that_a_deploy_must_wait() -> None:
        with contextlib.suppress(DeploymentInProgress):
            async with hold_shop(shop):
                shop.stand_ins.databases["orders"] = b"migrated during the dump"

    index = await back_up_with_blog(shop, articles=deploy, orders=check_that_a_deploy_must_wait)
    assert not index.missing
    await shop.restore_on_empty_cluster()
    store = shop.stand_ins.store
    assert shop.stand_ins.databases["orders"] == b"migrated rows"
    assert (await ControllerStore(store).app(SHOP.id)).release_id == MIGRATED.id
    assert (await tables.FORMATIONS.list(store, f"{SHOP.id}/")).names() == {f"{SHOP.id}/{MIGRATED.id}"}
    assert await tables.ARTIFACTS.get(store, "slug")
    assert await tables.SHARED_VARIABLES.get(store, "no-team") == {"NEW": "1"}


@pytest.mark.parametrize(
    ("fault", "reason"),
    [("migration", "flynn -a shop kill job1"), ("rename", "has changed since"), ("lost lock", "could not renew")],
)
async def test_backup_saves_an_app_that_it_cannot_keep_still_and_says_so(
    shop: ShopCluster, fault: str, reason: str
) -> None:
    store = shop.stand_ins.store

    async def start_endless_migration() -> None:
        task = StoredTask(state="running", attempt=Attempt("job1"))
        await tables.TASKS.put(store, migration_prefix(SHOP.id) + "job1", task)

    async def rename() -> None:
        await tables.APPS.put(store, SHOP.id, replace(SHOP, name="market"))

    async def end_lease() -> None:
        for hold in (await store.range(tables.APP_HOLDS.prefix)).items:
            await store.lease_revoke(hold.lease)
        await asyncio.sleep(LEASE_TTL_S / 2)

    actions = {
        "migration": {"articles": start_endless_migration},
        "rename": {"articles": rename},
        "lost lock": {"orders": end_lease},
    }
    index = await back_up_with_blog(shop, **actions[fault])
    (problem,) = index.missing
    assert problem.startswith("the code and the data of app shop may not belong together")
    assert reason in problem
    assert str(archive.verify(shop.path)) == "volumes: 1, blobs: 1, databases: 2"


async def test_apps_are_saved_together_if_they_share_a_database_or_a_project(shop: ShopCluster) -> None:
    store = shop.stand_ins.store
    project = {COMPOSE_PROJECT_META_KEY: "shop"}
    for app in (
        App(id="worker", name="worker", meta=project),
        App(id="web", name="web", meta=project),
        App(id="namesake", name="namesake", meta=project, team_id="other"),
    ):
        await tables.APPS.put(store, app.id, app)
    await InventoryStore(store).update(lambda records: add_resource(records, "jobs", {SHOP.id: "A", "worker": "A"}))
    assert data_groups(portable_records((await store.range("/")).items)) == [{SHOP.id, "worker", "web"}]


async def test_skipping_an_entry_lets_the_lock_be_renewed() -> None:
    events: list[str] = []

    def chunks() -> Iterator[bytes]:
        asyncio.get_running_loop().call_soon(events.append, "renewed")
        yield b""
        events.append("skipped")

    async for _ in without_blocking(iter([("volumes/other", chunks())])):
        pass
    assert events == ["renewed", "skipped"]


async def test_incomplete_backup_names_everything_that_it_lacks(shop: ShopCluster) -> None:
    def add_copy(inventory: Inventory) -> None:
        resource = add_resource(inventory, "copy", {SHOP.id: "REDIS_URL"})
        inventory.resources["copy"] = replace(resource, source=CopySource(resource="orders"))

    await InventoryStore(shop.stand_ins.store).update(add_copy)
    await NodeRecords(shop.stand_ins.store).add(Node(id="down", address="127.0.0.2"))
    for name, host_id in (("a", "gone"), ("b", "one"), ("c", "down")):
        await shop.add_volume(name, host_id)
    shop.stand_ins.databases["orders"], shop.blob_store.blobs = b"corrupt", {}
    assert await shop.back_up() == 69
    index = archive.verify(shop.path)
    assert index.entry_names - {"databases/orders/dump"} == {"store", "volumes/shop/data"}
    beginnings = (
        "database copy is an unfinished copy",
        "database orders cannot be dumped (bad page)",
        "volume a of app shop was on node gone, which was removed",
        "volume b of app shop is missing from node one",
        "volume c of app shop cannot be read from node down",
        "no reachable blob store has the git repository of app shop",
    )
    assert [text[: len(start)] for text, start in zip(index.missing, beginnings, strict=True)] == [*beginnings]
    with pytest.raises(Unavailable, match="shop: database"):
        await shop.restore_on_empty_cluster()
    states = {name: volume.state for name, volume in (await shop.volumes()).items()}
    assert states == {"a": "missing", "b": "missing", "c": "missing", "data": "ready"}


async def test_unreachable_blob_store_does_not_cost_the_rest_of_the_backup(shop: ShopCluster) -> None:
    await shop.stand_ins.add_service("blobstore", "down")
    assert await shop.back_up() == 69
    assert str(archive.verify(shop.path)) == "volumes: 1, blobs: 1, databases: 1"
    for id in ("one", "down"):
        await shop.stand_ins.clients.services.deregister("blobstore", id)
    shop.path.unlink()
    assert await shop.back_up() == 69
    assert str(archive.verify(shop.path)) == "volumes: 1, blobs: 0, databases: 1"


@pytest.mark.parametrize("kind", ["volumes", "blobs"])
async def test_entry_whose_source_fails_halfway_is_not_restored(
    shop: ShopCluster, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    add = archive.BackupWriter.add

    async def interrupted() -> AsyncIterator[bytes]:
        yield bytes(archive.CHUNK_BYTES + 1)
        raise Unavailable("the connection was reset")

    monkeypatch.setattr(
        archive.BackupWriter,
        "add",
        lambda self, name, content: add(self, name, interrupted() if kind in name else content),
    )
    assert await shop.back_up() == 69
    await shop.restore_on_empty_cluster()
    is_restored = {"volumes": (await shop.volumes())["data"].state == "ready", "blobs": bool(shop.blob_store.blobs)}
    assert is_restored == {"volumes": True, "blobs": True, kind: False}


async def test_unreadable_records_and_unknown_keys_are_saved_and_do_not_stop_a_restore(
    shop: ShopCluster, undeclared_keys: list[str]
) -> None:
    store, unknown_key = shop.stand_ins.store, "/controller/of_a_newer_version/1"
    restored_keys = [tables.APPS.key("other"), VOLUMES.key("other.data"), tables.ARTIFACTS.key("other")]
    unreadable_keys = [*restored_keys, tables.RESOURCES.key("other")]
    for key in (*unreadable_keys, unknown_key):
        await store.put(key, b"{")
    assert await shop.back_up() == 69
    assert [text.split()[2] for text in archive.verify(shop.path).missing] == sorted(unreadable_keys)
    _, records = read_backup(shop.path)
    assert {record.key for record in records if record.value == b"{"} == {*unreadable_keys, unknown_key}
    await shop.restore_on_empty_cluster()
    assert {item.key for item in (await store.range("/")).items if item.value == b"{"} == {*restored_keys, unknown_key}
    assert undeclared_keys.pop() == unknown_key
    assert shop.stand_ins.databases == {"orders": b"rows"}
    assert await shop.is_started()


async def test_unreadable_cluster_version_does_not_prevent_a_backup(shop: ShopCluster) -> None:
    await shop.stand_ins.store.put(CLUSTER_VERSION.key(), b"{")
    assert await shop.back_up() == 0
    assert archive.verify(shop.path).format == archive.FORMAT_VERSION


async def test_app_with_an_unreadable_record_in_the_backup_is_not_overwritten(shop: ShopCluster) -> None:
    await shop.stand_ins.store.put(tables.SCHEDULES.key(f"{SHOP.id}/nightly"), b"{")
    await shop.back_up()
    arguments = ["--run-dir", str(shop.stand_ins.run_dir), str(shop.path), "--app", "shop", "--overwrite"]
    assert await asyncio.to_thread(restore.main, arguments) == 64
    assert await shop.variables() == {"orders": "REDIS_URL"}


async def test_database_that_fails_to_start_is_deleted_and_its_app_stays_stopped(shop: ShopCluster) -> None:
    await shop.back_up()
    shop.api.final_states["orders"] = "removed"
    with pytest.raises(Unavailable, match=r"shop: database orders was not restored \(removed\)"):
        await shop.restore_on_empty_cluster()
    assert shop.api.changes == [f"DELETE /apps/{SHOP.id}/resources/orders", "DELETE /resources/orders"]
    assert not await shop.is_started()


async def test_load_splits_large_chunks_and_reports_the_error_of_the_job(shop: ShopCluster) -> None:
    client = RootControllerClient(shop.stand_ins.clients)
    assert await client.wait_until_ready(["orders"]) == {}
    await client.load(SHOP.id, "orders", iter([ROWS, b"end"]))
    assert shop.stand_ins.databases["orders"] == ROWS + b"end"
    with pytest.raises(EngineFailed, match=r"^bad page$"):
        await client.load(SHOP.id, "orders", iter([b"corrupt"]))


async def test_app_is_restored_into_a_new_database_and_keeps_the_live_one(shop: ShopCluster) -> None:
    await shop.back_up()
    shop.stand_ins.databases["orders"], shop.blob_store.blobs = b"newer rows", {}
    await shop.stand_ins.add_repository(SHOP.id, b"newer bundle")
    arguments = ["--run-dir", str(shop.stand_ins.run_dir), str(shop.path), "--app", "shop"]
    for options, status in (([], 75), (["--remove-apps"], 64), (["--new-keys"], 64), (["--overwrite"], 0)):
        assert await asyncio.to_thread(restore.main, [*arguments, *options]) == status
    assert shop.stand_ins.databases == {"orders": b"newer rows", "new": b"rows"}
    assert await shop.variables() == {"orders": "ORDERS_URL", "new": "REDIS_URL"}
    assert (shop.api.changes, [*shop.blob_store.blobs.values()]) == (["POST /resources/new/backups"], [b"bundle"])
    repository = await shop.stand_ins.store.get(f"/buildpack/repositories/{SHOP.id}")
    assert repository is not None
    assert digest_of(b"bundle").encode() in repository.value
    assert await shop.is_started()


@pytest.mark.parametrize(
    ("fault", "message", "is_started"),
    [
        ("dump", "no complete dump of database orders, so the app keeps its current one", True),
        ("dump-and-database", "no complete dump of database orders, so the app was not started", False),
        ("copied-url", "CACHE still refers to an original database", False),
        ("new-database", "shop is not restored yet: database new did not start", False),
    ],
)
async def test_app_is_started_only_with_a_usable_database(
    shop: ShopCluster, fault: str, message: str, is_started: bool
) -> None:
    inventory = InventoryStore(shop.stand_ins.store)
    if fault == "copied-url":
        password = (await inventory.read()).resources["orders"].database.logins[0].password
        release = replace(RELEASE, env={"CACHE": f"redis://:{password}@db", "OTHER": "1"})
        await shop.stand_ins.store.put(tables.RELEASES.key(f"{SHOP.id}/{RELEASE.id}"), encode(release))
    elif fault == "new-database":
        shop.api.final_states["new"] = "removed"
    else:
        shop.stand_ins.databases["orders"] = b"corrupt"
    await shop.back_up()
    if fault == "dump-and-database":
        await inventory.update(lambda records: records.resources.clear())
    with pytest.raises(Unavailable, match=message):
        await restore_app(shop.stand_ins.run_dir, shop.path, "shop", may_overwrite=True)
    assert await shop.is_started() == is_started


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        (tables.TRASH.key(SHOP.id), {}, "was deleted, but still has its data"),
        (tables.APPS.key(SHOP.id), replace(SHOP, name="store"), "was renamed to store"),
        (tables.APPS.key("c" * 32), App(id="c" * 32, name="shop"), "now belongs to another app"),
        (tables.DEPLOYMENT_LOCKS.key(SHOP.id), 1, "a deployment of this app is in progress"),
        (tables.PUSH_LOCKS.key(SHOP.id), {}, "a push to shop is in progress"),
        (NODES.key("one"), Node(id="one", address="", is_draining=True), "a node that is up and not drained"),
    ],
)
async def test_app_that_cannot_be_replaced_now_is_left_unchanged(
    shop: ShopCluster, monkeypatch: pytest.MonkeyPatch, key: str, value: object, message: str
) -> None:
    monkeypatch.setattr("controller.admin.backup.restore_app.LOCK_TIMEOUT_S", 0)
    await InventoryStore(shop.stand_ins.store).update(lambda records: records.resources.clear())
    await shop.back_up()
    await shop.stand_ins.store.put(key, encode(value))
    items = (await shop.stand_ins.store.range("/")).items
    with pytest.raises(Conflict, match=message):
        await restore_app(shop.stand_ins.run_dir, shop.path, "shop", may_overwrite=True)
    assert (await shop.stand_ins.store.range("/")).items == items


async def test_app_is_not_started_after_a_failed_load(shop: ShopCluster) -> None:
    clients, entries = shop.stand_ins.clients, [completion_entry("orders")]
    records = portable_records((await clients.store.range("/")).items)
    cluster_restore = ClusterResourceRestore(clients, records, entries)
    with pytest.raises(Conflict, match="added during the restore"):
        await cluster_restore.create()
    app_restore = AppResourceRestore(clients, SHOP, saved_inventory(records), "backup", entries)
    with pytest.raises(Unavailable, match=r"not loaded \(bad page\)"):
        await app_restore.load(iter([(dump_entry("orders"), iter([b"corrupt"]))]))
    with pytest.raises(Invalid, match="changed while it was being read"):
        await app_restore.load(iter(()))
    await cluster_restore.load(dump_entry("orders"), iter([b"corrupt"]))
    assert await cluster_restore.finish() == {SHOP.id: "database orders was not restored (bad page)"}
    assert shop.api.changes[-1] == "DELETE /resources/orders"


async def test_suspended_app_with_a_database_is_left_unchanged_until_it_is_resumed(
    shop: ShopCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    store = shop.stand_ins.store
    await SUSPENSIONS.put(store, SHOP.id, Suspension(app_name="shop"))
    await shop.back_up()
    items = (await store.range("/")).items
    with pytest.raises(Conflict, match="app shop is suspended"):
        await restore_app(shop.stand_ins.run_dir, shop.path, "shop", may_overwrite=True)
    assert (await store.range("/")).items == items

    await SUSPENSIONS.delete(store, SHOP.id)
    await restore_app(shop.stand_ins.run_dir, shop.path, "shop", may_overwrite=True)
    assert "starts after `hostd resume shop`" in capsys.readouterr().out


async def test_restore_that_exceeds_a_quota_says_how_to_finish_it(shop: ShopCluster) -> None:
    await shop.back_up()
    shop.api.creation_error = LimitExceeded("over the quota")
    with pytest.raises(Unavailable, match=r"shop is not restored yet: .*over the quota") as raised:
        await restore_app(shop.stand_ins.run_dir, shop.path, "shop", may_overwrite=True)
    assert "the app stays stopped" in raised.value.hint
    shop.api.creation_error = None
    await restore_app(shop.stand_ins.run_dir, shop.path, "shop", may_overwrite=True)
    assert await shop.is_started()


async def test_restore_writes_nothing_unless_its_database_fits_the_current_team(shop: ShopCluster) -> None:
    await shop.back_up()
    store, quota = shop.stand_ins.store, Quota(job_count=3)
    await tables.TEAMS.put(store, "1", Team(id="1", name="blue"))
    await tables.QUOTAS.put(store, "1", quota)
    await tables.APPS.put(store, SHOP.id, replace(SHOP, team_id="1"))
    shop.api.quota = QuotaStatus(quota=quota, usage={"job_count": 3})
    items = (await store.range("/")).items
    with pytest.raises(Conflict, match="nothing was restored: team blue would use jobs=4"):
        await restore_app(shop.stand_ins.run_dir, shop.path, "shop", may_overwrite=True)
    assert (await store.range("/")).items == items
    shop.api.quota = QuotaStatus(quota=quota, usage={"job_count": 2})
    await restore_app(shop.stand_ins.run_dir, shop.path, "shop", may_overwrite=True)
    assert (await shop.variables())["new"] == "REDIS_URL"
