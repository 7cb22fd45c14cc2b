"""Deferred handling of Ctrl-C: a benchmark stops between rounds, so that its cleanup is never interrupted."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


class BenchmarkInterrupted(Exception):
    """The benchmark received SIGINT or SIGTERM and must clean up and exit."""


class _InterruptState:
    is_interrupted = False
    is_forwarding = False


def is_interrupted() -> bool:
    return _InterruptState.is_interrupted


def raise_if_interrupted() -> None:
    """Raise `BenchmarkInterrupted` if a signal has arrived. Call this wherever it is safe to stop."""
    if _InterruptState.is_interrupted:
        raise BenchmarkInterrupted


def on_signal(*_: object) -> None:
    """Record the signal. Inside `forward_interrupts`, also send SIGINT to the process group."""
    _InterruptState.is_interrupted = True
    if _InterruptState.is_forwarding and os.getpgrp() == os.getpid():
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        os.killpg(0, signal.SIGINT)


@contextmanager
def forward_interrupts() -> Iterator[None]:
    """Forward Ctrl-C to the subprocesses of this block, and then wait up to 10 seconds for them to exit."""
    _InterruptState.is_forwarding = True
    try:
        yield
    finally:
        _InterruptState.is_forwarding = False
        deadline_s = time.monotonic() + 10
        while _InterruptState.is_interrupted and time.monotonic() < deadline_s and _other_group_members():
            time.sleep(0.05)


def _other_group_members() -> list[int]:
    """Return the pids of the other live processes in this process group."""
    pids = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            state, _, group = path.read_text().rpartition(")")[2].split()[:3]
            if int(group) == os.getpgrp() and state != "Z" and int(path.parent.name) != os.getpid():
                pids.append(int(path.parent.name))
    return pids
