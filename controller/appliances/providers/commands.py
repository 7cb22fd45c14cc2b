"""Run the programs of database engines. Secrets are passed in the environment or on stdin, never as arguments."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from controller.model.errors import EngineFailed
from discovery.wire.errors import ServiceError

COMMAND_TIMEOUT_S = 120.0
TRANSFER_TIMEOUT_S = 24 * 3600.0
"""The timeout of commands whose duration depends on the amount of data."""
STOP_TIMEOUT_S = 120.0
_ERROR_LENGTH_MAX = 600


def engine_env(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return a minimal environment for an engine's program, without the platform's Python libraries."""
    inherited = {name: os.environ[name] for name in ("PATH", "TERM") if name in os.environ}
    return {"LANG": "C.UTF-8", "HOME": "/tmp", **inherited, **(extra or {})}


@contextlib.asynccontextmanager
async def running_process(
    args: Sequence[str | Path],
    *,
    env: Mapping[str, str] | None = None,
    stop_signal: int = signal.SIGKILL,
    **options: Any,
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a program. On exit, end it with `stop_process` if it still runs.

    `options` are those of `asyncio.create_subprocess_exec`. Standard input defaults to /dev/null.
    """
    options.setdefault("stdin", asyncio.subprocess.DEVNULL)
    process = await asyncio.create_subprocess_exec(*args, env=engine_env(env), **options)
    try:
        yield process
    finally:
        if process.returncode is None:
            await stop_process(process, stop_signal)


async def stop_process(process: asyncio.subprocess.Process, stop_signal: int) -> int:
    """Send a signal, and SIGKILL after `STOP_TIMEOUT_S`. Return the exit status, which is negative for a signal."""
    with contextlib.suppress(ProcessLookupError, TimeoutError):
        process.send_signal(stop_signal)
        return await asyncio.wait_for(process.wait(), STOP_TIMEOUT_S)
    with contextlib.suppress(ProcessLookupError):
        process.kill()
    return await process.wait()


class ResumedProcess:
    """A server that this process started before it executed another program. Leaving the context stops it cleanly."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    async def __aenter__(self) -> Self:
        self._exit = asyncio.get_running_loop().run_in_executor(None, self._reap)
        return self

    async def __aexit__(self, *_: object) -> None:
        if not self._exit.done():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGTERM)
            await self.wait()

    async def wait(self) -> int:
        """Return the exit status, as `asyncio.subprocess.Process.wait` does."""
        return await asyncio.shield(self._exit)

    def _reap(self) -> int:
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])


async def run_program(
    args: Sequence[str | Path],
    *,
    env: Mapping[str, str] | None = None,
    input_text: str = "",
    stdin: int | None = None,
    stdout: int | None = None,
    timeout_s: float = COMMAND_TIMEOUT_S,
) -> str:
    """Run a program to completion and return its output. `stdin` and `stdout` redirect to file descriptors instead.

    Raises:
        EngineFailed: It timed out or exited with an error. The message ends with its error output.
    """
    pipe, name = asyncio.subprocess.PIPE, Path(args[0]).name
    streams = {"stdin": pipe if stdin is None else stdin, "stdout": pipe if stdout is None else stdout, "stderr": pipe}
    async with running_process(args, env=env, **streams) as process:
        try:
            async with asyncio.timeout(timeout_s):
                output, errors = await process.communicate((input_text or "\n").encode() if stdin is None else None)
        except TimeoutError:
            raise EngineFailed(f"{name} did not finish within {timeout_s:g} s") from None
    if process.returncode:
        raise EngineFailed(f"{name} failed: {summarize(errors) or f'exit status {process.returncode}'}")
    return (output or b"").decode(errors="replace")


def summarize(error_output: bytes) -> str:
    """Return the end of a program's error output as one line."""
    return " ".join(error_output.decode(errors="replace").split())[-_ERROR_LENGTH_MAX:]


def describe_error(error: ServiceError) -> str:
    """Return an error's message and hint as the one line that the controller stores."""
    return error.message + (f" ({error.hint})" if error.hint else "")
