"""SIGKILL the `flynn` process or the controller process at each step of `flynn apply` and `flynn env set`."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from pathlib import Path

import pytest

from controller import tables
from controller.model.endpoints.changes import LIST_CHANGES
from controller.model.endpoints.meta import PING
from discovery.client import Store
from discovery.wire.errors import Unavailable
from hostd.tables import CONTROLLER_LEADER
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.changes.helpers import SECRET, SETTINGS, assert_settings_applied, error_code_of
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

_DEPLOY_STEPS = [
    (tables.CHANGES.prefix, ""),
    (tables.RELEASES.prefix, ""),
    (tables.DEPLOYMENT_LOCKS.prefix, ""),
    (tables.DEPLOYMENTS.prefix, '"complete"'),
]
_APPLY_STEPS = ("set the links", "add the route", "update the route", "scale to", "add the schedule", "set the access")
STEPS = {
    "env": _DEPLOY_STEPS,
    "apply": _DEPLOY_STEPS + [(tables.CHANGE_JOURNALS.prefix, f'"active":"APP: {step}') for step in _APPLY_STEPS],
}
"""Each step is recognized by a write under a prefix that contains a text."""


class RealProcesses:
    """A controller that is restarted on the same port, and its clients."""

    def __init__(self, discovery: MemoryDiscovery, home: Path) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{port}"
        self.client = FullControllerClient(self.url, KEY)
        self.started: list[Process] = []
        self._env = {"PATH": os.environ["PATH"], "HOME": str(home), "PORT": str(port), "BIND_ADDRESS": "127.0.0.1"}
        self._env |= {"CONTROLLER_KEY": KEY, "DISCOVERD": discovery.address, "CLUSTER_DOMAIN": DOMAIN}

    async def start(self, *args: str, stdout: int | None) -> Process:
        command = (sys.executable, "-m", *args)
        self.started.append(await asyncio.create_subprocess_exec(*command, env=self._env, stdout=stdout, stderr=STDOUT))
        return self.started[-1]

    async def flynn(self, *args: str) -> Process:
        return await self.start("controller.cli.main", *args, stdout=PIPE)

    async def start_leader(self) -> None:
        async def responds() -> bool:
            with suppress(Unavailable):
                return bool(await self.client.send(PING()))
            return False

        self.leader = await self.start("controller.daemon", stdout=None)
        await async_wait_until("the controller responds", responds, timeout_s=60)


async def kill(process: Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.communicate()


async def output_of(process: Process, statuses: tuple[int, ...] = (0,)) -> str:
    output, _ = await asyncio.wait_for(process.communicate(), 90)
    assert process.returncode in statuses, output
    assert SECRET not in output.decode()
    return output.decode()


@pytest.fixture
async def processes(discovery: MemoryDiscovery, host: FakeHost, tmp_path: Path) -> AsyncIterator[RealProcesses]:
    processes = RealProcesses(discovery, tmp_path)
    try:
        async with processes.client:
            await processes.start_leader()
            await output_of(await processes.flynn("cluster", "add", "default", processes.url, KEY))
            yield processes
    finally:
        for process in processes.started:
            await kill(process)


@pytest.mark.parametrize("victim", ["client", "leader"])
@pytest.mark.parametrize("command", STEPS)
async def test_change_completes_and_can_be_repeated(
    processes: RealProcesses, host: FakeHost, raw_store: Store, tmp_path: Path, command: str, victim: str
) -> None:
    client, file = processes.client, tmp_path / "flynn.yaml"
    file.write_text(json.dumps(SETTINGS))
    args = ("apply", str(file), "-y") if command == "apply" else ("env", "set", f"TOKEN={SECRET}")
    for index, (prefix, text) in enumerate(STEPS[command]):
        name = (await running_app(client, host, 1, f"app{index}")).name
        revision = (await raw_store.range(prefix)).revision
        flynn = await processes.flynn("-a", name, *args)
        async with asyncio.timeout(60), aclosing(raw_store.watch(prefix, from_revision=revision + 1)) as writes:
            async for write in writes:
                if write.value and text.replace("APP", name).encode() in write.value:
                    break
        await kill(flynn if victim == "client" else processes.leader)
        if victim == "leader":
            await CONTROLLER_LEADER.delete(raw_store)  # Its lease would take ten seconds to expire.
            await processes.start_leader()
            # A client that got no response to its request waits only five seconds for a controller.
            await output_of(flynn, (0,) if index else (0, Unavailable.exit_code))
        (change,) = await client.send(LIST_CHANGES(query={"app": name}))
        assert await error_code_of(client, change) is None
        if command == "apply":
            await assert_settings_applied(client, host, name)
        repeated = await output_of(await processes.flynn("-a", name, *args))
        assert repeated == (f"No changes to {name}\n" if command == "apply" else "nothing to change\n")
        assert (await client.current_release(name)).env == {"TOKEN": SECRET}
        assert len(await client.deployments(name)) == 2
