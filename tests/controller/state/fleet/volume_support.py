"""A cluster of fake hosts with an app that has a volume."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.releases import ProcessType
from discovery.client import Store
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery

DATA_MOUNT = VolumeMount(name="data", path="/data")
WEB_PROCESSES = {"web": ProcessType(args=("serve",), volumes=(DATA_MOUNT,))}


class FakeCluster:
    """Two fake nodes. Node `one` is always up. Node `two` holds the volume of app `shop` and can be stopped."""

    def __init__(self, one: FakeHost, two: FakeHost, nodes: NodeRecords) -> None:
        self.one, self.two, self.nodes = one, two, nodes
        self.registration = AsyncExitStack()

    async def start_node_two(self) -> None:
        await self.registration.enter_async_context(self.two.register())

    async def stop_node_two(self) -> None:
        await self.registration.aclose()
        for job in self.two.up_jobs():
            self.two.end(job.spec.id)


@pytest.fixture
async def cluster(discovery: MemoryDiscovery, host: FakeHost, raw_store: Store) -> AsyncIterator[FakeCluster]:
    two_nodes = FakeCluster(
        host, FakeHost("two", discovery.directory / "two", discovery.address), NodeRecords(raw_store)
    )
    for id in ("one", "two"):
        await two_nodes.nodes.add(Node(id=id, address="127.0.0.1"))
    async with two_nodes.two.serve(), two_nodes.registration:
        await two_nodes.start_node_two()
        yield two_nodes


async def deploy_shop(
    client: FullControllerClient, cluster: FakeCluster, processes: dict[str, ProcessType] = WEB_PROCESSES
) -> App:
    """Deploy `shop` with its volumes on node two, after loading node one with a filler app."""
    for name, process_types, host in (("filler", None, cluster.one), ("shop", processes, cluster.two)):
        app = await client.create_app(NewApp(name=name))
        release = await new_release(client, app, processes=process_types)
        deployment = await client.create_deployment(name, NewDeployment(release_id=release.id, processes={"web": 1}))
        assert [event.status async for event in client.deployment_events(deployment.id)][-1] == "complete"
        assert host.up_jobs()
    return app


def mounted_volumes(host: FakeHost) -> list[str]:
    return [volume.name for job in host.up_jobs() for volume in job.spec.volumes]
