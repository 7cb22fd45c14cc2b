"""The rule by which both clients repeat a request that was refused because its app is busy.

The controller waits only briefly for an app's lock, because a waiting request occupies one of its caller's seats.
A refused request has changed nothing, so it is safe to repeat whatever its method.
"""

from __future__ import annotations

from collections.abc import Callable

from controller.model.errors import LOCK_HOLDER_DETAIL, DeploymentInProgress
from discovery import clock

LOCK_TIMEOUT_S = 3600.0
_RETRY_DELAY_S = 2.0


class LockWait:
    """The wait of one request. `report` receives a line for each new holder of the lock."""

    def __init__(self, timeout_s: float, report: Callable[[str], object] | None) -> None:
        self._deadline_s = clock.monotonic_s() + timeout_s
        self._report = report
        self._last_notice = ""

    def delay_s(self, refusal: DeploymentInProgress) -> float:
        """Return how long to sleep before the next attempt, or raise the refusal if there must be none."""
        if LOCK_HOLDER_DETAIL not in refusal.detail or clock.monotonic_s() >= self._deadline_s:
            raise refusal
        if self._report and refusal.waiting_notice != self._last_notice:
            self._last_notice = refusal.waiting_notice
            self._report(self._last_notice)
        return _RETRY_DELAY_S
