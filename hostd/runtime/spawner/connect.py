"""Connect to the spawner of a run directory, starting it if necessary."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from pathlib import Path

from hostd.errors import SpawnerUnavailable
from hostd.runtime.spawner import adoption, native

DAEMON_SCRIPT = Path(__file__).with_name("daemon.py")
SOCKET_NAME = "spawner.sock"
START_TIMEOUT_S = 15.0


async def connect_or_start(run_dir: Path) -> socket.socket:
    """Connect to the spawner. If none is running, kill the last one's pre-exec children and start a new one."""
    if connection := _connect(run_dir):
        return connection
    adoption.kill_pre_exec_processes(run_dir)
    try:
        await _start(run_dir)
    except SpawnerUnavailable:
        if connection := _connect(run_dir):  # Another process won the race to start one.
            return connection
        raise
    return connect_to(run_dir)


def connect_to(run_dir: Path) -> socket.socket:
    """Connect to a running spawner. Raises `SpawnerUnavailable` if there is none."""
    if connection := _connect(run_dir):
        return connection
    raise SpawnerUnavailable(f"no spawner is listening in {run_dir}")


def _connect(run_dir: Path) -> socket.socket | None:
    """Connect, or return None if there is no listener. A Unix socket connects immediately or not at all."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.connect(str(run_dir / SOCKET_NAME))
    except (FileNotFoundError, ConnectionRefusedError):
        connection.close()
        return None
    except OSError as error:
        connection.close()
        raise SpawnerUnavailable(f"{run_dir / SOCKET_NAME}: {error.strerror}") from error
    return connection


def daemon_command(run_dir: Path) -> list[str]:
    """Return the command that starts a spawner. Raises `Unavailable` if the zygote cannot be compiled."""
    zygote = str(native.executable("zygote"))
    return [sys.executable, "-SIE", str(DAEMON_SCRIPT), "--zygote", zygote, "--run-dir", str(run_dir)]


async def _start(run_dir: Path) -> None:
    """Start a spawner in its own session. The starting process exits once the socket is listening."""
    process = await asyncio.create_subprocess_exec(
        *daemon_command(run_dir),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
        cwd="/",
        env={"PATH": os.defpath},
    )
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            _, stderr = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        raise SpawnerUnavailable(f"the spawner did not start within {START_TIMEOUT_S:g} s") from None
    if process.returncode != 0:
        raise SpawnerUnavailable(f"the spawner did not start: {stderr.decode(errors='replace').strip()[-500:]}")
