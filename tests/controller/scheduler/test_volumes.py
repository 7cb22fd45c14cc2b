"""An app never starts on an empty or outdated copy of its volume, and each bad state has an exit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack

import pytest

from controller.errors import VolumeNotFound, VolumeUnavailable
from controller.scheduler import gc as removal
from controller.scheduler import problems
from controller.scheduler import volume_manager as keeper
from controller.state.store import ControllerStore
from controller.types import App, AppVolume, NewApp, NewDeployment, NewJob, ProcessType
from discovery.client import Store
from discovery.wire.errors import Conflict, Invalid, NotFound
from hostd.client import Nodes
from hostd.errors import NodeHasVolumes
from hostd.types import Node, VolumeMount, VolumeRecord
from tests.controller.client import ControllerClient
from tests.controller.conftest import KEY, DiscoveryDaemon, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until

DATA = VolumeMount(name="data", path="/data")
WEB = {"web": ProcessType(args=("serve",), volumes=(DATA,))}


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keeper, "SURVEY_S", 0.2)
    monkeypatch.setattr(removal, "TURN_S", 0.1)
    monkeypatch.setattr(problems, "INTERVAL_S", 0.2)


class Cluster:
    """Node `one` is always up; `two` can be taken down, and has the volume of the app `shop`."""

    def __init__(self, one: FakeHost, two: FakeHost, nodes: Nodes) -> None:
        self.one, self.two, self.nodes = one, two, nodes
        self.registration = AsyncExitStack()

    async def start_two(self) -> None:
        await self.registration.enter_async_context(self.two.registered())

    async def stop_two(self) -> None:
        await self.registration.aclose()
        for job in self.two.up():
            self.two.end(job.spec.id)


@pytest.fixture
async def cluster(discovery: DiscoveryDaemon, host: FakeHost, raw: Store) -> AsyncIterator[Cluster]:
    made = Cluster(host, FakeHost("two", discovery.directory / "two", discovery.address), Nodes(raw))
    for id in ("one", "two"):
        await made.nodes.add(Node(id=id, address="127.0.0.1"))
    async with made.two.served(), made.registration:
        await made.start_two()
        yield made


async def deployed(client: ControllerClient, cluster: Cluster, processes: dict[str, ProcessType] = WEB) -> App:
    """Deploy `shop` with its volumes on node two. An app without volumes makes node one the busier one."""
    for name, kinds, host in (("filler", None, cluster.one), ("shop", processes, cluster.two)):
        app = await client.create_app(NewApp(name=name))
        release = await new_release(client, app, processes=kinds)
        deployment = await client.create_deployment(name, NewDeployment(release_id=release.id, processes={"web": 1}))
        assert [event.status async for event in client.deployment_events(deployment.id)][-1] == "complete"
        assert host.up()
    return app


@pytest.fixture
async def shop(cluster: Cluster, client: ControllerClient) -> App:
    return await deployed(client, cluster)


def mounted(host: FakeHost) -> list[str]:
    return [volume.name for job in host.up() for volume in job.spec.volumes]


async def until_volume(client: ControllerClient, is_so: Callable[[AppVolume], object]) -> AppVolume:
    async with asyncio.timeout(30):
        while not is_so(volume := (await client.volumes("shop"))[0]):
            await asyncio.sleep(0.05)
    return volume


async def until_waiting(client: ControllerClient, text: str) -> str:
    async with asyncio.timeout(30):
        while text not in (why := (await client.waiting("shop")).get("web", "")):
            await asyncio.sleep(0.05)
    return why


async def test_app_waits_when_its_node_returns_without_the_volume(
    cluster: Cluster, client: ControllerClient, shop: App
) -> None:
    (original,) = cluster.two.volumes
    await cluster.stop_two()
    await until_waiting(client, "volume data of app shop is on node two, which is down")
    cluster.two.volumes.clear()
    await cluster.start_two()
    why = await until_waiting(client, "volume data of app shop is missing from node two")
    assert "flynn -a shop volume reset data" in why
    assert "hostd restore --app shop --overwrite FILE" in why
    release = await new_release(client, shop, processes=WEB)
    with pytest.raises(VolumeUnavailable, match="missing from node two"):
        await client.create_deployment("shop", NewDeployment(release_id=release.id))
    with pytest.raises(VolumeUnavailable, match="missing from node two"):
        await client.run_job("shop", NewJob(args=("serve",)))
    assert (cluster.one.volumes, cluster.two.volumes, len(cluster.two.starts)) == (set(), set(), 1)
    cluster.two.volumes.add(original)
    await async_wait_until("it runs on the original", lambda: mounted(cluster.two) == [original])


async def test_volume_is_adopted_on_another_node_only_after_its_node_was_removed(
    cluster: Cluster, client: ControllerClient, shop: App
) -> None:
    await cluster.stop_two()
    cluster.one.volumes |= cluster.two.volumes
    await until_waiting(client, "which is down")
    await asyncio.sleep(3 * keeper.SURVEY_S)  # what must not happen has this long to happen
    assert mounted(cluster.one) == []
    await cluster.nodes.remove("two")
    await async_wait_until("it runs on node one", lambda: mounted(cluster.one) == list(cluster.two.volumes))


async def test_removing_a_node_that_is_down_names_its_volumes(
    cluster: Cluster, client: ControllerClient, shop: App
) -> None:
    await cluster.stop_two()
    await cluster.nodes.check_no_volumes("one")
    with pytest.raises(NodeHasVolumes, match="would be lost: data of app shop"):
        await cluster.nodes.check_no_volumes("two")


async def test_old_copy_is_neither_used_nor_deleted_when_it_returns_after_a_reset(
    cluster: Cluster, client: ControllerClient, shop: App
) -> None:
    (original,) = cluster.two.volumes
    await cluster.registration.aclose()  # a partition: its job keeps running
    await cluster.nodes.remove("two")
    await until_waiting(client, "was on node two, which was removed")
    assert (await client.volumes("shop"))[0].node_state == "removed"
    await client.reset_volume("shop", "data")
    await async_wait_until("it runs on a new volume", lambda: mounted(cluster.one))
    await cluster.start_two()
    await async_wait_until("only the new one is used", lambda: not mounted(cluster.two) and mounted(cluster.one))
    assert original not in mounted(cluster.one)
    assert cluster.two.volumes == {original}


async def test_reset_restarts_the_app_and_deletes_reachable_data(
    cluster: Cluster, client: ControllerClient, shop: App
) -> None:
    (original,) = cluster.two.volumes
    with pytest.raises(VolumeNotFound):
        await client.reset_volume("shop", "other")
    await client.reset_volume("shop", "data")
    await async_wait_until("the old data is gone", lambda: original not in cluster.two.volumes)
    await async_wait_until("it runs again", lambda: len(mounted(cluster.one) + mounted(cluster.two)) == 1)


async def test_interrupted_creation_is_finished_on_another_node(
    cluster: Cluster, client: ControllerClient, store: ControllerStore
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    begun = VolumeRecord(app_id=app.id, app_name="shop", name="data", id="0" * 16, host_id="lost")
    assert await store.swap_volumes((None, begun))
    release = await new_release(client, app, processes=WEB)
    await client.create_deployment("shop", NewDeployment(release_id=release.id, processes={"web": 3}))
    await async_wait_until("all run", lambda: len(mounted(cluster.one) + mounted(cluster.two)) == 3)
    assert len(cluster.one.volumes | cluster.two.volumes) == 1


async def test_move_takes_along_the_volumes_of_the_same_process(cluster: Cluster, client: ControllerClient) -> None:
    mounts = (DATA, VolumeMount(name="logs", path="/logs"))
    await deployed(client, cluster, {"web": ProcessType(args=("serve",), volumes=mounts)})
    with pytest.raises(NotFound):
        await client.move_volume("shop", "data", "nosuch")
    assert [each.name for each in await client.move_volume("shop", "data", "one")] == ["data", "logs"]
    await async_wait_until("it runs on node one", lambda: len(mounted(cluster.one)) == 2)
    await async_wait_until("the originals are deleted", lambda: not cluster.two.volumes)


async def test_next_controller_finishes_a_move(discovery: DiscoveryDaemon, cluster: Cluster) -> None:
    cluster.one.pull_can_finish.clear()
    async with running_controller(discovery) as first:
        async with ControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client:
            await deployed(client, cluster)
            await client.move_volume("shop", "data", "one")
            await async_wait_until("it is being copied", lambda: cluster.one.pulls)
            await until_waiting(client, "is being moved from node two to one")
            with pytest.raises(Conflict, match="being moved"):
                await client.reset_volume("shop", "data")
    assert (mounted(cluster.two), len(cluster.two.volumes)) == ([], 1)
    cluster.one.pull_can_finish.set()
    async with running_controller(discovery, "successor"):
        await async_wait_until("it runs on node one", lambda: mounted(cluster.one))
        await async_wait_until("the original is deleted", lambda: not cluster.two.volumes)


@pytest.mark.parametrize("error", ["node two went down", "it was cancelled"])
async def test_unfinished_move_leaves_the_original_in_use(
    cluster: Cluster, client: ControllerClient, shop: App, error: str
) -> None:
    (original,) = cluster.two.volumes
    cluster.one.pull_can_finish.clear()
    await client.move_volume("shop", "data", "one")
    await async_wait_until("it is being copied", lambda: cluster.one.pulls)
    await (cluster.stop_two() if "down" in error else client.move_volume("shop", "data", "two"))
    volume = await until_volume(client, lambda volume: not volume.moving_to)
    assert (volume.host_id, volume.error) == ("two", error)
    if "down" in error:
        await cluster.start_two()
    await async_wait_until("it runs on the original", lambda: mounted(cluster.two) == [original])


async def test_process_type_with_data_cannot_become_global(client: ControllerClient, shop: App) -> None:
    with pytest.raises(Invalid, match="would start empty"):
        await new_release(client, shop, processes={"web": ProcessType(volumes=(DATA,), is_global=True)})


async def test_deleting_an_app_does_not_wait_for_a_removed_node(
    cluster: Cluster, client: ControllerClient, shop: App, store: ControllerStore
) -> None:
    await cluster.stop_two()
    await cluster.nodes.remove("two")
    await client.delete_app("shop", with_volumes=True)
    async with asyncio.timeout(30):
        while await store.volumes(shop.id):
            await asyncio.sleep(0.05)


async def test_copy_of_an_abandoned_move_is_kept_until_the_original_is_back(
    cluster: Cluster, client: ControllerClient, shop: App
) -> None:
    (original,) = cluster.two.volumes
    cluster.one.pull_can_finish.clear()
    await client.move_volume("shop", "data", "one")
    await async_wait_until("it is being copied", lambda: cluster.one.pulls)
    copy = "shop.data+" + cluster.one.pulls[0].name.rpartition(".")[2]
    cluster.one.volumes.add(copy)  # the copy is complete, but the source fails before the switch
    await cluster.stop_two()
    await until_volume(client, lambda volume: not volume.moving_to)
    await asyncio.sleep(5 * keeper.SURVEY_S)  # what must not happen has this long to happen
    assert cluster.one.volumes == {copy}
    await cluster.start_two()
    await async_wait_until("it runs on the original", lambda: mounted(cluster.two) == [original])
    await async_wait_until("the copy is deleted", lambda: not cluster.one.volumes)


async def test_original_is_kept_if_the_target_is_lost_right_after_a_move(
    cluster: Cluster, client: ControllerClient, shop: App
) -> None:
    await client.move_volume("shop", "data", "one")
    await async_wait_until("it runs on node one", lambda: mounted(cluster.one))
    await async_wait_until("the original is deleted", lambda: not cluster.two.volumes)
    cluster.two.pull_can_finish.clear()
    await client.move_volume("shop", "data", "two")
    await async_wait_until("it is being copied back", lambda: cluster.two.pulls)
    cluster.one.has_stuck_volumes = True
    cluster.two.pull_can_finish.set()
    await until_volume(client, lambda volume: volume.host_id == "two")
    await cluster.stop_two()
    await until_waiting(client, "which is down")
    cluster.one.has_stuck_volumes = False
    await client.reset_volume("shop", "data")
    await async_wait_until("it runs on a new volume", lambda: mounted(cluster.one))
    await asyncio.sleep(5 * keeper.SURVEY_S)
    assert cluster.two.pulls[0].name in cluster.one.volumes


async def test_global_and_ordinary_process_types_cannot_share_a_volume(client: ControllerClient, shop: App) -> None:
    logs = (VolumeMount(name="logs", path="/logs"),)
    processes = {"web": ProcessType(volumes=logs), "agent": ProcessType(volumes=logs, is_global=True)}
    with pytest.raises(Invalid, match="web would start on an empty one"):
        await new_release(client, shop, processes=processes)


@pytest.mark.parametrize("agent_volumes", [(), (DATA,)])
async def test_rollback_to_a_release_with_a_global_process_type_keeps_the_data(
    host: FakeHost, client: ControllerClient, agent_volumes: tuple[VolumeMount, ...]
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    agent = ProcessType(args=("serve",), volumes=agent_volumes, is_global=True)
    old = await new_release(client, app, processes={"web": ProcessType(args=("serve",)), "agent": agent})
    current = await new_release(client, app, processes=WEB)

    async def deploy(new: NewDeployment) -> None:
        deployment = await client.create_deployment("shop", new)
        assert [event.status async for event in client.deployment_events(deployment.id)][-1] == "complete"

    await deploy(NewDeployment(release_id=current.id, processes={"web": 1}))
    (original,) = mounted(host)
    if agent_volumes:
        with pytest.raises(Invalid, match="would start empty"):
            await deploy(NewDeployment(release_id=old.id))
    else:
        await deploy(NewDeployment(release_id=old.id))
    assert set(mounted(host)) == {original}


async def test_volume_deleted_under_a_running_job_is_reported(cluster: Cluster, shop: App, raw: Store) -> None:
    async def until_reported(is_expected: bool) -> None:
        async with asyncio.timeout(20):
            while is_expected != (b"of app shop is missing from node two" in await published()):
                await asyncio.sleep(0.1)

    async def published() -> bytes:
        found = await raw.get(problems.KEY)
        return found.value if found else b""

    original = cluster.two.volumes.pop()
    await until_reported(True)
    assert cluster.two.up()
    cluster.two.volumes.add(original)
    await until_reported(False)
