"""One timer for many deadlines: a timer for each request, made and cancelled, costs as much as applying it.

`member`, `proposals` and `reads` have one each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from discovery.wire import clock

GRAIN_S = 0.01
"""The least time between two searches for requests that are late: there may be thousands to look at."""


class Alarm:
    """Calls `ring` at the earliest time that it was set to, and forgets the others: `ring` sets what is still due."""

    def __init__(self, ring: Callable[[], None]) -> None:
        self._ring = ring
        self._timer: asyncio.TimerHandle | None = None
        self._at_s = 0.0

    def set(self, at_s: float) -> None:
        """Ring no later than at this time of the monotonic clock."""
        if self._timer is not None:
            if self._at_s <= at_s:
                return
            self._timer.cancel()
        self._at_s = at_s
        self._timer = asyncio.get_running_loop().call_later(at_s - clock.monotonic_s(), self._go_off)

    def _go_off(self) -> None:
        self._timer = None
        self._ring()
