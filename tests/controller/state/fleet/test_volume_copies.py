"""The volumes of forks, copied live or restored from backups, with a real controller and fake hosts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.errors import AppNotFound, EngineFailed, VolumeUnavailable
from controller.model.forks import ForkSettings
from controller.model.volume_backups import NewVolumeBackupPolicy, VolumeJobRequest, VolumeJobResult
from controller.server.volume_backups import VolumeBackupService
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Services
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict, NotFound
from hostd.errors import HostFull, PauseTooLong
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB
from hostd.types.volumes import CloneSpace, VolumeMove
from tests.controller import fork_cluster
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.loops.volume_backups.support import BackedUpShop
from tests.controller.loops.volume_backups.support import shop as shop
from tests.controller.server.changes.helpers import outcome_of
from tests.controller.server.changes.support import SET_VARIABLE
from tests.controller.state.fleet.volume_support import WEB_PROCESSES, FakeCluster, mounted_volumes
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.support.waiting import async_wait_until


async def create_fork(client: FullControllerClient, store: ControllerStore) -> App:
    app = await client.create_app(NewApp(name="copy"))
    await store.change_app(app.id, lambda app: replace(app, fork=ForkSettings(id=app.id, is_ready=True)))
    return await store.app(app.id)


@pytest.fixture
async def fork(shop: BackedUpShop) -> App:
    return await create_fork(shop.client, shop.store)


@pytest.fixture
async def hosts(store: ControllerStore, cluster: FakeCluster) -> AsyncIterator[HostTracker]:
    async with (
        Services(cluster.one.discoverd) as services,
        aclosing(HostTracker(services, store.raw)) as hosts,
        supervise() as supervisor,
    ):
        hosts.watch(supervisor)
        await async_wait_until("node two is up", lambda: hosts.node_state("two") == "up")
        yield hosts


@pytest.fixture
def volumes(store: ControllerStore, hosts: HostTracker) -> AppVolumes:
    return AppVolumes(store, hosts)


@pytest.fixture
def backups(store: ControllerStore, hosts: HostTracker) -> VolumeBackupService:
    return VolumeBackupService(store, hosts)


async def deploy(shop: BackedUpShop, fork: App) -> None:
    release = await new_release(shop.client, fork, processes=WEB_PROCESSES)
    deployment = await shop.client.create_deployment(
        fork.name, NewDeployment(release_id=release.id, processes={"web": 1})
    )
    assert [event.status async for event in shop.client.deployment_events(deployment.id)][-1] == "complete"


async def wait_until_purged(shop: BackedUpShop, fork: App, original_names: set[str]) -> None:
    async def is_purged() -> bool:
        has_state = await tables.VOLUME_BACKUPS.get(shop.store.raw, fork.id) is not None
        return not has_state and not await shop.store.volumes(fork.id)

    await async_wait_until("the fork is purged", is_purged, 600)
    assert shop.cluster.one.volumes | shop.cluster.two.volumes == original_names


async def test_fork_runs_on_its_copy_beside_the_original(volumes: AppVolumes, shop: BackedUpShop, fork: App) -> None:
    host, before = shop.cluster.two, await shop.store.volumes(shop.app.id)
    (original,), (job,) = host.volumes, host.up_jobs()
    for name in ("data", "data", "never-created"):
        await volumes.copy(shop.app, fork, name)
    (copy,) = (await shop.store.volumes(fork.id)).values()
    assert [(name, new.name) for name, new in host.clones] == [(original, copy.name_on_host)]
    await deploy(shop, fork)
    assert sorted(mounted_volumes(host)) == [copy.name_on_host, original]
    assert (await shop.store.volumes(shop.app.id), job in host.up_jobs()) == (before, True)


async def test_interrupted_copy_is_resumed_under_the_same_name(
    volumes: AppVolumes, shop: BackedUpShop, fork: App
) -> None:
    host = shop.cluster.two
    host.clone_can_finish.clear()
    task = asyncio.ensure_future(volumes.copy(shop.app, fork, "data"))
    await async_wait_until("the copy has begun", lambda: host.clones)
    task.cancel()
    (record,) = (await shop.store.volumes(fork.id)).values()
    assert (record.state, record.name_on_host in host.volumes) == ("new", True)
    host.clone_can_finish.set()
    await volumes.copy(shop.app, fork, "data")
    assert list((await shop.store.volumes(fork.id)).values()) == [replace(record, state="ready")]
    assert (len(host.volumes), host.placeholders) == (2, set())


@pytest.mark.parametrize("is_caller_lost", [False, True])
async def test_fork_that_is_deleted_during_its_copy_leaves_no_volume(
    volumes: AppVolumes, shop: BackedUpShop, fork: App, is_caller_lost: bool
) -> None:
    host, original_names = shop.cluster.two, set(shop.cluster.two.volumes)
    host.clone_can_finish.clear()
    task = asyncio.ensure_future(volumes.copy(shop.app, fork, "data"))
    await async_wait_until("the copy has begun", lambda: host.clones)
    await shop.store.delete_app(fork)
    await asyncio.sleep(10)
    assert await shop.store.volumes(fork.id)
    if is_caller_lost:
        task.cancel()
    host.clone_can_finish.set()
    with pytest.raises(asyncio.CancelledError if is_caller_lost else AppNotFound):
        await task
    await wait_until_purged(shop, fork, original_names)


async def test_pause_is_limited_by_the_backup_policy(volumes: AppVolumes, shop: BackedUpShop, fork: App) -> None:
    shop.cluster.two.clone_pause_s = 20
    with pytest.raises(PauseTooLong, match="volume data of app shop would pause its writes for more than 10 s") as info:
        await volumes.copy(shop.app, fork, "data")
    assert "flynn -a shop volume backups enable data --max-pause" in info.value.hint
    await shop.service.enable(shop.app, "data", NewVolumeBackupPolicy(pause_max_s=30))
    await volumes.copy(shop.app, fork, "data")


async def test_volume_on_a_lost_node_or_in_a_move_is_refused(
    volumes: AppVolumes, shop: BackedUpShop, fork: App
) -> None:
    await shop.leader.aclose()
    shop.cluster.two.clone_can_finish.clear()
    task = asyncio.ensure_future(volumes.copy(shop.app, fork, "data"))
    await async_wait_until("the copy has begun", lambda: shop.cluster.two.clones)
    await shop.cluster.stop_node_two()
    with pytest.raises(VolumeUnavailable, match="node two stopped responding while it copied volume data"):
        await task
    with pytest.raises(VolumeUnavailable, match="is on node two, which is down") as failure:
        await volumes.copy(shop.app, fork, "data")
    assert ("reset" in failure.value.message, "--at" in failure.value.hint) == (False, True)
    (record,) = (await shop.store.volumes(shop.app.id)).values()
    await shop.store.swap_volumes((record, replace(record, move=VolumeMove(host_id="one", id="f" * 16))))
    with pytest.raises(VolumeUnavailable, match="is being moved"):
        await volumes.copy(shop.app, fork, "data")


async def test_space_is_checked_for_volumes_and_databases_together(volumes: AppVolumes, shop: BackedUpShop) -> None:
    shop.cluster.one.is_disk_full = True
    await volumes.check_space(shop.app, 2**39)
    shop.cluster.two.clone_space = CloneSpace(needed_bytes=2**39, available_bytes=2**40)
    with pytest.raises(HostFull, match="the databases of shop needs 524288 MiB of disk space, and node two has"):
        await volumes.check_space(shop.app, 2**39)
    shop.cluster.two.clone_space = CloneSpace(needed_bytes=9 * MIB, available_bytes=5 * MIB)
    with pytest.raises(HostFull, match="the volumes of shop needs 9 MiB of disk space, and node two has 5 MiB"):
        await volumes.check_space(shop.app, 0)


async def newest_backup_id(shop: BackedUpShop) -> str:
    state = await tables.VOLUME_BACKUPS.get(shop.store.raw, shop.app.id)
    assert state is not None
    return state.status("data").backups[-1].id


async def end_restore(shop: BackedUpShop, error: str = "") -> JobSpec:
    host, spec = await shop.job("restore")
    host.write_log(spec.id, msgspec.json.encode(VolumeJobResult(error=error)).decode())
    host.end(spec.id, status="crashed" if error else "done", exit_status=int(bool(error)))
    return spec


async def test_restore_into_a_fork_only_reads_the_repository_of_the_original(
    backups: VolumeBackupService, shop: BackedUpShop, fork: App
) -> None:
    await asyncio.sleep(5)  # Let the leader record that the test restore's volume is gone.
    before = await tables.VOLUME_BACKUPS.get(shop.store.raw, shop.app.id)
    assert before is not None
    old = replace(before.status("data").backups[-1], id="earlier", finished_at=clock.now_s() - 3600)
    before = before.with_status("data", backups=(old, *before.status("data").backups), size_bytes=64 * MIB)
    await tables.VOLUME_BACKUPS.put(shop.store.raw, shop.app.id, before)

    task = asyncio.ensure_future(backups.restore_into(shop.app, fork, "data", old.id))
    await shop.job("restore")
    await shop.leader.aclose()
    await shop.start_leader()
    spec = await end_restore(shop)
    assert await task == await backups.restore_into(shop.app, fork, "data", old.id) == old
    started = next(start for start in shop.cluster.two.starts if start.id == spec.id)
    (item,) = msgspec.json.decode(started.secrets[0].content, type=VolumeJobRequest).items
    assert (item.backup_id, spec.volumes[0].size_bytes) == ("earlier", 64 * MIB)
    await deploy(shop, fork)
    assert spec.volumes[0].name in mounted_volumes(shop.cluster.two)

    with pytest.raises(Conflict, match="forks have no backups"):
        await backups.enable(fork, "data", NewVolumeBackupPolicy())
    state = await tables.VOLUME_BACKUPS.get(shop.store.raw, fork.id)
    assert state is not None
    assert (state.run, state.status("data").repositories, await backups.reports(fork)) == (None, {""}, [])
    assert await tables.VOLUME_BACKUPS.get(shop.store.raw, shop.app.id) == before


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_restore_that_fails_or_loses_its_fork_leaves_nothing(
    backups: VolumeBackupService, shop: BackedUpShop, fork: App, is_deleted: bool
) -> None:
    original_names = set(shop.cluster.two.volumes)
    task = asyncio.ensure_future(backups.restore_into(shop.app, fork, "data", await newest_backup_id(shop)))
    await shop.job("restore")
    if not is_deleted:
        await end_restore(shop, "damaged")
        with pytest.raises(EngineFailed, match="volume data of app shop failed: damaged"):
            await task
    await shop.store.delete_app(fork)
    if is_deleted:
        with pytest.raises(AppNotFound):
            await task
    await wait_until_purged(shop, fork, original_names)


async def test_restore_into_a_fork_does_not_need_the_node_of_the_original(
    backups: VolumeBackupService, hosts: HostTracker, shop: BackedUpShop, fork: App
) -> None:
    await shop.service.enable(shop.app, "data", NewVolumeBackupPolicy(has_failover=False))
    await shop.cluster.stop_node_two()
    await async_wait_until("node two is down", lambda: hosts.node_state("two") == "down")
    await asyncio.gather(backups.restore_into(shop.app, fork, "data", await newest_backup_id(shop)), end_restore(shop))
    assert [(item.host_id, item.state) for item in (await shop.store.volumes(fork.id)).values()] == [("one", "ready")]


async def test_restore_is_refused_without_a_backup_or_space(backups: VolumeBackupService, shop: BackedUpShop) -> None:
    with pytest.raises(NotFound, match="volume data has no backup 'expired'"):
        await backups.check_restorable(shop.app, "data", "expired")
    shop.cluster.two.is_disk_full = True
    with pytest.raises(HostFull, match="node two has 0 MiB to spare"):
        await backups.check_restorable(shop.app, "data", await newest_backup_id(shop))


async def test_fork_of_an_earlier_time_has_the_backup_and_the_release_of_that_time(shop: BackedUpShop) -> None:
    target_at = clock.now_s()
    await asyncio.sleep(5)
    await outcome_of(shop.client, await shop.client.send(PATCH_CONFIG("shop", body=SET_VARIABLE)))
    task = asyncio.ensure_future(fork_cluster.fork(shop.client, is_from_backup=True, target_at=target_at))
    spec = await end_restore(shop)
    await task
    assert spec.volumes[0].name in mounted_volumes(shop.cluster.two)
    assert not shop.cluster.two.clones
    assert [(await shop.client.current_release(name)).env for name in ("shop", "copy")] == [{"A": "1"}, {}]
