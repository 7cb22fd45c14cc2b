"""Fixtures that run a discovery daemon, either in the test's event loop or as a subprocess."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from discovery.daemon import Daemon
from discovery.wire.errors import ServiceError
from discovery.wire.http import server
from discovery.wire.http.sync_client import SyncHttpClient
from tests.support.supervised import run_supervised
from tests.support.waiting import wait_until

TIMEOUT_S = 20.0


@asynccontextmanager
async def running_daemon(directory: Path, socket: Path | None = None) -> AsyncIterator[Daemon]:
    """Run a daemon in the current event loop, and serve its API on `socket` if one is given."""
    daemon = Daemon.create(directory, "test")
    try:
        async with asyncio.TaskGroup() as tasks:
            daemon_tasks = [tasks.create_task(daemon.member.run()), tasks.create_task(run_supervised(daemon.start))]
            async with asyncio.timeout(TIMEOUT_S):
                await daemon.member.wait_ready()
            try:
                if socket is None:
                    yield daemon
                else:
                    async with server.listen_unix(daemon.application(), socket):
                        yield daemon
            finally:
                for task in daemon_tasks:
                    task.cancel()
    finally:
        daemon.member.close()


@pytest.fixture
async def daemon(tmp_path: Path) -> AsyncIterator[Daemon]:
    """A daemon that serves its API at `tmp_path/d.sock`."""
    async with running_daemon(tmp_path / "state", tmp_path / "d.sock") as daemon:
        yield daemon


@pytest.fixture
def address(daemon: Daemon, tmp_path: Path) -> str:
    del daemon
    return f"unix://{tmp_path / 'd.sock'}"


@dataclass
class DaemonProcess:
    """A daemon subprocess that can be killed and restarted on the same state directory."""

    directory: Path
    flags: list[str] = field(default_factory=list)
    child: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"unix://{self.directory / 'd.sock'}"

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    def start(self, *, is_expected_up: bool = True) -> None:
        (self.directory / "d.sock").unlink(missing_ok=True)
        with (self.directory / "log").open("ab") as log:
            self.child = subprocess.Popen(
                [sys.executable, "-m", "discovery.daemon", "--state-dir", str(self.directory / "state"),
                 "--socket", str(self.directory / "d.sock"), *self.flags],
                stderr=log,
                cwd=Path(__file__).parents[2],
                env={**os.environ, "PYTHONWARNINGS": "error"},
            )  # fmt: skip
        if is_expected_up:
            self.wait_ready()

    def wait_ready(self) -> None:
        wait_until("the daemon responds or exits", self._is_up_or_exited, TIMEOUT_S)
        assert self.child is not None
        assert self.child.poll() is None, self.log

    def _is_up_or_exited(self) -> bool:
        assert self.child is not None
        try:
            SyncHttpClient(self.address, timeout_s=2.0).request("GET", "/ping")
        except ServiceError:
            return self.child.poll() is not None
        return True

    def kill(self) -> None:
        assert self.child is not None
        self.child.send_signal(signal.SIGKILL)
        self.child.wait()

    def stop(self) -> int:
        assert self.child is not None
        self.child.terminate()
        return self.child.wait(TIMEOUT_S)


@pytest.fixture
def process(tmp_path: Path) -> Iterator[DaemonProcess]:
    process = DaemonProcess(tmp_path)
    yield process
    if process.child is not None and process.child.poll() is None:
        process.kill()
