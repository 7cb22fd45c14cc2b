"""Wake tasks that wait for a state change, without losing changes between a check and the wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Bell:
    """A version counter that tasks can wait on. Its owner calls `notify` after every change."""

    def __init__(self) -> None:
        self.count = 0
        self._event = asyncio.Event()

    def ring(self) -> None:
        self.count += 1
        self._event.set()
        self._event = asyncio.Event()

    async def wait(self, seen: int, timeout_s: float) -> bool:
        """Wait until the version differs from `version`. Return `False` on timeout."""
        return await self.until(lambda: self.count != seen, timeout_s)

    async def until(self, is_so: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until `predicate` is true, checking after every notification. Return `False` on timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    event = self._event
                    if is_so():
                        return True
                    await event.wait()
        except TimeoutError:
            return is_so()
