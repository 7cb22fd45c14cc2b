"""Compute the restart delay of a process type that keeps crashing.

The schedule follows Flynn's and is counted per desired job. Restarts before the 5th are immediate, those before the
15th wait 10 s, and later ones wait 30 s. The count is reset after 5 minutes of uptime.
"""

from __future__ import annotations

from dataclasses import dataclass

STEADY_S = 300.0
_STEPS = ((5, 0.0), (15, 10.0))
_SLOWEST_S = 30.0


@dataclass(frozen=True)
class Ends:
    """The number of unrequested exits in a job group, and the monotonic time of the last one."""

    count: int = 0
    last_at: float = 0.0


def delay_s(restarts: int) -> float:
    """Return the delay before restart number `restarts`, counted from 1."""
    for below, delay in _STEPS:
        if restarts < below:
            return delay
    return _SLOWEST_S


def after_end(ends: Ends, *, up_s: float, at: float, is_lost: bool = False) -> Ends:
    """Return the history after one more exit. A job that was lost with its machine does not count as a crash."""
    count = ends.count if is_lost else 1 if up_s >= STEADY_S else ends.count + 1
    return Ends(count, max(at, ends.last_at))


def ready_at(ends: Ends, wanted: int) -> float:
    """Return the monotonic time at which the group may start jobs again."""
    return ends.last_at + delay_s(ends.count // max(1, wanted))
