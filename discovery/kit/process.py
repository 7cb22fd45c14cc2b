"""Run a daemon's child process to its end, with a deadline."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import suppress
from subprocess import PIPE, CompletedProcess
from typing import Any


async def run_process(
    *command: str, timeout_s: float, stdin: bytes = b"", stdout: int | None = PIPE, **options: Any
) -> CompletedProcess[bytes]:
    """Run a command, and return its exit status and output. `options` are those of `subprocess.Popen`.

    The child gets its own session (setsid(2)), so that a timeout or cancellation can kill its process group. If the
    cancellation comes while asyncio is still connecting the pipes, only the child itself is killed.

    Raises:
        TimeoutError: The command did not finish within `timeout_s`.
        OSError: The command did not start.
    """
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE, stdout=stdout, start_new_session=True, **options
    )
    try:
        async with asyncio.timeout(timeout_s):
            output, error_output = await process.communicate(stdin)
    except BaseException:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()  # `wait` would not return while a pipe has unread output
        raise
    return CompletedProcess(command, await process.wait(), output, error_output)
