"""A semaphore that serves SSH keys round-robin and limits each key's share of the slots.

A key's first request belongs to the current round, its second to the next, and so on. Rounds are served in order.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field


@dataclass(eq=False)
class _Waiter:
    """A queued request. `position` is 1 at the head of the queue, and 0 once it has a slot."""

    key: str
    round: int
    position: int = -1
    position_changed: asyncio.Event = field(default_factory=asyncio.Event)


class FairSemaphore:
    """A semaphore with `slot_count` slots, of which one key holds at most `per_key_max`."""

    def __init__(self, slot_count: int, per_key_max: int) -> None:
        self._slot_count = slot_count
        self._per_key_max = per_key_max
        self._slots_by_key: Counter[str] = Counter()
        self._queue: list[_Waiter] = []
        self._current_round = 0
        self._last_round_by_key: dict[str, int] = {}
        """The round of each key's latest request."""

    def request_count(self, key: str) -> int:
        """Return the number of slots that a key holds or waits for."""
        return self._slots_by_key[key] + sum(waiter.key == key for waiter in self._queue)

    @asynccontextmanager
    async def slot(self, key: str, notify: Callable[[int], Awaitable[None]]) -> AsyncIterator[None]:
        """Wait for a slot and hold it. `notify` is called with the queue position whenever that changes."""
        self._last_round_by_key[key] = max(self._current_round, self._last_round_by_key.get(key, -1) + 1)
        waiter = _Waiter(key, self._last_round_by_key[key])
        self._queue.append(waiter)
        self._assign_slots()
        try:
            while waiter.position:
                waiter.position_changed.clear()
                await notify(waiter.position)
                await waiter.position_changed.wait()
            yield
        finally:
            if waiter.position:
                self._queue.remove(waiter)
            else:
                self._slots_by_key[key] -= 1
            self._assign_slots()

    def _assign_slots(self) -> None:
        """Assign free slots in queue order, and update the positions of the remaining waiters."""
        position = 0
        for waiter in sorted(self._queue, key=lambda waiter: waiter.round):
            if self._slots_by_key.total() < self._slot_count and self._slots_by_key[waiter.key] < self._per_key_max:
                self._queue.remove(waiter)
                self._slots_by_key[waiter.key] += 1
                self._current_round = max(self._current_round, waiter.round)
                waiter.position = 0
                waiter.position_changed.set()
                continue
            position += 1
            if waiter.position != position:
                waiter.position = position
                waiter.position_changed.set()


class BuildQueue:
    """The build slots of git-receive, in three groups that never wait for each other.

    Review apps and forks run less trusted code, and have one group. The others are for first and for later builds.
    """

    def __init__(self, builds_max: int) -> None:
        self._copies, self._cold, self._cached = (FairSemaphore(builds_max, max(1, builds_max - 1)) for _ in range(3))

    def request_count(self, key: str) -> int:
        """Return the number of slots that a key holds or waits for."""
        return sum(group.request_count(key) for group in (self._copies, self._cold, self._cached))

    def slot(
        self, key: str, notify: Callable[[int], Awaitable[None]], *, is_cached: bool, is_copy: bool = False
    ) -> AbstractAsyncContextManager[None]:
        """Like `FairSemaphore.slot`."""
        return (self._copies if is_copy else self._cached if is_cached else self._cold).slot(key, notify)
