"""A queue of keys to reconcile, after client-go's rate-limited work queue.

A key is queued at most once, and is never reconciled twice at the same time. A key that is added during its pass goes
to the back of the queue afterwards. A key that fails backs off alone. A busy or failing key cannot starve the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from discovery.kit.backoff import Backoff
from discovery.kit.health import TaskHealth

Reconciler = Callable[[str], Awaitable[float | None]]
"""Reconciles one key. Returns the seconds until the key is due again, or `None` to wait for the next `add`."""

FAILED_KEY_DELAY_S = 1.0
"""The delay of `add` for a failing key. The change may be the repair, or an effect of the failed pass itself."""


class WorkQueue:
    """Create one with `Supervisor.queue` or `Supervisor.loop`."""

    def __init__(
        self, name: str, reconcile: Reconciler, health: TaskHealth, *, concurrency: int, backoff: Backoff
    ) -> None:
        self._name = name
        self._reconcile = reconcile
        self._health = health
        self._backoff = backoff
        self._slots = asyncio.Semaphore(concurrency)
        self._ready: asyncio.Queue[str] = asyncio.Queue()
        self._due_keys: set[str] = set()
        self._running_keys: set[str] = set()
        self._failing_keys: set[str] = set()
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def add(self, key: str = "") -> None:
        """Reconcile a key soon. A pass always starts after this call."""
        if key in self._failing_keys:
            self.add_after(key, FAILED_KEY_DELAY_S)
        else:
            self._enqueue(key)

    def wake(self, *_: object) -> None:
        """Add the empty key, which is the only key of a loop. Arguments are ignored, so that this can be a handler."""
        self.add()

    def add_after(self, key: str, delay_s: float) -> None:
        """Reconcile a key after `delay_s` at the latest. An earlier pass replaces that one."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + delay_s
        if key not in self._due_keys and (key not in self._timers or due_s < self._timers[key].when()):
            self._cancel_timer(key)
            self._timers[key] = loop.call_at(due_s, self._enqueue, key)

    async def run(self) -> None:
        """Reconcile the keys until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    await self._slots.acquire()
                    key = await self._ready.get()
                    self._due_keys.remove(key)
                    self._running_keys.add(key)
                    group.create_task(self._process(key))
        finally:
            for timer in self._timers.values():
                timer.cancel()
            for key in self._failing_keys:
                self._health.clear(self._name, key)

    def _cancel_timer(self, key: str) -> None:
        if key in self._timers:
            self._timers.pop(key).cancel()

    def _enqueue(self, key: str) -> None:
        self._cancel_timer(key)
        if key not in self._due_keys and key not in self._running_keys:
            self._ready.put_nowait(key)
        self._due_keys.add(key)

    async def _process(self, key: str) -> None:
        async def reconcile() -> None:
            delay_s = await self._reconcile(key)
            if delay_s is not None:
                self.add_after(key, delay_s)

        failure_count = await self._health.attempt(self._name, key, reconcile)
        was_added = key in self._due_keys
        self._due_keys.discard(key)
        self._running_keys.remove(key)
        self._slots.release()
        if failure_count:
            self._failing_keys.add(key)
            self.add_after(key, self._backoff.delay_s(failure_count))
        else:
            self._failing_keys.discard(key)
        if was_added:
            self.add(key)
