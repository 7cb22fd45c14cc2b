"""Shared helpers for the tests in tests/controller/cli."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from controller.daemon import ControllerDaemon
from controller.model.resources import ResourceInfo
from controller.server.changes.kinds.compose import verification
from tests.controller import compose_cluster
from tests.controller.cli.conftest import CommandResult, FlynnRunner
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, FakeBuilds
from tests.controller.conftest import KEY, running_controller
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.virtual_time import real_time

AsyncFlynnRunner = Callable[..., Awaitable[CommandResult]]
host = compose_cluster.host
DATABASE = ResourceInfo(
    name="shop-db",
    provider="postgres",
    state="ready",
    appliance="server",
    is_dedicated=True,
    attachments={"shop": "DATABASE_URL"},
    memory_bytes=2**30,
    volume_bytes=2**31,
)


@pytest.fixture
async def real_controller(discovery: MemoryDiscovery, host: FakeHost) -> AsyncIterator[ControllerDaemon]:
    async with running_controller(discovery) as controller:
        yield controller


@pytest.fixture
async def flynn(
    real_controller: ControllerDaemon,
    unconfigured_flynn: FlynnRunner,
    short_min_uptime: None,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncFlynnRunner:
    """Run commands in a thread, or with `stdin` in a subprocess, while this event loop serves the controller."""
    monkeypatch.setenv("FLYNN_APP", "example")

    async def run_process(args: tuple[str, ...], stdin: bytes) -> CommandResult:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "controller.cli.main", *args, stdin=pipe, stdout=pipe, stderr=pipe
        )
        out, err = await process.communicate(stdin)
        return CommandResult(await process.wait(), out.decode(), err.decode())

    async def run(*args: str, code: int = 0, stdin: bytes | None = None) -> CommandResult:
        with real_time():
            async with asyncio.timeout(60):
                if stdin is None:
                    result = await asyncio.to_thread(unconfigured_flynn, *args)
                else:
                    result = await run_process(args, stdin)
        assert result.code == code, (args, result)
        return result

    await run("cluster", "add", "default", f"http://127.0.0.1:{real_controller.port}", KEY)
    return run


@pytest.fixture
async def client(
    real_controller: ControllerDaemon, discovery: MemoryDiscovery, host: ComposeHost, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[FullControllerClient]:
    monkeypatch.setattr(verification, "STABLE_S", 0)  # Commands run in real time.
    client = FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY)
    async with client, FakeBuilds(client, host).serve(discovery):
        yield client
