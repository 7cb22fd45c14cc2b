"""The only module that reads the clock, so that tests can control time."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_wall: Callable[[], float] = time.time  # noqa: TID251 — the only permitted use
_monotonic: Callable[[], float] = time.monotonic


def now_s() -> float:
    """Return the wall clock, in seconds since the epoch."""
    return _wall()


def monotonic_s() -> float:
    """Return a monotonic clock, in seconds."""
    return _monotonic()


def until_tick_s(interval_s: float) -> float:
    """Return the time until the next multiple of `interval_s`. Loops that sleep for this long wake up together."""
    return interval_s - monotonic_s() % interval_s


@contextmanager
def replaced(wall: Callable[[], float], monotonic: Callable[[], float]) -> Iterator[None]:
    """Make the whole process read these clocks during the block."""
    global _wall, _monotonic
    previous = _wall, _monotonic
    _wall, _monotonic = wall, monotonic
    try:
        yield
    finally:
        _wall, _monotonic = previous
