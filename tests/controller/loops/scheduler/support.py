"""Shared helpers for the tests in tests/controller/loops/scheduler."""

from __future__ import annotations

import msgspec

from controller.loops.scheduler import gc, loop
from controller.model.apps import App, NewApp
from controller.model.builds import BUILD_COMMAND
from controller.model.deployments import NewDeployment
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.releases import ProcessType
from controller.state.store import ControllerStore
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import LeaderTerm
from tests.support.waiting import async_wait_until


async def app_with_volume(client: FullControllerClient, host: FakeHost, name: str = "example") -> App:
    """Create an app with a build cache and a running web job that mounts a volume."""
    app = await client.create_app(NewApp(name=name))
    process = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),))
    release = await new_release(client, app, processes={"web": process})
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await client.scale(app.id, Scale(processes={"web": 1}))
    cache = VolumeMount(name="build-cache", path="/cache", size_bytes=64 * MIB)
    build = await client.run_job(app.id, NewJob(args=BUILD_COMMAND, is_detached=True, volumes=(cache,)))
    await client.stop_job(app.id, build.id)
    await async_wait_until(
        "the web job is up", lambda: [job for job in host.up_jobs() if job.spec.labels["app"] == app.id]
    )
    return app


def start_scheduler(store: ControllerStore, term: LeaderTerm) -> loop.Scheduler:
    scheduler = loop.Scheduler(store, term.desired, term.hosts)
    scheduler.start(term.supervisor, term.informers)
    gc.GarbageCollector(store, term.desired, term.hosts, scheduler.ports).start(term.supervisor, term.informers)
    return scheduler


async def deploy_app(client: FullControllerClient, name: str, count: int, **process_fields: object) -> App:
    app = await client.create_app(NewApp(name=name))
    process = msgspec.structs.replace(ProcessType(args=("serve",)), **process_fields)
    release = await new_release(client, app, processes={"job": process})
    await client.create_deployment(name, NewDeployment(release_id=release.id))
    await client.scale(name, Scale(processes={"job": count}))
    return app
