"""git-receive started on demand by its activator, both as real processes."""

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

from discovery.kit import activator
from discovery.wire.acceptor import Acceptor
from hostd.jobs.health import probe
from hostd.types.health import HealthCheck
from tests.buildpack.conftest import BLOBSTORE_KEY, TIMEOUT_S, GitTestCluster, GitTestServer
from tests.buildpack.fakes import SLOW_BUILD_COMMAND, wait_for_build_output
from tests.buildpack.receive.support import STATIC_SITE_FILES
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

IDLE_TIMEOUT_S = 5.0


@dataclass
class ActivatorJob:
    process: asyncio.subprocess.Process
    server: GitTestServer

    def daemon_pids(self) -> list[int]:
        pid = self.process.pid
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    async def health_error(self) -> str:
        """Run hostd's health check and return its error, or an empty string."""
        return await probe("127.0.0.1", self.server.port, HealthCheck(kind="http", path="/ping"))

    async def wait_until_daemon_exits(self) -> None:
        await async_wait_until("git-receive has exited", lambda: not self.daemon_pids(), TIMEOUT_S)


@pytest.fixture
async def job(server: GitTestServer, cluster: GitTestCluster, tmp_path: Path) -> AsyncIterator[ActivatorJob]:
    """An activator that has passed its first health check."""
    port = free_port()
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
        "GIT_DATA": str(tmp_path / "activated"),
        "TMPDIR": str(tmp_path),
    }
    command = (sys.executable, "-m", "discovery.kit.activator", "buildpack.receive.daemon")
    process = await asyncio.create_subprocess_exec(*command, env=environment, start_new_session=True)
    try:
        activator_job = ActivatorJob(process, replace(server, port=port))

        async def is_healthy() -> bool:
            return not await activator_job.health_error()

        await async_wait_until("the health check passes", is_healthy, TIMEOUT_S)
        yield activator_job
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def test_daemon_exits_when_idle_and_keeps_running_after_push(job: ActivatorJob) -> None:
    await job.wait_until_daemon_exits()
    socket.create_connection(("127.0.0.1", job.server.port)).close()
    assert [await job.health_error() for _ in range(3)] == [""] * 3
    assert not job.daemon_pids()

    job.server.controller.add_app("example")
    git = job.server.git()
    await git.commit(STATIC_SITE_FILES)
    result = await git("push", job.server.url("example"), "master")
    assert result.status == 0, result.text
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(job.wait_until_daemon_exits(), IDLE_TIMEOUT_S + 2)


async def test_unauthenticated_client_keeps_daemon_running_only_while_connected(
    job: ActivatorJob, tmp_path: Path
) -> None:
    await job.wait_until_daemon_exits()
    orphan = tmp_path / "activated" / "deleted.git"
    orphan.mkdir()
    reader, writer = await asyncio.open_connection("127.0.0.1", job.server.port)
    assert await asyncio.wait_for(reader.readline(), TIMEOUT_S) == b"SSH-2.0-hostd\r\n"
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(job.wait_until_daemon_exits(), IDLE_TIMEOUT_S)
    writer.close()
    await job.wait_until_daemon_exits()
    assert orphan.exists(), "an unauthenticated client must not trigger a cleanup"


async def test_clients_that_connect_during_exit_are_served_by_next_daemon(job: ActivatorJob) -> None:
    (first_pid,) = job.daemon_pids()
    os.kill(first_pid, signal.SIGTERM)
    await async_wait_until("git-receive has exited", lambda: job.daemon_pids() != [first_pid], TIMEOUT_S)
    os.kill(job.process.pid, signal.SIGSTOP)
    connections = [await asyncio.open_connection("127.0.0.1", job.server.port) for _ in range(5)]
    os.kill(job.process.pid, signal.SIGCONT)
    for reader, writer in connections:
        writer.write(b"SSH-2.0-test\r\n")
        assert await asyncio.wait_for(reader.readline(), TIMEOUT_S) == b"SSH-2.0-hostd\r\n"
        writer.close()


async def test_hung_daemon_fails_health_check_and_dead_daemon_ends_job(job: ActivatorJob) -> None:
    (daemon_pid,) = job.daemon_pids()
    os.kill(daemon_pid, signal.SIGSTOP)
    assert "no response" in await job.health_error()
    os.kill(daemon_pid, signal.SIGKILL)
    assert await asyncio.wait_for(job.process.wait(), TIMEOUT_S) == 128 + signal.SIGKILL


def test_wait_for_client_times_out() -> None:
    with activator.listen("127.0.0.1", 0) as listener:
        assert activator.wait_for_client([listener], 0.05) == []


@pytest.mark.parametrize("send_signal", [os.kill, os.killpg], ids=["process", "process group"])
async def test_sigterm_during_build_stops_build(job: ActivatorJob, send_signal: Callable[[int, int], None]) -> None:
    controller = job.server.controller
    controller.add_app("example")
    controller.command = lambda new: SLOW_BUILD_COMMAND
    git = job.server.git()
    await git.commit(STATIC_SITE_FILES)
    push_process = await git.start("push", job.server.url("example"), "master")
    await wait_for_build_output(controller)
    send_signal(job.process.pid, signal.SIGTERM)
    assert await asyncio.wait_for(job.process.wait(), TIMEOUT_S) == 0
    assert controller.stopped_jobs == ["job-0"]
    await asyncio.wait_for(push_process.communicate(), TIMEOUT_S)


async def test_client_that_connects_as_daemon_goes_idle_stays_in_backlog() -> None:
    with activator.listen("127.0.0.1", 0) as listener:
        acceptor = Acceptor(listener, None, asyncio.Protocol, 1)
        accept_task = asyncio.ensure_future(acceptor.serve())
        await asyncio.sleep(0)
        with socket.create_connection(listener.getsockname()):
            await asyncio.sleep(0)  # the loop has seen the connection and would accept it after this step
            acceptor.stop_accepting()
            accept_task.cancel()
            await asyncio.wait([accept_task])
            listener.accept()[0].close()


def test_client_of_the_second_port_is_returned_unread_after_a_health_check() -> None:
    with (
        activator.listen("127.0.0.1", 0) as ssh,
        activator.listen("127.0.0.1", 0) as api,
        socket.create_connection(api.getsockname(), TIMEOUT_S) as check,
        socket.create_connection(api.getsockname(), TIMEOUT_S) as client,
    ):
        check.sendall(b"GET /ping HTTP/1.1\r\n\r\n")
        client.sendall(b"GET /ready")
        (accepted,) = activator.wait_for_client([ssh, api], TIMEOUT_S)
        with accepted:
            assert accepted.recv(100, socket.MSG_DONTWAIT) == b"GET /ready"
        assert (check.recv(100), check.recv(100)) == (activator.PING_RESPONSE, b"")
