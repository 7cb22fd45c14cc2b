"""Shared helpers for the tests in tests/controller/loops/rollouts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from controller.model.apps import App, NewApp
from controller.model.deployments import Deployment, DeploymentEvent, NewDeployment
from controller.model.releases import ProcessType
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost

SERVER = ProcessType(args=("serve",))


def up_ids(host: FakeHost) -> set[str]:
    return {job.spec.id for job in host.up_jobs()}


async def deployed_app(client: FullControllerClient, name: str = "example", **types: tuple[ProcessType, int]) -> App:
    """Create an app with these process types and counts, and wait until its jobs are up."""
    app = await client.create_app(NewApp(name=name))
    release = await new_release(client, app, processes={type: process for type, (process, _) in types.items()})
    new = NewDeployment(release_id=release.id, processes={type: count for type, (_, count) in types.items()})
    await wait_finished(client, await client.create_deployment(app.id, new))
    return await client.app(app.id)


async def wait_finished(
    client: FullControllerClient, deployment: Deployment
) -> tuple[Deployment, list[DeploymentEvent]]:
    async with asyncio.timeout(30):
        events = [event async for event in client.deployment_events(deployment.id)]
    return await client.deployment(deployment.id), events


def min_jobs_up(host: FakeHost, from_index: int, initial_job_ids: Sequence[str]) -> int:
    """Replay the host's history and return the minimum number of jobs that were up at once."""
    up_job_ids = set(initial_job_ids)
    minimum = len(up_job_ids)
    for job_id, _, kind in host.history[from_index:]:
        if kind == "up":
            up_job_ids.add(job_id)
        elif kind in ("stopping", "ended"):
            up_job_ids.discard(job_id)
        minimum = min(minimum, len(up_job_ids))
    return minimum
