"""Compute the restart delay of a process type that keeps crashing.

The schedule follows Flynn's and is counted per desired job. Restarts before the 5th are immediate. The delay is 10 s
from the 5th restart and 30 s from the 15th. The count is reset after 5 minutes of uptime.
"""

from __future__ import annotations

from dataclasses import dataclass

RESET_AFTER_S = 300.0
EVICTION_CRASH_COUNT = 15
"""What an early eviction counts for. Each restart of such a job may stall its node again."""
_DELAY_STEPS = ((5, 0.0), (15, 10.0))
_MAX_DELAY_S = 30.0


@dataclass(frozen=True)
class CrashHistory:
    """The number of unrequested exits in a job group, and the monotonic time of the last one."""

    count: int = 0
    last_exit_s: float = 0.0


def restart_delay_s(restart_count: int) -> float:
    """Return the delay before restart number `restart_count`, counted from 1."""
    for limit, step_delay_s in _DELAY_STEPS:
        if restart_count < limit:
            return step_delay_s
    return _MAX_DELAY_S


def record_exit(history: CrashHistory, *, uptime_s: float, exit_time_s: float, end_reason: str = "") -> CrashHistory:
    """Return the history after one more exit. A job that was lost with its host does not count as a crash."""
    if end_reason == "lost":
        count = history.count
    elif uptime_s >= RESET_AFTER_S:
        count = 1
    else:
        count = history.count + (EVICTION_CRASH_COUNT if end_reason == "evicted" else 1)
    return CrashHistory(count, max(exit_time_s, history.last_exit_s))


def next_start_s(history: CrashHistory, desired_count: int) -> float:
    """Return the monotonic time at which the group may start jobs again."""
    return history.last_exit_s + restart_delay_s(history.count // max(1, desired_count))
