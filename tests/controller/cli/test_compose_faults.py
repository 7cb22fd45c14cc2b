"""`flynn compose up` completes although the process of the client or of the leader gets SIGKILL at any step."""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.model.endpoints.changes import LIST_CHANGES
from controller.model.errors import ChangeAbandoned
from controller.state.store import ControllerStore
from discovery.wire.errors import Unavailable
from tests.controller import compose_cluster
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.compose_cluster import ComposeHost, FakeBuilds, no_fault
from tests.controller.conftest import KEY
from tests.support.memory_store import MemoryDiscovery
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.slow, pytest.mark.real_time, pytest.mark.timeout(900)]
host = compose_cluster.host

COMPOSE_FILE = """
name: shop
x-app: &app {build: app, entrypoint: [serve], volumes: [data:/data]}
services:
  queue: {image: "queue:VERSION", entrypoint: [serve]}
  migrate: {<<: *app, depends_on: [queue]}
  api: {<<: *app, depends_on: {migrate: {condition: service_completed_successfully}}}
volumes: {data: {}}
"""
UNACCEPTED_STEPS = ["read 1", "read 2", "upload 1"]
"""The client has the project resolved and planned, and uploads its context. A number counts the steps of one name."""
CHANGE_STEPS = ["read 3", "pull 1", "build 1", "read 4", "start queue 1", "task 1", "start api 1"]
TIMEOUT_S = 120


class KillableCluster:
    """A controller and clients as processes. The store, the host and git-receive are in this one."""

    def __init__(
        self, discovery: MemoryDiscovery, store: ControllerStore, host: ComposeHost, flynn: FlynnRunner
    ) -> None:
        port = free_port()
        self.store, self.host, self.flynn = store, host, flynn
        self.url = f"http://127.0.0.1:{port}"
        self.client = ControllerClient(self.url, KEY)
        self.cleanup = AsyncExitStack()
        self._settings = {
            "CONTROLLER_KEY": KEY,
            "DISCOVERD": discovery.address,
            "PORT": str(port),
            "BIND_ADDRESS": "127.0.0.1",
        }

    async def start_leader(self) -> None:
        self.leader = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "controller.daemon", env={**os.environ, **self._settings}
        )
        self.cleanup.push_async_callback(kill, self.leader)

    async def start_client(self, version: int) -> Process:
        Path("app").mkdir(exist_ok=True)
        Path("app/Dockerfile").write_text(f"FROM base:{version}")
        Path("compose.yaml").write_text(COMPOSE_FILE.replace("VERSION", str(version)))
        args = (sys.executable, "-m", "controller.cli.main", "compose", "up", "-y")
        env = {**os.environ, "PATH": "/nonexistent"}  # It has no Compose.
        process = await asyncio.create_subprocess_exec(*args, env=env, stdout=PIPE, stderr=STDOUT)
        self.cleanup.push_async_callback(kill, process)
        return process

    async def wait_until_idle(self) -> None:
        async def is_idle() -> bool:
            with suppress(Unavailable):
                return all(change.outcome for change in await self.client.send(LIST_CHANGES()))
            return False

        await async_wait_until("no change is running", is_idle, TIMEOUT_S)

    async def running_code(self) -> dict[str, tuple[str, ...]]:
        """Return the artifacts of each process type that is up."""
        labels = [job.spec.labels for job in self.host.up_jobs() if job.spec.labels.get("type")]
        return {item["type"]: (await self.store.release(item["app"], item["release"])).artifact_ids for item in labels}

    async def assert_deployed(self, version: int) -> None:
        """Check that each version was migrated once, without the API, and that a repetition changes nothing."""
        await self.wait_until_idle()
        self.host.on_step, starts = no_fault, self.host.app_starts()
        assert (self.host.up_types(), self.host.tasks) == (["api", "queue"], [["queue"]] * version)
        result = await asyncio.to_thread(self.flynn, "compose", "up")
        assert (result.code, result.out.splitlines()[0]) == (0, "No changes to shop"), result
        assert self.host.app_starts() == starts
        assert {change.state for change in await self.client.send(LIST_CHANGES())} == {"succeeded"}
        assert [app.name for app in await self.store.apps()] == ["dashboard", "shop-api", "shop-queue"]
        assert not (await tables.CHANGE_INPUTS.list(self.store.raw)).names()


async def kill(process: Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


@pytest.fixture
async def cluster(
    discovery: MemoryDiscovery, store: ControllerStore, host: ComposeHost, unconfigured_flynn: FlynnRunner
) -> AsyncIterator[KillableCluster]:
    cluster = KillableCluster(discovery, store, host, unconfigured_flynn)
    async with cluster.client, FakeBuilds(cluster.client, host).serve(discovery), cluster.cleanup:
        await cluster.start_leader()
        await cluster.wait_until_idle()
        await asyncio.to_thread(unconfigured_flynn.ok, "cluster", "add", "default", cluster.url, KEY)
        yield cluster


async def kill_at(host: ComposeHost, step: str, victim: Process) -> None:
    """Kill a process while the controller waits for a step. Steps are counted from now."""
    names = []

    async def on_step(name: str) -> None:
        names.append(name)
        if f"{name} {names.count(name)}" == step:
            await kill(victim)

    host.on_step = on_step
    assert await asyncio.wait_for(victim.wait(), TIMEOUT_S) == -9, (step, names)


async def test_client_is_killed_at_each_step(cluster: KillableCluster) -> None:
    for step in UNACCEPTED_STEPS:
        await kill_at(cluster.host, step, await cluster.start_client(1))
        assert (await cluster.client.send(LIST_CHANGES()), len(await cluster.store.apps())) == ([], 1)
    for version, step in enumerate(CHANGE_STEPS, 1):
        await kill_at(cluster.host, step, await cluster.start_client(version))
        if step == "task 1":  # Repeat the command while the change is running.
            await asyncio.to_thread(cluster.flynn.ok, "compose", "up", "-y")
        await cluster.assert_deployed(version)


async def test_leader_is_killed_at_each_step(cluster: KillableCluster) -> None:
    async def replace_leader(step: str) -> None:
        await kill_at(cluster.host, step, cluster.leader)
        await cluster.start_leader()

    for step in UNACCEPTED_STEPS:
        client = await cluster.start_client(1)
        await replace_leader(step)
        output, _ = await client.communicate()
        await cluster.wait_until_idle()
        assert (client.returncode, len(await cluster.store.apps())) == (Unavailable.exit_code, 1), output
    for version, step in enumerate(CHANGE_STEPS, 1):
        client = await cluster.start_client(version)
        await replace_leader(step)
        output, _ = await client.communicate()
        assert (client.returncode, b"Project shop is deployed" in output) == (0, True), output.decode()
        await cluster.assert_deployed(version)

    # A change in which two leaders have died is undone.
    old_code = await cluster.running_code()
    client = await cluster.start_client(len(CHANGE_STEPS) + 1)
    for step in ("build 1", "task 1"):
        await replace_leader(step)
    output, _ = await client.communicate()
    assert (client.returncode, b"was given up" in output) == (ChangeAbandoned.exit_code, True), output.decode()
    assert await cluster.running_code() == old_code
