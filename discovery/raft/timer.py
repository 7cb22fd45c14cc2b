"""A single timer for many deadlines.

Creating and cancelling an asyncio timer for each request would cost as much as applying the request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from discovery import clock

MIN_SCAN_INTERVAL_S = 0.01
"""Minimum interval between scans for expired requests, of which thousands may be pending."""


class DeadlineTimer:
    """Calls `callback` at the earliest deadline. Later deadlines are dropped, so the callback must set them again."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self._timer: asyncio.TimerHandle | None = None
        self._deadline_s = 0.0

    def set(self, deadline_s: float) -> None:
        """Fire no later than the monotonic time `deadline_s`."""
        if self._timer is not None:
            if self._deadline_s <= deadline_s:
                return
            self._timer.cancel()
        self._deadline_s = deadline_s
        self._timer = asyncio.get_running_loop().call_later(deadline_s - clock.monotonic_s(), self._fire)

    def _fire(self) -> None:
        self._timer = None
        self._callback()
