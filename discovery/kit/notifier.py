"""Wake tasks that wait for a state change, without losing changes between a check and the wait."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Generic, ParamSpec

log = logging.getLogger(__name__)

P = ParamSpec("P")


class ChangeNotifier:
    """A version counter that tasks can wait on. Its owner calls `notify` after every change."""

    def __init__(self) -> None:
        self.version = 0
        self.subscribers: Subscribers[[]] = Subscribers()
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Increment the version, wake all waiting tasks and call the subscribers."""
        self.version += 1
        self._event.set()
        self._event = asyncio.Event()
        self.subscribers.notify()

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


class Subscribers(Generic[P]):
    """The handlers of one kind of change. A handler should only queue a key or update an index."""

    def __init__(self) -> None:
        self._handlers: list[Callable[P, object]] = []

    def add(self, handler: Callable[P, object]) -> Callable[[], None]:
        """Add a handler, and return a function that removes it."""
        self._handlers.append(handler)
        return lambda: self._handlers.remove(handler)

    def notify(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call every handler. An exception is logged, and reaches neither the caller nor the other handlers."""
        for handler in self._handlers:
            try:
                handler(*args, **kwargs)
            except Exception:
                log.exception("a change handler failed")
