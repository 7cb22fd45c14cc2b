"""An app with a database and a volume on a fake host, and helpers that fork it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec.json import encode

from controller import tables
from controller.appliances import store_keys
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.deployments import WATCH_DEPLOYMENT
from controller.model.endpoints.forks import CREATE_FORK
from controller.model.endpoints.resources import ADD_RESOURCE, GET_RESOURCE
from controller.model.forks import NewFork
from controller.model.releases import Artifact, ProcessType, Release
from controller.model.resources import ImageStatus, MemberReport, NewResource
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.wire.errors import ServiceError
from hostd.types.volumes import VolumeMount
from router.tables import PORTS_REQUEST
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.loops.volume_backups.support import BUCKET
from tests.controller.server.changes.helpers import outcome_of
from tests.controller.state.resources.inventories import applied_status
from tests.support.waiting import async_wait_until

_SHARED_PREFIXES = (
    *("/controller/audit/", "/controller/auth/", "/controller/changes/", "/controller/monitor/"),
    *(tables.EVENTS.prefix, PORTS_REQUEST.prefix),
)
PROCESSES = {
    "web": ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),)),
    "worker": ProcessType(args=("serve",)),
}


class FakeAgents:
    """Reports every database server as running, and ends each copy job with `copy_status` unless that is `None`."""

    def __init__(self, store: ControllerStore, host: FakeHost) -> None:
        self._store, self._host = store, host
        self.copy_status: int | None = 0

    async def run(self) -> None:
        reported: dict[str, bytes] = {}
        while True:
            inventory = await InventoryStore(self._store.raw).read()
            for job in self._host.up_jobs():
                labels = job.spec.labels
                if "task" in labels and self.copy_status is not None:
                    status = "crashed" if self.copy_status else "done"
                    self._host.end(job.spec.id, status=status, exit_status=self.copy_status)
                elif "volume-copy" in job.spec.args:
                    self._host.end(job.spec.id, status="done", exit_status=0)
                elif (server := inventory.appliances.get(labels["app_name"])) and labels["type"]:
                    (resource,) = inventory.resources_in(server)
                    if reported.get(job.spec.id) != (databases := encode(applied_status(resource).databases)):
                        reported[job.spec.id] = databases
                        report = encode(MemberReport(job_id=job.spec.id, role="primary"))
                        await self._store.raw.put(store_keys.heartbeat_key(server.id, 1), report)
                        await self._store.raw.put(store_keys.appliance_prefix(server.id) + "databases", databases)
            await asyncio.sleep(0.5)


@pytest.fixture
async def agents(store: ControllerStore, host: FakeHost) -> AsyncIterator[FakeAgents]:
    await store.raw.put(tables.BUCKET.key(), encode({"access": encode(BUCKET).decode()}))
    await store.create_app(App(id="platform", name="controller", release_id="platform", meta={"system": "true"}))
    await store.create_artifact(Artifact(id="platform", kind="image", layers=LAYERS))
    await store.create_release(Release(id="platform", app_id="platform", number=0, artifact_ids=("platform",)))
    await InventoryStore(store.raw).set_image("valkey", ImageStatus(artifact_id="platform"))
    fake_agents = FakeAgents(store, host)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(fake_agents.run())
        yield fake_agents
        task.cancel()


@asynccontextmanager
async def connect(controller: ControllerDaemon, key: str = KEY) -> AsyncIterator[FullControllerClient]:
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", key) as client:
        yield client


async def deploy(
    client: FullControllerClient, app: App, processes: dict[str, ProcessType], env: dict[str, str] | None = None
) -> App:
    release = await new_release(client, app, processes=processes, env=env)
    new = NewDeployment(release_id=release.id, processes=dict.fromkeys(processes, 2))
    deployment = await client.create_deployment(app.id, new)
    assert [event.status async for event in client.stream(WATCH_DEPLOYMENT(deployment.id))][-1] == "complete"
    return await client.app(app.id)


async def add_database(client: FullControllerClient, app: App) -> str:
    name = (await client.send(ADD_RESOURCE(app.id, body=NewResource(provider="redis")))).name

    async def is_ready() -> bool:
        return (await client.send(GET_RESOURCE(name))).state == "ready"

    await async_wait_until("the database is ready", is_ready)
    return name


async def create_shop(client: FullControllerClient, *, has_database: bool = True, **new_app: Any) -> App:
    app = await client.create_app(NewApp(name="shop", **new_app))
    if has_database:
        await add_database(client, app)
    return await deploy(client, app, PROCESSES)


async def fork(client: FullControllerClient, name: str = "copy", original: str = "shop", **fields: Any) -> App:
    """Fork an app, and raise the change's error."""
    change = await client.send(CREATE_FORK(original, body=NewFork(name=name, **fields)))
    if error := (await outcome_of(client, change)).error:
        raise ServiceError.from_body(error)
    return await client.app(name)


def up_types(host: FakeHost, app_name: str) -> list[str]:
    return sorted(job.spec.labels["type"] for job in host.up_jobs() if job.spec.labels["app_name"] == app_name)


async def holdings(store: ControllerStore, host: FakeHost) -> set[str]:
    """Return the keys, volumes and jobs that exist, except for the cluster's history, which includes ended tasks."""
    keys = {item.key for item in (await store.raw.range("/")).items if not item.key.startswith(_SHARED_PREFIXES)}
    keys -= {
        tables.TASKS.key(name) for name, task in (await tables.TASKS.list(store.raw)).readable.items() if task.has_ended
    }
    return keys | host.volumes | {job.spec.id for job in host.up_jobs()}


async def wait_until_nothing_is_left(store: ControllerStore, host: FakeHost, before: set[str]) -> None:
    for _ in range(30):
        if await holdings(store, host) <= before:
            return
        await asyncio.sleep(10)
    pytest.fail(f"these remain: {sorted(await holdings(store, host) - before)}")
