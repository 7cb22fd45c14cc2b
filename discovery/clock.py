"""The wall clock and the monotonic clock, which tests can replace.

Code that must measure real time, or that cannot import this package, calls `time.monotonic` itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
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


class AgeTracker:
    """Measure the age of objects on the local monotonic clock, because their timestamps come from other nodes."""

    def __init__(self) -> None:
        self._first_seen_s: dict[str, float] = {}

    def older_than(self, age_s: float, ids: Iterable[str]) -> set[str]:
        """Return the IDs that were passed to every call for at least `age_s`. Stop tracking IDs that are absent."""
        now_s = monotonic_s()
        self._first_seen_s = {id: self._first_seen_s.get(id, now_s) for id in ids}
        return {id for id, seen_s in self._first_seen_s.items() if now_s - seen_s >= age_s}
