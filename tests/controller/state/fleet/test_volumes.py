"""Tests that an app never starts on an empty or outdated copy of its volume, and can recover from each failure."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller.loops.scheduler import gc, volume_manager
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.errors import VolumeNotFound, VolumeUnavailable
from controller.model.forks import ForkSettings
from controller.model.jobs import NewJob
from controller.model.releases import ProcessType
from controller.model.volumes import AppVolume
from controller.state.fleet.volumes import AppVolumes, mounted_together, problem_of
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.wire.errors import Conflict, DeadlineExceeded, Invalid, NotFound
from discovery.wire.http.server import RequestContext
from hostd.client import NodeRecords
from hostd.errors import NodeHasVolumes
from hostd.tables import PROBLEMS, VOLUMES
from hostd.types.volumes import DATABASE_MEMBER_PREFIX, Volume, VolumeMount, VolumeMove, VolumeRecord
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import report_jobs, started, tracking, web_job
from tests.controller.state.fleet.volume_support import (
    DATA_MOUNT,
    WEB_PROCESSES,
    FakeCluster,
    deploy_shop,
    mounted_volumes,
)
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.controller.state.support import APP, RELEASE, VOLUME
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


@pytest.fixture
async def shop(cluster: FakeCluster, client: FullControllerClient) -> App:
    return await deploy_shop(client, cluster)


async def wait_for_volume(client: FullControllerClient, predicate: Callable[[AppVolume], object]) -> AppVolume:
    async def probe() -> AppVolume | None:
        volume = (await client.volumes("shop"))[0]
        return volume if predicate(volume) else None

    volume: AppVolume = await async_wait_until("the volume reaches the expected state", probe)
    return volume


async def wait_for_reason(client: FullControllerClient, text: str) -> str:
    async def probe() -> str:
        reason = (await client.wait_reasons("shop")).get("web", "")
        return reason if text in reason else ""

    return str(await async_wait_until(f"the waiting reason contains {text!r}", probe))


async def test_app_waits_when_its_node_returns_without_the_volume(
    cluster: FakeCluster, client: FullControllerClient, shop: App
) -> None:
    (original,) = cluster.two.volumes
    await cluster.stop_node_two()
    await wait_for_reason(client, "volume data of app shop is on node two, which is down")
    cluster.two.volumes.clear()
    await cluster.start_node_two()
    reason = await wait_for_reason(client, "volume data of app shop is missing from node two")
    assert "flynn -a shop volume reset data" in reason
    assert "hostd restore --app shop --overwrite FILE" in reason
    release = await new_release(client, shop, processes=WEB_PROCESSES)
    with pytest.raises(VolumeUnavailable, match="missing from node two"):
        await client.create_deployment("shop", NewDeployment(release_id=release.id))
    with pytest.raises(VolumeUnavailable, match="missing from node two"):
        await client.run_job("shop", NewJob(args=("serve",)))
    assert (cluster.one.volumes, cluster.two.volumes, len(cluster.two.starts)) == (set(), set(), 1)
    cluster.two.volumes.add(original)
    await async_wait_until("the app runs on the original", lambda: mounted_volumes(cluster.two) == [original])


async def test_fork_is_not_told_to_restore_its_lost_volume(
    cluster: FakeCluster, client: FullControllerClient, store: ControllerStore, shop: App
) -> None:
    await store.change_app(shop.id, lambda app: replace(app, fork=ForkSettings(id=shop.id, is_ready=True)))
    await cluster.stop_node_two()
    await cluster.nodes.remove("two")
    reason = await wait_for_reason(client, "which was removed")
    with pytest.raises(VolumeUnavailable) as refusal:
        await client.run_job("shop", NewJob(args=("serve",)))
    for text in (reason, refusal.value.message):
        assert ("flynn -a shop volume reset data" in text, "restore" in text) == (True, False)


async def test_volume_is_adopted_on_another_node_only_after_its_node_was_removed(
    cluster: FakeCluster, client: FullControllerClient, shop: App
) -> None:
    await cluster.stop_node_two()
    cluster.one.volumes |= cluster.two.volumes
    await wait_for_reason(client, "which is down")
    await asyncio.sleep(3 * volume_manager.INVENTORY_INTERVAL_S)  # allow time for an unexpected adoption
    assert mounted_volumes(cluster.one) == []
    await cluster.nodes.remove("two")
    await async_wait_until(
        "the app runs on node one", lambda: mounted_volumes(cluster.one) == list(cluster.two.volumes)
    )


async def test_removing_a_node_that_is_down_names_its_volumes(
    cluster: FakeCluster, client: FullControllerClient, shop: App
) -> None:
    await cluster.stop_node_two()
    await cluster.nodes.check_no_volumes("one")
    with pytest.raises(NodeHasVolumes, match="would be lost: data of app shop"):
        await cluster.nodes.check_no_volumes("two")


async def test_old_copy_is_neither_used_nor_deleted_when_it_returns_after_a_reset(
    cluster: FakeCluster, client: FullControllerClient, shop: App
) -> None:
    (original,) = cluster.two.volumes
    await cluster.registration.aclose()  # a partition: node two's job keeps running
    await cluster.nodes.remove("two")
    await wait_for_reason(client, "was on node two, which was removed")
    assert (await client.volumes("shop"))[0].node_state == "removed"
    await client.reset_volume("shop", "data")
    await async_wait_until("the app runs on a new volume", lambda: mounted_volumes(cluster.one))
    await cluster.start_node_two()
    await async_wait_until(
        "only the new volume is used", lambda: not mounted_volumes(cluster.two) and mounted_volumes(cluster.one)
    )
    assert original not in mounted_volumes(cluster.one)
    assert cluster.two.volumes == {original}


async def test_reset_restarts_the_app_and_deletes_reachable_data(
    cluster: FakeCluster, client: FullControllerClient, shop: App
) -> None:
    (original,) = cluster.two.volumes
    with pytest.raises(VolumeNotFound):
        await client.reset_volume("shop", "other")
    await client.reset_volume("shop", "data")
    await async_wait_until("the old data is deleted", lambda: original not in cluster.two.volumes)
    await async_wait_until(
        "the app runs again", lambda: len(mounted_volumes(cluster.one) + mounted_volumes(cluster.two)) == 1
    )


async def test_interrupted_creation_is_finished_on_another_node(
    cluster: FakeCluster, client: FullControllerClient, store: ControllerStore
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    unfinished_volume = VolumeRecord(app_id=app.id, app_name="shop", name="data", id="0" * 16, host_id="lost")
    assert await store.swap_volumes((None, unfinished_volume))
    release = await new_release(client, app, processes=WEB_PROCESSES)
    await client.create_deployment("shop", NewDeployment(release_id=release.id, processes={"web": 3}))
    await async_wait_until(
        "all jobs are up", lambda: len(mounted_volumes(cluster.one) + mounted_volumes(cluster.two)) == 3
    )
    assert len(cluster.one.volumes | cluster.two.volumes) == 1


async def test_move_includes_the_other_volumes_of_the_process(
    cluster: FakeCluster, client: FullControllerClient
) -> None:
    mounts = (DATA_MOUNT, VolumeMount(name="logs", path="/logs"))
    await deploy_shop(client, cluster, {"web": ProcessType(args=("serve",), volumes=mounts)})
    with pytest.raises(NotFound):
        await client.move_volume("shop", "data", "nosuch")
    assert [volume.name for volume in await client.move_volume("shop", "data", "one")] == ["data", "logs"]
    await async_wait_until("the app runs on node one", lambda: len(mounted_volumes(cluster.one)) == 2)
    await async_wait_until("the originals are deleted", lambda: not cluster.two.volumes)


async def test_next_controller_finishes_a_move(discovery: MemoryDiscovery, cluster: FakeCluster) -> None:
    cluster.one.pull_can_finish.clear()
    async with running_controller(discovery) as first:
        async with FullControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client:
            await deploy_shop(client, cluster)
            await client.move_volume("shop", "data", "one")
            await async_wait_until("the volume is being copied", lambda: cluster.one.pulls)
            await wait_for_reason(client, "is being moved from node two to one")
            with pytest.raises(Conflict, match="being moved"):
                await client.reset_volume("shop", "data")
    assert (mounted_volumes(cluster.two), len(cluster.two.volumes)) == ([], 1)
    cluster.one.pull_can_finish.set()
    async with running_controller(discovery, "successor"):
        await async_wait_until("the app runs on node one", lambda: mounted_volumes(cluster.one))
        await async_wait_until("the original is deleted", lambda: not cluster.two.volumes)


@pytest.mark.parametrize("error", ["node two went down", "it was cancelled"])
async def test_unfinished_move_leaves_the_original_in_use(
    cluster: FakeCluster, client: FullControllerClient, shop: App, error: str
) -> None:
    (original,) = cluster.two.volumes
    cluster.one.pull_can_finish.clear()
    await client.move_volume("shop", "data", "one")
    await async_wait_until("the volume is being copied", lambda: cluster.one.pulls)
    await (cluster.stop_node_two() if "down" in error else client.move_volume("shop", "data", "two"))
    volume = await wait_for_volume(client, lambda volume: not volume.moving_to)
    assert (volume.host_id, volume.error) == ("two", error)
    if "down" in error:
        await cluster.start_node_two()
    await async_wait_until("the app runs on the original", lambda: mounted_volumes(cluster.two) == [original])


async def test_process_type_with_data_cannot_become_global(client: FullControllerClient, shop: App) -> None:
    with pytest.raises(Invalid, match="would start empty"):
        await new_release(client, shop, processes={"web": ProcessType(volumes=(DATA_MOUNT,), is_global=True)})


async def test_deleting_an_app_does_not_wait_for_a_removed_node(
    cluster: FakeCluster, client: FullControllerClient, shop: App, store: ControllerStore
) -> None:
    await cluster.stop_node_two()
    await cluster.nodes.remove("two")
    await client.delete_app("shop", with_volumes=True, purges=True)

    async def are_records_deleted() -> bool:
        return not await store.volumes(shop.id)

    await async_wait_until("the volume records are deleted", are_records_deleted)


async def test_copy_of_an_abandoned_move_is_kept_until_the_original_is_reachable(
    cluster: FakeCluster, client: FullControllerClient, shop: App
) -> None:
    (original,) = cluster.two.volumes
    cluster.one.pull_can_finish.clear()
    await client.move_volume("shop", "data", "one")
    await async_wait_until("the volume is being copied", lambda: cluster.one.pulls)
    copy = "shop.data+" + cluster.one.pulls[0].name.rpartition(".")[2]
    cluster.one.volumes.add(copy)  # the copy is complete, but the source fails before the switch
    await cluster.stop_node_two()
    await wait_for_volume(client, lambda volume: not volume.moving_to)
    await asyncio.sleep(5 * volume_manager.INVENTORY_INTERVAL_S)  # allow time for an unexpected deletion
    assert cluster.one.volumes == {copy}
    await cluster.start_node_two()
    await async_wait_until("the app runs on the original", lambda: mounted_volumes(cluster.two) == [original])
    await async_wait_until("the copy is deleted", lambda: not cluster.one.volumes)


async def test_original_is_kept_if_the_target_is_lost_right_after_a_move(
    cluster: FakeCluster, client: FullControllerClient, shop: App
) -> None:
    await client.move_volume("shop", "data", "one")
    await async_wait_until("the app runs on node one", lambda: mounted_volumes(cluster.one))
    await async_wait_until("the original is deleted", lambda: not cluster.two.volumes)
    cluster.two.pull_can_finish.clear()
    await client.move_volume("shop", "data", "two")
    await async_wait_until("the volume is being copied back", lambda: cluster.two.pulls)
    cluster.one.has_stuck_volumes = True
    cluster.two.pull_can_finish.set()
    await wait_for_volume(client, lambda volume: volume.host_id == "two")
    await cluster.stop_node_two()
    await wait_for_reason(client, "which is down")
    cluster.one.has_stuck_volumes = False
    await client.reset_volume("shop", "data")
    await async_wait_until("the app runs on a new volume", lambda: mounted_volumes(cluster.one))
    await asyncio.sleep(5 * volume_manager.INVENTORY_INTERVAL_S)
    assert cluster.two.pulls[0].name in cluster.one.volumes


async def test_global_and_ordinary_process_types_cannot_share_a_volume(client: FullControllerClient, shop: App) -> None:
    logs = (VolumeMount(name="logs", path="/logs"),)
    processes = {"web": ProcessType(volumes=logs), "agent": ProcessType(volumes=logs, is_global=True)}
    with pytest.raises(Invalid, match="web would start on an empty one"):
        await new_release(client, shop, processes=processes)


@pytest.mark.parametrize("agent_volumes", [(), (DATA_MOUNT,)])
async def test_rollback_to_a_release_with_a_global_process_type_keeps_the_data(
    host: FakeHost, client: FullControllerClient, agent_volumes: tuple[VolumeMount, ...]
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    agent = ProcessType(args=("serve",), volumes=agent_volumes, is_global=True)
    old_release = await new_release(client, app, processes={"web": ProcessType(args=("serve",)), "agent": agent})
    current_release = await new_release(client, app, processes=WEB_PROCESSES)

    async def deploy(request: NewDeployment) -> None:
        deployment = await client.create_deployment("shop", request)
        assert [event.status async for event in client.deployment_events(deployment.id)][-1] == "complete"

    await deploy(NewDeployment(release_id=current_release.id, processes={"web": 1}))
    (original,) = mounted_volumes(host)
    if agent_volumes:
        with pytest.raises(Invalid, match="would start empty"):
            await deploy(NewDeployment(release_id=old_release.id))
    else:
        await deploy(NewDeployment(release_id=old_release.id))
    assert set(mounted_volumes(host)) == {original}


async def test_volume_deleted_under_a_running_job_is_reported(
    cluster: FakeCluster, shop: App, raw_store: Store
) -> None:
    async def is_missing_volume_reported() -> bool:
        report = await raw_store.get(PROBLEMS.key(f"controller/{shop.id}"))
        return report is not None and b"of app shop is missing from node two" in report.value

    async def is_report_cleared() -> bool:
        return not await is_missing_volume_reported()

    original = cluster.two.volumes.pop()
    await async_wait_until(
        "the missing volume is reported", is_missing_volume_reported, volume_manager.IDLE_INVENTORY_INTERVAL_S + 5
    )
    assert cluster.two.up_jobs()
    cluster.two.volumes.add(original)
    await async_wait_until("the report is cleared", is_report_cleared, 20)


QUALIFIED_MOUNT = VolumeMount(name=f"{APP.id}.data", path="/data")
MOVE = VolumeMove(host_id="two", id="2" * 16)


def test_copy_is_adopted_when_the_recorded_node_confirms_its_loss() -> None:
    assert volume_manager.locate_volume(VOLUME, {"one": [], "two": [VOLUME.id]}, "up") == replace(VOLUME, host_id="two")
    assert volume_manager.locate_volume(VOLUME, {"two": ["other"]}, "removed") == VOLUME


def test_volumes_move_together_through_any_chain_of_process_types() -> None:
    processes = [
        ProcessType(volumes=tuple(VolumeMount(name=name, path="/") for name in names)) for names in ("bc", "ab", "d")
    ]
    assert mounted_together("a", processes) == (set("abc"), processes[:2])


def test_database_member_suggests_removing_only_a_node_that_is_down() -> None:
    member = replace(VOLUME, name=f"{DATABASE_MEMBER_PREFIX}1")
    assert "hostd remove --force one" in problem_of(member, "down")
    assert "give it up" in problem_of(member, "removed")
    assert "give it up" in problem_of(replace(member, state="missing"), "up")


async def test_volume_with_data_is_never_mounted_empty_or_during_a_move(store: ControllerStore, host: FakeHost) -> None:
    await store.create_app(APP)
    async with tracking(store, host) as (_, hosts):
        for volume, reason in (
            (VOLUME, "missing from"),
            (replace(VOLUME, move=MOVE), "being moved"),
            (replace(VOLUME, host_id="two"), "on node two"),
        ):
            await store.raw.put(VOLUMES.key(f"{APP.id}.data"), encode(volume))
            with pytest.raises(VolumeUnavailable, match=reason):
                await AppVolumes(store, hosts).attach(APP, "one", web_job("a").spec, [QUALIFIED_MOUNT.name])
            host.volumes.add(VOLUME.name_on_host)


async def test_only_lost_data_of_a_scaled_type_prevents_a_deployment(store: ControllerStore, host: FakeHost) -> None:
    release = replace(RELEASE, processes={"web": ProcessType(volumes=(QUALIFIED_MOUNT,))})
    async with tracking(store, host) as (_, hosts):
        volumes = AppVolumes(store, hosts)
        for host_id, state, count in (("two", "ready", 1), ("removed", "new", 1), ("removed", "ready", 0)):
            await store.raw.put(VOLUMES.key(f"{APP.id}.data"), encode(replace(VOLUME, host_id=host_id, state=state)))
            await volumes.check_deployable(APP, release, {"web": count})
        with pytest.raises(VolumeUnavailable):
            await volumes.check_deployable(APP, release, {"web": 1})
        await store.create_app(APP)
        await store.create_release(
            replace(RELEASE, processes={"web": replace(release.processes["web"], is_global=True)})
        )
        await volumes.check_release(replace(APP, release_id="r1"), RELEASE)
        with pytest.raises(Invalid, match="would start empty"):
            await volumes.check_release(replace(APP, release_id="r1"), release)


async def test_reset_deletes_only_data_that_is_reachable_or_disposable(store: ControllerStore, host: FakeHost) -> None:
    await store.create_app(APP)
    async with tracking(store, host) as (_, hosts):
        for name, host_id, state, is_deleted in (
            ("a", "one", "ready", True),
            ("b", "one", "missing", False),
            ("c", "two", "ready", False),
            ("build-cache", "two", "ready", True),
        ):
            old = replace(VOLUME, name=name, host_id=host_id, state=state, error="x", obsolete_copies={"copy": "one"})
            await store.swap_volumes((None, old))
            await AppVolumes(store, hosts).reset(APP, name)
            new = (await store.volumes(APP.id))[f"{APP.id}.{name}"]
            assert (new.state, new.host_id, new.error) == ("new", "", "")
            assert new.obsolete_copies == ({"copy": "one", old.name_on_host: host_id} if is_deleted else {})


async def test_move_needs_data_and_a_target_that_can_run_the_app(store: ControllerStore, host: FakeHost) -> None:
    app, nodes = await store.create_app(replace(APP, release_id="r1")), NodeRecords(store.raw)
    await store.create_release(
        replace(RELEASE, processes={"web": ProcessType(volumes=(QUALIFIED_MOUNT,), tags={"ssd": "1"})})
    )
    others = replace(VOLUME, name="empty", state="new"), replace(VOLUME, name="lost", state="missing")
    await store.swap_volumes(*((None, volume) for volume in (VOLUME, *others)))
    target = FakeHost("two", host.run_dir / "two", host.discoverd)
    async with target.serve(), tracking(store, host) as (_, hosts):
        volumes = AppVolumes(store, hosts)
        for name, reason in (("empty", "no data"), ("lost", "missing"), ("data", "is down")):
            with pytest.raises(Conflict, match=reason):
                await volumes.move(app, name, "two")
        async with target.register():
            for reason, is_draining_next in (("lacks the tag ssd=1", True), ("being drained", False)):
                await asyncio.sleep(1)
                with pytest.raises(Conflict, match=reason):
                    await volumes.move(app, "data", "two")
                await nodes.change("two", partial(replace, tags={"ssd": "1"}, is_draining=is_draining_next))
            await asyncio.sleep(1)
            assert "different nodes" in volumes.problem([VOLUME, replace(VOLUME, host_id="two")])
            assert not volumes.problem([VOLUME, replace(VOLUME, host_id="two", state="new")])
            assert [item.moving_to for item in await volumes.move(app, "data", "two")] == ["two"]
            records = await store.volumes(app.id)
            await volumes.move(app, "data", "two")
            assert await store.volumes(app.id) == records
            assert await volumes.move(app, "data", "one") == []


async def test_manager_stops_jobs_on_replaced_copies_and_retries_deletions(
    store: ControllerStore, host: FakeHost
) -> None:
    await store.create_app(APP)
    current = replace(VOLUME, obsolete_copies={"a": "one", "absent": "one", "b": "two", "c": "removed"})
    elsewhere = replace(VOLUME, name="logs", id="3" * 16, host_id="two")
    new = replace(VOLUME, name="new", id="4" * 16, state="new")
    await store.swap_volumes((None, current), (None, elsewhere), (None, new))
    host.volumes = {current.name_on_host, "a"}
    for id, volume in {"current": current, "old": replace(current, id=MOVE.id), "elsewhere": elsewhere}.items():
        spec = replace(web_job(id).spec, volumes=(VolumeMount(name=volume.name_on_host, path="/data"),))
        await report_jobs(host, web_job(id, spec=spec))
    host.stop_delay_s = 3
    async with tracking(store, host) as state, started(volume_manager.VolumeManager(store, *state).start):
        await asyncio.sleep(6)
    assert (host.stops, host.volumes) == (["old", "elsewhere"], {current.name_on_host})
    assert list((await store.volumes(APP.id)).values()) == [
        replace(current, obsolete_copies={"b": "two"}),
        elsewhere,
        new,
    ]


@pytest.mark.parametrize(
    ("error", "reason"),
    [(Conflict("digest mismatch"), "digest mismatch"), (DeadlineExceeded(""), "stopped responding")],
)
async def test_failed_copy_restores_the_original_and_a_failed_listing_loses_nothing(
    store: ControllerStore, host: FakeHost, error: Exception, reason: str
) -> None:
    class FailingHost(FakeHost):
        async def pull_volume(self, request: RequestContext) -> None:
            raise error

        async def list_volumes(self, _: RequestContext) -> list[Volume]:
            raise error

    await store.create_app(APP)
    unlisted = replace(VOLUME, name="logs", id="3" * 16, host_id="two")
    await store.swap_volumes((None, replace(VOLUME, move=replace(MOVE, host_id="two"))), (None, unlisted))
    host.volumes, target = {VOLUME.name_on_host}, FailingHost("two", host.run_dir / "two", host.discoverd)
    async with (
        target.serve(),
        target.register(),
        tracking(store, host) as state,
        started(volume_manager.VolumeManager(store, *state).start),
    ):
        await asyncio.sleep(12)
    data, logs = (await store.volumes(APP.id)).values()
    assert (data.id, data.host_id, data.move, logs) == (VOLUME.id, "one", None, unlisted)
    assert reason in data.error
    assert host.volumes == {VOLUME.name_on_host}


async def test_purge_waits_for_a_down_node_that_has_a_replaced_copy(
    cluster: FakeCluster, client: FullControllerClient, shop: App, store: ControllerStore
) -> None:
    cluster.one.pull_can_finish.clear()
    await client.move_volume("shop", "data", "one")
    await async_wait_until("the copy has begun", lambda: cluster.one.pulls)
    cluster.two.has_stuck_volumes = True
    cluster.one.pull_can_finish.set()
    await wait_for_volume(client, lambda volume: volume.host_id == "one")
    await cluster.stop_node_two()
    await store.delete_app(shop)
    await asyncio.sleep(3 * gc.GC_INTERVAL_S)
    cluster.two.has_stuck_volumes = False
    await cluster.start_node_two()
    await asyncio.sleep(2 * gc.GC_INTERVAL_S)
    assert not cluster.one.volumes | cluster.two.volumes
