"""Wake tasks that wait for a state change, without losing changes between a check and the wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Generic, ParamSpec

from discovery.kit.supervisor import Supervisor

HANDLER_TASK = "change handler"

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
    """The handlers of one kind of change. A handler should only queue a key or update an index.

    An exception reaches neither the caller nor the other handlers. The call becomes a supervised task, and is repeated
    until it succeeds or a later change with the same key replaces it. `key_of` returns that key, which problems show.
    By default, the key is the argument, if there is one.
    """

    def __init__(self, key_of: Callable[..., str] = str) -> None:
        self._key_of = key_of
        self._handlers: list[Callable[P, None]] = []

    def add(self, supervisor: Supervisor, handler: Callable[P, object]) -> Callable[P, None]:
        """Add a handler until the supervisor ends. Return a function that notifies only this handler."""
        retries: dict[str, Callable[[], object]] = {}

        async def retry(key: str) -> None:
            retries[key]()
            del retries[key]

        def deliver(*args: P.args, **kwargs: P.kwargs) -> None:
            key = self._key_of(*args, **kwargs)
            try:
                handler(*args, **kwargs)
            except Exception as error:  # noqa: BLE001 — the supervisor repeats and reports it
                if key not in retries:
                    supervisor.health.record_failure(HANDLER_TASK, key, error)
                    supervisor.start(HANDLER_TASK, partial(retry, key), key=key)
                retries[key] = partial(handler, *args, **kwargs)
            else:
                if key in retries:
                    retries[key] = lambda: None

        self._handlers.append(deliver)
        supervisor.on_cancel(lambda: self._handlers.remove(deliver))
        return deliver

    def notify(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call every handler."""
        for handler in self._handlers:
            handler(*args, **kwargs)
