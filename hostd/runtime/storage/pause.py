"""Stop all writes to a volume for a limited time.

An image's file system is frozen, so its jobs keep running and can still read. A directory has no file system of its
own, so its jobs are frozen instead. Both kinds of freeze outlive the process that requested them. A watchdog process
therefore ends the pause when the time is up or hostd dies.

Source: fsfreeze(8), Documentation/admin-guide/cgroup-v2.rst.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Protocol

from netns import syscalls
from rootfs import commands

_WATCHDOG_SCRIPT = """trap '' HUP INT TERM; read -r -t "$0" || "$@"; read -r || "$@" """
"""Run a command after a timeout, and again at the end of the input, because a slow freeze can outlast the timeout."""
_WRITE_FILES_SCRIPT = 'while [ $# -gt 0 ]; do echo "$2" >"$1"; shift 2; done'
_PAUSE_MIN_S = 0.01
"""File times advance once per clock tick. A write after the pause must get a later time than one before it."""


class JobFreezer(Protocol):
    """The freezer of the cgroup step."""

    async def freeze(self, job_id: str) -> None: ...
    def thaw(self, job_id: str) -> None: ...
    def thaw_setting(self, job_id: str) -> tuple[str, str]: ...


class VolumePause(ABC):
    """The pauses for one snapshot, which together may last `max_s`. `ended_s` is infinite during a pause."""

    def __init__(self, max_s: float) -> None:
        self.max_s = max_s
        self.duration_s = 0.0
        self.ended_s = -math.inf

    @contextlib.contextmanager
    def hold(self) -> Iterator[None]:
        """Prevent writes in the block. Raises `TimeoutError` at its end if the watchdog may have allowed them."""
        started_s, remaining_s = time.monotonic(), self.max_s - self.duration_s
        thaw_command, fds = self._thaw_command()
        with subprocess.Popen(
            ["bash", "-c", _WATCHDOG_SCRIPT, f"{max(remaining_s, _PAUSE_MIN_S):f}", *thaw_command],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=fds,
            env=commands.ENVIRONMENT,
            start_new_session=True,
        ):
            self.ended_s = math.inf
            try:
                self._freeze()
                frozen_s = time.monotonic()
                yield
                time.sleep(max(0, frozen_s + _PAUSE_MIN_S - time.monotonic()))
                if time.monotonic() - started_s >= remaining_s:
                    raise TimeoutError
                self._thaw()  # After any error, the watchdog does this before the `with` ends.
            finally:
                self.ended_s = time.monotonic()
                self.duration_s += self.ended_s - started_s

    @abstractmethod
    def flush(self) -> None:
        """Write cached data now, so that the pause need not wait for it."""

    @abstractmethod
    def _freeze(self) -> None: ...

    @abstractmethod
    def _thaw(self) -> None: ...

    @abstractmethod
    def _thaw_command(self) -> tuple[list[str], list[int]]:
        """Return a command that ends the pause, and the file descriptors that it needs."""


class FileSystemPause(VolumePause):
    """Freezes the file system of an open directory. That also writes the dirty pages of memory-mapped files."""

    def __init__(self, root_fd: int, max_s: float) -> None:
        super().__init__(max_s)
        self._root_fd = root_fd

    def flush(self) -> None:
        with contextlib.suppress(OSError):  # The freeze writes the rest, and reports an error.
            syscalls.syncfs(f"/proc/self/fd/{self._root_fd}")

    def _freeze(self) -> None:
        syscalls.freeze(self._root_fd)

    def _thaw(self) -> None:
        syscalls.thaw(self._root_fd)  # This fails if anything else has thawed it, which invalidates the snapshot.

    def _thaw_command(self) -> tuple[list[str], list[int]]:
        return ["fsfreeze", "--unfreeze", f"/proc/self/fd/{self._root_fd}"], [self._root_fd]


class JobPause(VolumePause):
    """Freezes jobs. With any, it must not be used on the event loop's thread."""

    def __init__(self, freezer: JobFreezer | None, job_ids: Sequence[str], max_s: float) -> None:
        super().__init__(max_s)
        assert freezer is not None or not job_ids
        self._jobs = [(freezer, job_id) for job_id in job_ids if freezer]

    def flush(self) -> None:
        """Do nothing, because freezing a job writes no data."""

    def _freeze(self) -> None:
        for freezer, job_id in self._jobs:
            asyncio.run(freezer.freeze(job_id))

    def _thaw(self) -> None:
        for freezer, job_id in self._jobs:
            freezer.thaw(job_id)

    def _thaw_command(self) -> tuple[list[str], list[int]]:
        settings = [part for freezer, job_id in self._jobs for part in freezer.thaw_setting(job_id)]
        return ["sh", "-c", _WRITE_FILES_SCRIPT, "thaw", *settings], []
