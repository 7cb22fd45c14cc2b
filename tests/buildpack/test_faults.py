"""git-receive and the blob store as separate processes, with crashes and full disks."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from controller.model.builds import BUILD_COMMAND
from tests.buildpack.conftest import BLOBSTORE_KEY, TIMEOUT_S, GitTestCluster, GitTestServer
from tests.buildpack.fakes import PROJECT_ROOT, SLOW_BUILD_COMMAND, wait_for_build_output
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until


class DaemonProcesses:
    """Starts daemons against one fake controller, and stops them when the test ends."""

    def __init__(self, scratch_dir: Path, cluster: GitTestCluster) -> None:
        self.scratch_dir = scratch_dir
        self._cluster = cluster
        self._stack = AsyncExitStack()
        self.server = GitTestServer(
            free_port(),
            cluster.controller,
            scratch_dir / "repos",
            scratch_dir / "blobs",
            scratch_dir,
            blobstore_port=free_port(),
        )

    async def start(self, name: str, *, disk_kib: int = 0, **extra_env: str) -> asyncio.subprocess.Process:
        """Start `receive` or `blobstore`. With `disk_kib`, its data is on a tmpfs in a private mount namespace."""
        server = self.server
        port, data_dir = {
            "receive": (server.port, server.data_dir),
            "blobstore": (server.blobstore_port, server.blobs_dir),
        }[name]
        data_dir.mkdir(exist_ok=True)
        command = [
            sys.executable,
            "-m",
            {"receive": "buildpack.receive.daemon", "blobstore": "controller.blobstore.daemon"}[name],
        ]
        if disk_kib:
            mount = f'mount -t tmpfs -o size={disk_kib}k t "$0" && exec "$@"'
            command = ["unshare", "-m", "sh", "-c", mount, str(data_dir), *command]
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(PROJECT_ROOT),
            "TMPDIR": str(self.scratch_dir),  # a killed daemon leaves its temporary files
            "PORT": str(port),
            "SSH_PRIVATE_KEYS": self._cluster.host_key,
            "CONTROLLER_URL": f"http://127.0.0.1:{self._cluster.controller_port}",
            "STORE_URL": self._cluster.store_url,
            "CONTROLLER_KEY": "key",
            "BLOBSTORE_URL": f"http://127.0.0.1:{server.blobstore_port}",
            "BLOBSTORE_KEY": BLOBSTORE_KEY,
            "BLOBSTORE_DATA": str(server.blobs_dir),
            "BLOBSTORE_RESERVE_MIB": "0",
            "GIT_DATA": str(server.data_dir),
            "GIT_RESERVE_MIB": "0",
            "BUILD_ARTIFACT": "build",
            "STACK_ARTIFACT": "stack",
            **extra_env,
        }
        process = await asyncio.create_subprocess_exec(*command, env=environment, cwd="/", start_new_session=True)
        self._stack.push_async_callback(_stop, process)

        async def is_listening() -> bool:
            assert process.returncode is None, f"{name} exited with status {process.returncode}"
            return await _accepts_connections(port)

        await async_wait_until(f"{name} is listening", is_listening, TIMEOUT_S)
        return process

    async def close(self) -> None:
        await self._stack.aclose()


async def _accepts_connections(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    return True


async def _stop(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.terminate()
    async with asyncio.timeout(TIMEOUT_S):
        await process.wait()


@pytest.fixture
async def daemons(tmp_path: Path, cluster: GitTestCluster) -> AsyncIterator[DaemonProcesses]:
    daemons = DaemonProcesses(tmp_path, cluster)
    yield daemons
    for id in cluster.controller.jobs:
        cluster.controller.kill(id)
    await daemons.close()


def _random_text(size_bytes: int) -> str:
    return random.Random(1).randbytes(size_bytes // 2).hex()


async def test_git_receive_recovers_after_kill_during_build(daemons: DaemonProcesses) -> None:
    server = daemons.server
    server.controller.add_app("example")
    server.controller.command = lambda new: SLOW_BUILD_COMMAND
    await daemons.start("blobstore")
    receive = await daemons.start("receive")
    git = server.git()
    await git.commit({"index.html": "x"})
    process = await git.start("push", server.url("example"), "master")
    await wait_for_build_output(server.controller)
    os.killpg(receive.pid, signal.SIGKILL)
    stdout, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    assert process.returncode != 0, stdout.decode()
    assert server.controller.jobs["job-0"].job.args == BUILD_COMMAND

    server.controller.command = lambda new: [sys.executable, *new.args[1:]]
    await daemons.start("receive")
    # The daemon binds its port before it cleans up, but accepts no connection until afterwards.
    await async_wait_until(
        "the quarantine is removed", lambda: not list(server.data_dir.glob("*.git/objects/*incoming*"))
    )
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text
    assert server.controller.stopped_jobs == ["job-0"]


async def test_daemons_exit_promptly_on_sigterm(daemons: DaemonProcesses) -> None:
    server = daemons.server
    server.controller.add_app("example")
    server.controller.command = lambda new: SLOW_BUILD_COMMAND
    store = await daemons.start("blobstore")
    receive = await daemons.start("receive")
    git = server.git()
    await git.commit({"index.html": "x"})
    process = await git.start("push", server.url("example"), "master")
    await wait_for_build_output(server.controller)
    receive.terminate()
    assert await asyncio.wait_for(receive.wait(), 10) == 0
    await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    assert server.controller.stopped_jobs == ["job-0"]
    store.terminate()
    assert await asyncio.wait_for(store.wait(), 10) == 0


@pytest.mark.needs_root
async def test_full_blob_store_is_reported_and_next_push_succeeds(daemons: DaemonProcesses) -> None:
    server = daemons.server
    server.controller.add_app("example")
    await daemons.start("blobstore", disk_kib=2048)
    await daemons.start("receive")
    git = server.git()
    await git.commit({"index.html": "x", "noise": _random_text(6_000_000)})
    result = await git("push", server.url("example"), "master")
    assert result.status != 0
    assert "the blob store's disk is full" in result.text
    assert "free space on the host, then push again" in result.text
    assert (await git("rm", "-q", "noise")).status == 0
    assert (await git("commit", "-q", "--amend", "-m", "remove noise")).status == 0  # bundles also use the blob store
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text


@pytest.mark.needs_root
async def test_full_git_server_disk_is_reported(daemons: DaemonProcesses) -> None:
    server = daemons.server
    server.controller.add_app("example")
    await daemons.start("blobstore")
    receive = await daemons.start("receive", disk_kib=2048)
    git = server.git()
    await git.commit({"index.html": "x", "noise": _random_text(8_000_000)})
    result = await git("push", server.url("example"), "master")
    assert result.status != 0
    assert "No space left on device" in result.text
    assert server.controller.jobs == {}
    receive.terminate()
    await receive.wait()
    await daemons.start("receive", disk_kib=2048, GIT_RESERVE_MIB="256")
    result = await git("push", server.url("example"), "master")
    assert result.status != 0
    assert "remote error: the disk of the git server is full (" in result.text
