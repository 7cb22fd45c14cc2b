"""The only module that reads the clock, so that tests can control time."""

from __future__ import annotations

import time as _time

now_s = _time.time  # noqa: TID251 — the only permitted use
"""Returns the wall clock, in seconds since the epoch."""

monotonic_s = _time.monotonic
"""Returns a monotonic clock, in seconds."""


def until_tick_s(interval_s: float) -> float:
    """Return the time until the next multiple of `interval_s`. Loops that sleep for this long wake up together."""
    return interval_s - monotonic_s() % interval_s
