"""What the deployer does when a rollout is interrupted."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.loops.rollouts.deployer import Deployer
from controller.loops.rollouts.rename import RenameRollout
from controller.loops.rollouts.restart import RestartRollout
from controller.loops.rollouts.rollout import Rollout
from controller.loops.scheduler.loop import Scheduler
from controller.model.errors import DeploymentInProgress
from controller.model.releases import Release
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.wire.errors import Unavailable
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import started, tracking
from tests.controller.state.support import APP, DEPLOYMENT, RELEASE


class InterruptedStore(ControllerStore):
    """A store whose next read of a release raises `error`."""

    error: Exception | None = None

    async def release(self, app_id: str, release: str) -> Release:
        error, self.error = self.error, None
        if error:
            raise error
        return await super().release(app_id, release)


@pytest.mark.parametrize(
    ("error", "status", "release_id"),
    [
        (Unavailable("no quorum"), "complete", "r2"),
        (ValueError("a bug"), "failed", "r1"),
        (DeploymentInProgress("the lock was lost"), "pending", "r1"),
    ],
)
async def test_outage_is_retried_a_bug_fails_and_a_lost_lock_abandons(
    raw_store: Store, host: FakeHost, error: Exception, status: str, release_id: str
) -> None:
    store = InterruptedStore(raw_store)
    deployments = DeploymentStore(store)
    await raw_store.put(tables.RELEASES.key(f"{APP.id}/r2"), encode(replace(RELEASE, id="r2")))
    await deployments.begin(await store.create_app(replace(APP, release_id="r1")), DEPLOYMENT, [])
    store.error = error
    async with (
        tracking(store, host) as state,
        started(Deployer(store, *state, Scheduler(store, *state)).start),
    ):
        await asyncio.sleep(25)
    assert ((await deployments.get(DEPLOYMENT.id)).status, (await store.app(APP.id)).release_id) == (status, release_id)


@pytest.mark.parametrize(
    ("rollout_class", "finished_at", "error"),
    [
        (Rollout, 1, ""),
        (RestartRollout, 1, ""),
        (RenameRollout, 1, ""),
        (Rollout, 0, "the new release no longer exists"),
    ],
)
async def test_finished_deployment_is_left_alone_and_one_without_a_release_fails(
    store: ControllerStore, host: FakeHost, rollout_class: type[Rollout], finished_at: float, error: str
) -> None:
    await DeploymentStore(store).begin(await store.create_app(APP), DEPLOYMENT, [])
    await store.raw.put(tables.DEPLOYMENTS.key(DEPLOYMENT.id), encode(replace(DEPLOYMENT, finished_at=finished_at)))
    async with tracking(store, host) as (desired, hosts):
        await rollout_class(store, hosts, Scheduler(store, desired, hosts), DEPLOYMENT).run()
    assert (await DeploymentStore(store).get(DEPLOYMENT.id)).error == error
