"""Volume backups in a real controller and store. The hosts are fake, so each test ends the jobs with a result."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.cli.main import flynn as flynn_command
from controller.model.apps import App
from controller.model.endpoints.volumes import LIST_VOLUME_BACKUPS, REQUEST_VOLUME_RESTORE
from controller.model.errors import VolumeNotFound
from controller.model.recovery_kit import KitSettings
from controller.model.resources import ImageStatus, VolumeBackupPolicy
from controller.model.volume_backups import (
    NewVolumeBackupPolicy,
    NewVolumeRestore,
    VolumeBackupReport,
    VolumeJobRequest,
    VolumeJobResult,
)
from controller.server.volume_backups import check_policy, select_backup
from controller.state.resources import records
from controller.state.resources.images import ApplianceImages
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.kit.cli import run_cli
from discovery.wire.errors import Conflict, Invalid, NotFound
from hostd.cluster_version import OLDEST_SUPPORTED
from hostd.errors import ImageNotFound, JobEvicted, LaunchFailed, MemoryShortage
from hostd.tables import CLUSTER_VERSION, PROBLEMS, VOLUMES
from hostd.types.cluster import ClusterVersion
from hostd.types.jobs import JobSpec
from tests.controller.cli.conftest import home as home
from tests.controller.conftest import KEY
from tests.controller.fake_host import FakeHost
from tests.controller.loops.volume_backups.planning_support import (
    BACKUP,
    DATA,
    MOVING,
    RESTORE_REQUEST,
    backup_state,
    run_of,
)
from tests.controller.loops.volume_backups.support import (
    BackedUpShop,
    shorten_grace_period,
    volume_backup_service,
)
from tests.controller.loops.volume_backups.support import shop as shop
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.controller.state.fleet.volume_support import mounted_volumes
from tests.controller.state.resources.inventories import add_appliance, member
from tests.support.hints import ends_problem, hint_command
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until


async def test_restore_switches_only_after_success_and_keeps_the_old_copy(
    shop: BackedUpShop, home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def flynn(*args: str) -> int:
        with real_time():
            return await asyncio.to_thread(run_cli, flynn_command, ["-a", "shop", *args])

    host, (original,) = shop.cluster.two, shop.cluster.two.volumes
    assert await flynn("cluster", "add", "default", shop.url, KEY) == 0
    assert await flynn("volume", "restore", "data", "-y", "--backup", "nope") == 66
    assert await flynn("volume", "backups", "enable", "data", "--every", "1s") == 64
    status, _ = await asyncio.gather(flynn("volume", "restore", "data", "-y"), shop.finish("restore", "damaged"))
    assert (status, "failed: damaged" in capsys.readouterr().err) == (1, True)
    await async_wait_until("the partial copy is deleted", lambda: host.volumes == {original})
    assert mounted_volumes(host) == [original]

    status, spec = await asyncio.gather(flynn("volume", "restore", "data", "-y"), shop.finish("restore"))
    assert (status, f"hostd volume remove {original}" in capsys.readouterr().out) == (0, True)
    await shop.finish("backup")
    await async_wait_until("the app uses the new copy", lambda: mounted_volumes(host) == [spec.volumes[0].name])
    assert original in host.volumes
    assert (await flynn("volume"), await flynn("volume", "backups", "data")) == (0, 0)
    listing = capsys.readouterr().out
    assert (listing.count("which was 10 minutes old"), "S3 bucket https://s3.test/b" in listing) == (2, True)

    assert "hidden" not in repr(msgspec.structs.replace(spec, secrets=()))
    assert spec.id not in [job.id for job in await shop.client.jobs("shop")]
    assert await flynn("log", "-j", spec.id) == 66


async def test_undo_of_a_restore_returns_the_replaced_copy_and_deletes_nothing(shop: BackedUpShop) -> None:
    host = shop.cluster.two
    (original,) = host.volumes
    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    restored = (await shop.finish("restore")).volumes[0].name
    await async_wait_until("the app uses the restored copy", lambda: restored in mounted_volumes(host))
    restore = (await shop.report()).undoable_restore
    assert restore

    async def undo(backup_id: str) -> None:
        new = NewVolumeRestore(backup_id=backup_id, is_undo=True)
        await shop.client.send(REQUEST_VOLUME_RESTORE("shop", "data", body=new))

    with pytest.raises(Conflict, match="cannot be undone"):
        await undo("another")
    host.volumes.remove(original)
    with pytest.raises(NotFound):
        await undo(restore.backup.id)
    host.volumes.add(original)
    await undo(restore.backup.id)
    await async_wait_until("the app uses the original", lambda: set(mounted_volumes(host)) == {original})
    await asyncio.sleep(60)
    assert {original, restored} <= host.volumes
    assert restored in " ".join((await shop.report()).notes)
    with pytest.raises(Conflict, match="cannot be undone"):
        await undo(restore.backup.id)


async def test_running_restore_reports_its_progress(shop: BackedUpShop) -> None:
    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    host, spec = await shop.job("restore")
    for text in ("[0:05] 10.00%", "[0:10] 20.00%"):
        host.write_log(spec.id, text, stream=2)
        assert (await shop.client.send(LIST_VOLUME_BACKUPS("shop")))[0].progress == text
    await shop.finish("restore")
    (report,) = await shop.client.send(LIST_VOLUME_BACKUPS("shop"))
    assert (report.progress, report.errors) == (msgspec.UNSET, {})


async def test_volume_that_was_never_mounted_does_not_block_the_backups_of_others(shop: BackedUpShop) -> None:
    (data,) = (await shop.store.volumes(shop.app.id)).values()
    unused = msgspec.structs.replace(data, name="unused", id="f" * 16)
    shop.cluster.two.volumes.add(unused.name_on_host)
    shop.cluster.two.placeholders.add(unused.name_on_host)
    await shop.store.raw.put(VOLUMES.key(f"{shop.app.id}.unused"), encode(unused))
    await shop.service.enable(shop.app, "unused", NewVolumeBackupPolicy())

    async def is_waiting() -> bool:
        return "no job has mounted" in (await shop.report()).waiting_reason

    await async_wait_until("the unused volume waits", is_waiting)
    await shop.service.request(shop.app, "data", "backup")
    assert (await shop.finish("backup")).volumes[0].name == data.name_on_host


@pytest.mark.parametrize("has_task", [True, False])
async def test_new_leader_finishes_a_restore(shop: BackedUpShop, has_task: bool) -> None:
    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    _, spec = await shop.job("restore")
    await shop.leader.aclose()
    assert "hidden" not in repr(await tables.TASKS.list(shop.store.raw))
    if not has_task:
        (name,) = (await tables.TASKS.list(shop.store.raw)).complete()
        await tables.TASKS.delete(shop.store.raw, name)
    await shop.start_leader()
    assert await shop.finish("restore") == spec
    assert (await shop.client.volumes("shop"))[0].id in spec.volumes[0].name
    assert len(shop.cluster.two.volumes) == 2


async def test_failover_is_cancelled_by_a_returning_node_and_otherwise_keeps_its_copy(shop: BackedUpShop) -> None:
    cluster, (original,) = shop.cluster, shop.cluster.two.volumes
    await shorten_grace_period(shop)
    await cluster.stop_node_two()
    await shop.job("failover")
    await cluster.start_node_two()
    await async_wait_until("the partial copy is deleted", lambda: not cluster.one.volumes)
    assert (await shop.client.volumes("shop"))[0].host_id == "two"

    await cluster.stop_node_two()
    restored = (await shop.finish("failover")).volumes[0].name
    await shop.wait_for_doctor("which was 10 minutes old")
    await cluster.start_node_two()
    assert (await shop.finish("backup")).volumes[0].name == restored
    await async_wait_until("the app runs on node one", lambda: mounted_volumes(cluster.one) == [restored])
    assert (cluster.two.volumes, mounted_volumes(cluster.two)) == ({original}, [])
    cluster.two.volumes.clear()
    await shop.wait_for_doctor("")


async def test_hints_omit_a_removed_node_and_the_keys_that_a_kit_holds(
    shop: BackedUpShop, home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def flynn(*args: str) -> str:
        with real_time():
            assert await asyncio.to_thread(run_cli, flynn_command, ["-a", "shop", *args]) == 0
        return capsys.readouterr().out

    await shop.cluster.stop_node_two()
    await shop.cluster.nodes.remove("two")
    await shop.finish("failover")
    await flynn("cluster", "add", "default", shop.url, KEY)
    listing = await flynn("volume", "backups")
    assert ("to node one" in listing, "Without a recovery kit" in listing) == (True, True)
    events = await shop.store.raw.range("/controller/events/")
    assert "hostd volume remove" not in listing + repr(events)
    await tables.RECOVERY_KIT.put(shop.store.raw, "", KitSettings(recipient="", mac_key=b""))
    assert "Without a recovery kit" not in await flynn("volume", "backups")


async def test_move_interrupts_a_backup_and_deleting_the_app_leaves_nothing(shop: BackedUpShop) -> None:
    cluster = shop.cluster
    await shop.service.request(shop.app, "data", "backup")
    await shop.job("backup")
    await shop.client.move_volume("shop", "data", "one")
    await async_wait_until("the volume has moved", lambda: cluster.one.volumes and not cluster.two.volumes)
    assert (await shop.finish("backup", "S3 is unreachable")).volumes[0].name in cluster.one.volumes
    await shop.wait_for_doctor("S3 is unreachable")

    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    _, spec = await shop.job("restore")
    await shop.store.delete_app(shop.app)
    await async_wait_until("the partial copy is deleted", lambda: spec.volumes[0].name not in cluster.one.volumes)

    async def has_no_record() -> bool:
        return await shop.store.raw.get(tables.VOLUME_BACKUPS.key(shop.app.id)) is None

    await async_wait_until("the record is deleted", has_no_record)
    await shop.wait_for_doctor("")


def job_request(host: FakeHost, job_id: str) -> VolumeJobRequest:
    (spec,) = [spec for spec in host.starts if spec.id == job_id]
    return msgspec.json.decode(spec.secrets[0].content, type=VolumeJobRequest)


async def test_backup_job_gets_the_listed_backups_once_every_node_is_updated(shop: BackedUpShop) -> None:
    async def back_up() -> JobSpec:
        await shop.service.request(shop.app, "data", "backup")
        return await shop.finish("backup")

    (listed,) = (await shop.report()).backups
    assert job_request(shop.cluster.two, (await back_up()).id).items[0].listed_ids == (listed.id,)
    for record in (encode(ClusterVersion(number=OLDEST_SUPPORTED)), b"unreadable"):
        await shop.store.raw.put(CLUSTER_VERSION.key(), record)
        assert job_request(shop.cluster.two, (await back_up()).id).items[0].listed_ids is msgspec.UNSET


async def test_failed_test_restore_makes_the_next_read_only_backup_repair_the_repository(shop: BackedUpShop) -> None:
    one, two = shop.cluster.one, shop.cluster.two
    one.is_disk_full = two.is_disk_full = True
    await shop.service.request(shop.app, "data", "verify")
    await shop.wait_for_doctor("disk space to spare")

    two.is_disk_full = False
    await shop.service.request(shop.app, "data", "verify")
    _, verify = await shop.job("verify")
    two.end(verify.id)
    await shop.wait_for_doctor("ended without a result (signaled, status 137)")
    assert job_request(two, verify.id).items[0].backup_id == (await shop.report()).backups[-1].id

    two.unavailable_start_count = 1
    await shop.service.request(shop.app, "data", "backup")
    backup = await shop.finish("backup")
    assert job_request(two, backup.id).items[0].needs_repair
    for spec, kind in ((verify, "verify"), (backup, "backup")):
        assert {spec.volumes[0].is_read_only, spec.can_bind_mount, spec.args[0] == "unshare"} == {kind == "backup"}
        assert (spec.is_singleton, spec.user, spec.read_only_paths, spec.resources.is_batch) == (
            True,
            "0",
            ("/",),
            True,
        )
        assert (spec.volumes[0].path, job_request(two, spec.id).kind) == ("/volumes/data", kind)


async def test_restore_preempts_a_test_restore_and_its_copy_is_deleted_when_its_lost_node_returns(
    shop: BackedUpShop,
) -> None:
    cluster, originals = shop.cluster, set(shop.cluster.two.volumes)
    await shop.service.request(shop.app, "data", "verify")
    host, verify = await shop.job("verify")
    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    await shop.job("restore")
    assert verify.id in host.stops

    await cluster.stop_node_two()
    await asyncio.sleep(25)
    assert "restore" in (await shop.report()).pending
    await shop.wait_until_ended("restore")
    assert (await shop.report()).errors == {"restore": "node two stopped responding"}
    await shop.finish("verify")
    cluster.two.has_stuck_volumes = True
    await cluster.start_node_two()
    await asyncio.sleep(7)
    cluster.two.has_stuck_volumes = False
    await async_wait_until("the partial copy is deleted", lambda: cluster.two.volumes == originals)


def test_backup_is_selected_by_a_unique_prefix_or_is_the_newest() -> None:
    backups = [BACKUP, replace(BACKUP, id="ab")]
    assert [select_backup(backups, "data", prefix).id for prefix in ("aa", "")] == ["aa", "ab"]
    for prefix, error in (("a", Invalid), ("b", NotFound)):
        with pytest.raises(error):
            select_backup(backups, "data", prefix)


def test_policy_durations_are_limited() -> None:
    for interval_s, grace_s in ((60, 10), (604800, 604800)):
        check_policy(NewVolumeBackupPolicy(interval_s=interval_s, failover_grace_s=grace_s))
    for interval_s, grace_s in ((0, 10), (59, 10), (60, 9), (604801, 10), (60, 604801)):
        with pytest.raises(Invalid):
            check_policy(NewVolumeBackupPolicy(interval_s=interval_s, failover_grace_s=grace_s))


async def test_policy_keeps_omitted_settings_until_it_is_disabled(store: ControllerStore) -> None:
    service, app = volume_backup_service(store), await store.create_app(App(id="id", name="shop"))
    await store.swap_volumes((None, DATA), (None, replace(DATA, name="build-cache")))
    for name, error in (("unknown", VolumeNotFound), ("build-cache", Invalid)):
        with pytest.raises(error):
            await service.enable(app, name, NewVolumeBackupPolicy())
    await service.enable(app, "data", NewVolumeBackupPolicy(has_failover=True, failover_grace_s=20))
    await service.enable(app, "data", NewVolumeBackupPolicy(has_failover=False))
    assert await service.reports(app) == [VolumeBackupReport(name="data", interval_s=3600, failover_grace_s=20)]
    assert await service.reports(App(id="other", name="other")) == []
    with pytest.raises(NotFound, match="no backup yet"):
        await service.request(app, "data", "verify")

    await service.disable(app, "data")
    with pytest.raises(NotFound, match="not enabled"):
        await service.disable(app, "data")
    with pytest.raises(NotFound, match="not enabled"):
        await service.request(app, "data", "backup")
    copies: dict[str, str]
    for copies in ({}, {"old": "one"}):
        await store.raw.put(tables.VOLUME_BACKUPS.key(app.id), encode(backup_state(replaced_copies=copies)))
        assert len(await service.reports(app)) == len(copies)


async def test_busy_volume_is_not_restored(store: ControllerStore) -> None:
    service, app = volume_backup_service(store), await store.create_app(App(id="id", name="shop"))
    for volume, state in (
        (DATA, backup_state(pending_restore=RESTORE_REQUEST)),
        (DATA, replace(backup_state(), run=run_of("failover"))),
        (MOVING, backup_state()),
    ):
        await store.raw.put(VOLUMES.key(f"{app.id}.data"), encode(volume))
        await store.raw.put(tables.VOLUME_BACKUPS.key(app.id), encode(state))
        await service.enable(app, "data", NewVolumeBackupPolicy())
        with pytest.raises(Conflict, match="being moved" if volume.move else "already being restored"):
            await service.restore(app, "data", NewVolumeRestore())
        assert not (await service.reports(app))[0].waiting_reason
    await service.request(app, "data", "backup")
    assert "being moved to node two" in (await service.reports(app))[0].waiting_reason


async def test_report_shows_whether_the_backups_share_the_disk_of_the_volume(store: ControllerStore) -> None:
    inventory = InventoryStore(store.raw)
    server = await inventory.update(lambda current: add_appliance(current, member(1), provider="backups"))
    repository = await inventory.update(lambda current: records.add_repository(current, server.name))
    policy = VolumeBackupPolicy(app_id="id", name="data", interval_s=60, repository=repository)
    await inventory.update(lambda current: current.volume_policies.update({"id.data": policy}))
    await store.raw.put(VOLUMES.key("id.data"), encode(DATA))
    for host_id, state, expected in (
        ("one", "new", ("node a", False)),
        ("one", "ready", ("node one", True)),
        ("two", "ready", ("node two", False)),
    ):
        volume = replace(DATA, app_id=server.id, host_id=host_id, state=state)
        await store.raw.put(VOLUMES.key(f"{server.id}.member-1"), encode(volume))
        (report,) = await volume_backup_service(store).reports(App(id="id", name="shop"))
        assert ((report.destination, report.shares_disk), report.is_in_bucket) == (expected, False)


async def test_backup_that_gives_way_is_repeated_and_is_a_problem_only_if_that_recurs(shop: BackedUpShop) -> None:
    await shop.service.request(shop.app, "data", "backup")
    for error in (JobEvicted("evicted"), MemoryShortage("too little"), MemoryShortage("still too little")):
        host, spec = await shop.job("backup")
        await shop.wait_for_doctor("")
        status, reason = ("crashed", "evicted") if isinstance(error, JobEvicted) else ("failed", "")
        host.emit("ended", replace(host.jobs[spec.id], status=status, end_reason=reason, error=error.to_body()))
    await shop.wait_for_doctor("could not start on node two: still too little")


async def test_backup_reports_a_failed_image_or_launch_and_stops_once_it_is_disabled(shop: BackedUpShop) -> None:
    inventory = InventoryStore(shop.store.raw)
    image = await inventory.image("restic")
    await inventory.set_image("restic", ImageStatus(error="failed to build image restic"))
    await shop.service.request(shop.app, "data", "backup")
    await shop.wait_for_doctor("failed to build image restic")
    await inventory.set_image("restic", ImageStatus())
    await shop.service.request(shop.app, "data", "backup")
    await asyncio.sleep(2)
    assert (await shop.report()).waiting_reason == "the restic image is being built"
    await inventory.set_image("restic", image)
    host, spec = await shop.job("backup")
    assert (await shop.report()).waiting_reason == ""
    host.emit("ended", replace(host.jobs[spec.id], status="failed", error=LaunchFailed("no layer").to_body()))
    await shop.wait_for_doctor("could not start on node two: no layer")
    await shop.service.request(shop.app, "data", "backup")
    host, spec = await shop.job("backup")
    await shop.service.disable(shop.app, "data")
    await async_wait_until("the job is stopped", lambda: spec.id in host.stops)


async def test_restore_uses_the_chosen_backup_and_the_replaced_copy_is_deleted_with_the_app(shop: BackedUpShop) -> None:
    (original,), (first,) = shop.cluster.two.volumes, (await shop.report()).backups
    await shop.service.request(shop.app, "data", "backup")
    host, spec = await shop.job("backup")
    host.write_log(spec.id, "a warning")
    host.lines[spec.id] = [replace(line, stream=2) for line in host.lines[spec.id]]
    result = VolumeJobResult(new_backup=replace(first, id="newest"), remaining_ids=(first.id, "newest"))
    host.write_log(spec.id, encode(result).decode())
    host.end(spec.id, status="done", exit_status=0)
    await shop.wait_until_ended("backup")
    await shop.service.request(shop.app, "data", "verify")
    verifying_host, spec = await shop.job("verify")
    assert job_request(verifying_host, spec.id).items[0].backup_id == "newest"
    await shop.service.restore(shop.app, "data", NewVolumeRestore(backup_id=first.id))
    spec = await shop.finish("restore")
    assert (job_request(host, spec.id).items[0].backup_id, spec.resources.is_batch) == (first.id, False)
    await shop.store.delete_app(shop.app)
    await async_wait_until("the replaced copy is deleted", lambda: original not in host.volumes)


async def test_backup_starts_when_its_interval_has_passed(shop: BackedUpShop) -> None:
    await shop.service.enable(shop.app, "data", NewVolumeBackupPolicy(interval_s=90))
    await shop.service.request(shop.app, "data", "backup")
    await shop.finish("backup")
    await asyncio.sleep(87)
    assert (await shop.report()).pending == ()
    await asyncio.sleep(5)
    assert (await shop.report()).pending == ("backup",)


@pytest.mark.parametrize("kind", ["policy", "state", "volume"])
async def test_unreadable_record_keeps_the_history_and_the_repository(shop: BackedUpShop, kind: str) -> None:
    keys = {
        "policy": tables.VOLUME_POLICIES.key(f"{shop.app.id}.data"),
        "state": tables.VOLUME_BACKUPS.key(shop.app.id),
        "volume": VOLUMES.key(f"{shop.app.id}.data"),
    }
    store, report = shop.store.raw, await shop.report()
    stored, repositories = await store.get(keys[kind]), await tables.RESOURCES.list(store)
    assert stored
    await shop.leader.aclose()
    await store.put(stored.key, stored.value[:-1])
    await shop.start_leader()
    await asyncio.sleep(20)
    await store.put(stored.key, stored.value)
    assert (await shop.report(), await tables.RESOURCES.list(store)) == (report, repositories)
    await shop.service.request(shop.app, "data", "backup")
    await shop.finish("backup")


async def test_backup_reads_a_snapshot_by_default(shop: BackedUpShop) -> None:
    await shop.service.request(shop.app, "data", "backup")
    assert (await shop.finish("backup")).snapshot_pause_max_s == 10


@ends_problem("volume-backup-not-instant")
async def test_backup_that_is_not_an_instant_is_a_problem_until_it_may_pause_longer(
    shop: BackedUpShop, home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def flynn(*args: str) -> str:
        with real_time():
            assert await asyncio.to_thread(run_cli, flynn_command, args) == 0
        return capsys.readouterr().out

    await flynn("cluster", "add", "default", shop.url, KEY)
    await shop.service.request(shop.app, "data", "backup")
    await shop.finish("backup", snapshot_error="it is large")
    await shop.wait_for_doctor("may be inconsistent: it is large")
    assert "read while it was in use, because it is large" in await flynn("-a", "shop", "volume", "backups")
    (problem,) = await PROBLEMS.get(shop.store.raw, f"volume-backups/{shop.app.id}") or []
    await flynn(*hint_command(problem.hint, "--max-pause", DURATION="1m")[1:])
    assert (await shop.finish("backup", kind="instant", pause_s=12.5)).snapshot_pause_max_s == 60
    await shop.wait_for_doctor("")
    assert "is one instant. Writes were paused for 12.50 s" in await flynn("-a", "shop", "volume", "backups")


async def test_test_restore_runs_the_job_of_a_real_restore(shop: BackedUpShop) -> None:
    def essentials(spec: JobSpec) -> object:
        sent = next(item for item in (*shop.cluster.one.starts, *shop.cluster.two.starts) if item.id == spec.id)
        request = msgspec.json.decode(sent.secrets[0].content, type=VolumeJobRequest)
        mounts, resources = [replace(mount, name="") for mount in spec.volumes], replace(spec.resources, is_batch=False)
        return request.items, replace(spec, id="", labels={}, secrets=(), volumes=mounts, resources=resources)

    await shop.service.request(shop.app, "data", "verify")
    tested = await shop.finish("verify")
    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    assert essentials(await shop.finish("restore")) == essentials(tested)


async def test_restore_waits_once_for_the_rebuild_of_an_image_that_was_lost_with_a_node(shop: BackedUpShop) -> None:
    inventory = InventoryStore(shop.store.raw)
    image = await inventory.image("restic")
    await shop.service.restore(shop.app, "data", NewVolumeRestore())
    for pending, failed in ((("restore",), []), ((), ["restore"])):
        host, spec = await shop.job("restore")
        with patch.object(ApplianceImages, "build", return_value=True):
            host.emit("ended", replace(host.jobs[spec.id], status="failed", error=ImageNotFound("no layer").to_body()))
            await asyncio.sleep(3)
        report = await shop.report()
        assert (report.pending, list(report.errors), await inventory.image("restic")) == (
            pending,
            failed,
            ImageStatus(),
        )
        await inventory.set_image("restic", image)
