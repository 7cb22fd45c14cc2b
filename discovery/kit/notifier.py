"""Wake tasks that wait for a state change, without losing changes between a check and the wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class ChangeNotifier:
    """A version counter that tasks can wait on. Its owner calls `notify` after every change."""

    def __init__(self) -> None:
        self.version = 0
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Increment the version and wake all waiting tasks."""
        self.version += 1
        self._event.set()
        self._event = asyncio.Event()

    async def wait(self, version: int, timeout_s: float | None) -> bool:
        """Wait until the version differs from `version`. Return `False` on timeout."""
        return await self.wait_until(lambda: self.version != version, timeout_s)

    async def wait_until(self, predicate: Callable[[], bool], timeout_s: float | None) -> bool:
        """Wait until `predicate` is true, checking after every notification. Return `False` on timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    event = self._event
                    if predicate():
                        return True
                    await event.wait()
        except TimeoutError:
            return predicate()
