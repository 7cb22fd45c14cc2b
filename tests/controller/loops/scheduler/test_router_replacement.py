"""A node that has missed a deployment of the router keeps its old router until the new one is up."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.deployments import NewDeployment
from controller.model.releases import NewArtifact, NewRelease, ProcessType
from controller.state import rollout, validation
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore
from tests.controller.fake_host import LAYERS, FakeHost

SETTLE_S = 12


@dataclass
class RouterRig:
    """Two nodes that run the router `old`. `late` is down."""

    store: ControllerStore
    updated: FakeHost
    late: FakeHost

    async def deploy(self, name: str) -> str:
        store, app = self.store, await self.store.app("router")
        artifact = validation.validate_artifact(NewArtifact(kind="image", layers=LAYERS), 0)
        await store.create_artifact(artifact)
        processes = {"web": ProcessType(args=("up-after", "3"), is_global=True)}
        new = NewRelease(artifact_ids=(artifact.id,), env={"NAME": name}, processes=processes)
        release = await store.create_release(validation.validate_release(new, app, 0))
        request = NewDeployment(release_id=release.id, processes={"web": 1})
        deployment = await rollout.begin(store, app, release, request)
        await asyncio.sleep(SETTLE_S)
        return (await DeploymentStore(store).get(deployment.id)).status

    async def routers(self) -> list[list[str]]:
        """Return each node's routers once they have settled, and check that no node is without one meanwhile."""
        hosts = (self.updated, self.late)
        for _ in range(SETTLE_S):
            await asyncio.sleep(1)
            assert all(host.up_jobs() for host in hosts)
        return [[job.spec.env["NAME"] for job in host.running_jobs()] for host in hosts]


@pytest.fixture
async def rig(controller: ControllerDaemon, store: ControllerStore, host: FakeHost) -> AsyncIterator[RouterRig]:
    rig = RouterRig(store, host, FakeHost("two", host.run_dir / "two", host.discoverd))
    await store.create_app(validation.validate_app(NewApp(name="router"), 0, is_system=True))
    async with rig.late.serve():
        async with rig.late.register():
            assert await rig.deploy("old") == "complete"
        yield rig


@pytest.mark.parametrize(("failed_start_count", "router"), [(0, "new"), (1000, "old")])
async def test_late_node_always_has_a_router(rig: RouterRig, failed_start_count: int, router: str) -> None:
    assert await rig.deploy("new") == "complete"
    rig.late.unavailable_start_count = failed_start_count
    async with rig.late.register():
        assert await rig.routers() == [["new"], [router]]
