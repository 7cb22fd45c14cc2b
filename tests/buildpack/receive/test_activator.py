"""git-receive as the platform runs it: below its standby, as real processes."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from buildpack.receive import activator
from discovery.wire.acceptor import Acceptor
from hostd.jobs.health import probe
from hostd.types import HealthCheck
from tests.buildpack.conftest import BLOBSTORE_KEY, DEADLINE_S, Cluster, Server
from tests.buildpack.receive.test_daemon import SITE, until
from tests.buildpack.test_faults import SLOW

IDLE_S = 5.0


@dataclass
class Standby:
    process: asyncio.subprocess.Process
    server: Server

    def daemons(self) -> list[int]:
        pid = self.process.pid
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    async def problem(self) -> str:
        """Return what hostd's health check finds wrong."""
        return await probe("127.0.0.1", self.server.port, HealthCheck(kind="http", path="/ping"))

    async def until_asleep(self) -> None:
        await until(lambda: not self.daemons(), "git-receive has ended")


@pytest.fixture
async def job(server: Server, cluster: Cluster, tmp_path: Path) -> AsyncIterator[Standby]:
    """One that has passed its first health check."""
    with activator.listen("127.0.0.1", 0) as free:
        port = free.getsockname()[1]
    environment = {
        **os.environ,
        "PORT": str(port),
        "SSH_PRIVATE_KEYS": cluster.host_key,
        "CONTROLLER_URL": f"http://127.0.0.1:{cluster.controller_port}",
        "CONTROLLER_KEY": "key",
        "BLOBSTORE_URL": f"http://127.0.0.1:{server.blobstore_port}",
        "BLOBSTORE_KEY": BLOBSTORE_KEY,
        "STORE_URL": cluster.store_url,
        "BUILD_ARTIFACT": "build",
        "STACK_ARTIFACT": "stack",
        "GIT_DATA": str(tmp_path / "standby"),
        "TMPDIR": str(tmp_path),
    }
    words = (sys.executable, "-m", "buildpack.receive.activator")
    process = await asyncio.create_subprocess_exec(*words, env=environment, start_new_session=True)
    try:
        started = Standby(process, replace(server, port=port))
        async with asyncio.timeout(DEADLINE_S):
            while await started.problem():
                await asyncio.sleep(0.05)
        yield started
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def test_it_ends_when_idle_and_is_back_for_a_push_and_then_stays(job: Standby) -> None:
    await job.until_asleep()
    socket.create_connection(("127.0.0.1", job.server.port)).close()
    assert [await job.problem() for _ in range(3)] == [""] * 3
    assert not job.daemons()

    job.server.controller.add_app("example")
    git = job.server.git()
    await git.commit(SITE)
    pushed = await git("push", job.server.url("example"), "master")
    assert pushed.status == 0, pushed.text
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(job.until_asleep(), IDLE_S + 2)


async def test_a_stranger_is_greeted_and_keeps_it_only_while_he_is_there(job: Standby, tmp_path: Path) -> None:
    await job.until_asleep()
    of_deleted_app = tmp_path / "standby" / "gone.git"
    of_deleted_app.mkdir()
    reader, writer = await asyncio.open_connection("127.0.0.1", job.server.port)
    assert await asyncio.wait_for(reader.readline(), DEADLINE_S) == b"SSH-2.0-hostd\r\n"
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(job.until_asleep(), IDLE_S)
    writer.close()
    await job.until_asleep()
    assert of_deleted_app.exists(), "a stranger cannot have it tidy"


async def test_who_connects_while_it_ends_is_served_by_the_next(job: Standby) -> None:
    (first,) = job.daemons()
    os.kill(first, signal.SIGTERM)
    await until(lambda: job.daemons() != [first], "git-receive has ended")
    os.kill(job.process.pid, signal.SIGSTOP)
    crowd = [await asyncio.open_connection("127.0.0.1", job.server.port) for _ in range(5)]
    os.kill(job.process.pid, signal.SIGCONT)
    for reader, writer in crowd:
        writer.write(b"SSH-2.0-test\r\n")
        assert await asyncio.wait_for(reader.readline(), DEADLINE_S) == b"SSH-2.0-hostd\r\n"
        writer.close()


async def test_one_that_hangs_fails_the_health_check_and_one_that_dies_ends_the_job(job: Standby) -> None:
    (daemon,) = job.daemons()
    os.kill(daemon, signal.SIGSTOP)
    assert "no answer" in await job.problem()
    os.kill(daemon, signal.SIGKILL)
    assert await asyncio.wait_for(job.process.wait(), DEADLINE_S) == 128 + signal.SIGKILL


def test_with_no_client_the_wait_ends_in_time_for_tidying() -> None:
    with activator.listen("127.0.0.1", 0) as listening:
        assert activator.wait_for_client(listening, 0.05) == []


@pytest.mark.parametrize("send", [os.kill, os.killpg], ids=["as tini does", "as our init does"])
async def test_a_stop_in_the_middle_of_a_build_stops_the_build(job: Standby, send: Callable[[int, int], None]) -> None:
    controller = job.server.controller
    controller.add_app("example")
    controller.command = lambda new: SLOW
    git = job.server.git()
    await git.commit(SITE)
    pushing = await git.start("push", job.server.url("example"), "master")
    await until(lambda: controller.jobs and controller.jobs["job-0"].lines, "the build runs")
    send(job.process.pid, signal.SIGTERM)
    assert await asyncio.wait_for(job.process.wait(), DEADLINE_S) == 0
    assert controller.stopped == ["job-0"]
    await asyncio.wait_for(pushing.communicate(), DEADLINE_S)


async def test_who_comes_in_the_very_turn_in_which_it_goes_idle_stays_in_the_backlog() -> None:
    with activator.listen("127.0.0.1", 0) as listening:
        door = Acceptor(listening, None, asyncio.Protocol, 1)
        accepting = asyncio.ensure_future(door.serve())
        await asyncio.sleep(0)
        with socket.create_connection(listening.getsockname()):
            await asyncio.sleep(0)  # the loop has seen the client, and would accept him after this task's turn
            door.stop_accepting()
            accepting.cancel()
            await asyncio.wait([accepting])
            listening.accept()[0].close()
