"""A daemon's child survives the signals to the daemon's process group, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from discovery.kit.process import run_process
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until

DAEMON = """
import asyncio, signal
from discovery.kit.process import run_process

signal.signal(signal.SIGTERM, lambda *_: print("stopping"))
print(asyncio.run(run_process("bash", "-c", "kill -- -$PPID; echo finished", timeout_s=60)).stdout)
"""


async def test_result_has_the_status_and_both_outputs() -> None:
    data = bytes(1 << 20)  # more than a pipe holds
    process = await run_process(
        "sh", "-c", "cat; echo no >&2; kill $$", timeout_s=60, stdin=data, stderr=subprocess.PIPE
    )
    assert (process.returncode, process.stdout, process.stderr) == (-signal.SIGTERM, data, b"no\n")


async def test_child_without_input_reads_the_end_of_file() -> None:
    assert (await run_process("cat", timeout_s=60)).stdout == b""


def test_child_survives_sigterm_to_the_process_group_of_the_daemon() -> None:
    output = subprocess.check_output([sys.executable, "-c", DAEMON], start_new_session=True, text=True, timeout=60)
    assert output.splitlines() == ["stopping", r"b'finished\n'"]


async def test_timeout_ends_a_child_that_keeps_writing() -> None:
    with real_time(), pytest.raises(TimeoutError):
        await run_process("yes", timeout_s=0.05)


async def test_cancellation_also_kills_the_children_of_the_child(tmp_path: Path) -> None:
    # Each of these processes holds the lock. `cat` waits until asyncio has finished starting the child.
    command = ("flock", "lock", "sh", "-c", "cat; touch started; sleep 600")
    task = asyncio.ensure_future(run_process(*command, timeout_s=600, stdout=None, cwd=tmp_path))
    with real_time():
        await async_wait_until("the child has started", (tmp_path / "started").exists)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (await run_process("flock", "lock", "true", timeout_s=60, cwd=tmp_path)).returncode == 0
