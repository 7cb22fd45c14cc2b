"""Shares a number of places fairly: SSH keys take turns, and no key can hold all places.

A key's first request belongs to the current round, its second to the next, and so on; rounds are served in order.
Called by `push` for builds and by `receive` for git commands.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field


@dataclass(eq=False)
class _Waiter:
    """A request in the queue; `position` 1 is next, 0 has a place."""

    who: str
    round: int
    position: int = -1
    moved: asyncio.Event = field(default_factory=asyncio.Event)


class Places:
    """`count` places, of which one SSH key holds `each_max` at most."""

    def __init__(self, count: int, each_max: int) -> None:
        self._count = count
        self._each_max = each_max
        self._held: Counter[str] = Counter()
        self._queue: list[_Waiter] = []
        self._round = 0
        self._rounds: dict[str, int] = {}
        """The round of each key's latest wish."""

    def wishes(self, who: str) -> int:
        """Return how many places a key holds and waits for."""
        return self._held[who] + sum(waiter.who == who for waiter in self._queue)

    @asynccontextmanager
    async def held(self, who: str, say: Callable[[int], Awaitable[None]]) -> AsyncIterator[None]:
        """Wait for a place and hold it. While waiting, `say` is told the position in the queue whenever it changes."""
        self._rounds[who] = max(self._round, self._rounds.get(who, -1) + 1)
        waiter = _Waiter(who, self._rounds[who])
        self._queue.append(waiter)
        self._move()
        try:
            while waiter.position:
                waiter.moved.clear()
                await say(waiter.position)
                await waiter.moved.wait()
            yield
        finally:
            if waiter.position:
                self._queue.remove(waiter)
            else:
                self._held[who] -= 1
            self._move()

    def _move(self) -> None:
        """Give free places to whoever is next, and tell the others where they are now."""
        position = 0
        for waiter in sorted(self._queue, key=lambda waiter: waiter.round):
            if self._held.total() < self._count and self._held[waiter.who] < self._each_max:
                self._queue.remove(waiter)
                self._held[waiter.who] += 1
                self._round = max(self._round, waiter.round)
                waiter.position = 0
                waiter.moved.set()
                continue
            position += 1
            if waiter.position != position:
                waiter.position = position
                waiter.moved.set()
