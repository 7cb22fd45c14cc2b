"""Watches inside the daemon: woken when one of their keys has changed.

A watch has no queue. It remembers the first revision that it has not seen and reads the retained changes from there, so
a slow consumer costs nothing, and gets `Refused` (compacted) once it is too late. `api` and `services` make watches;
`on_applied` of the member or the mirror feeds them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from discovery.store.operations import UNAVAILABLE, Event, Refused, is_inside
from discovery.store.state import State

GROUP_BYTES = 1024 * 1024
"""How much a watch returns at a time, so that one that lags does not make a huge answer."""


class Watch:
    """The changes of one key or range, from a revision on."""

    def __init__(
        self, state: State, key: bytes, range_end: bytes, from_revision: int, woken: asyncio.Event | None = None
    ) -> None:
        self.key = key
        self.range_end = range_end
        self._state = state
        self._unseen: int | None = from_revision if from_revision <= state.revision else None
        self._start = from_revision
        self.is_closed = False
        self._woken = woken or asyncio.Event()
        if self._unseen is not None:
            self._woken.set()

    def tell(self, revision: int) -> None:
        """Note a change of one of its keys at a revision."""
        if self._unseen is None:
            self._unseen = revision
            self._woken.set()

    def take(self) -> list[Event]:
        """Return the changes not seen yet, or the first of them if there are many; no revision is split.

        Raises:
            Refused: they are compacted.
        """
        if self._unseen is None:
            return []
        first, self._unseen = max(self._unseen, self._start), None
        taken: list[Event] = []
        size = 0
        for event in self._state.events_from(first):
            if size > GROUP_BYTES and event.record.mod_revision != taken[-1].record.mod_revision:
                self.tell(event.record.mod_revision)
                break
            if is_inside(event.record.key, self.key, self.range_end):
                taken.append(event)
                size += len(event.record.key) + len(event.record.value) + 100
        return taken

    def close(self) -> None:
        """End the watch; whoever waits for it gets `Refused`."""
        self.is_closed = True
        self._woken.set()

    async def changes(self) -> AsyncIterator[list[Event]]:
        """Yield groups of changes for ever; a revision is never split between two groups.

        Raises:
            Refused: the consumer was too slow, and the next changes are compacted; or the daemon is stopping.
        """
        while True:
            await self._woken.wait()
            if self.is_closed:
                raise Refused(UNAVAILABLE, "server stopped")
            self._woken.clear()
            if events := self.take():
                yield events


class Watches:
    """All watches of the daemon; those of single keys are looked up by key, ranges are tried one by one."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._by_key: dict[bytes, set[Watch]] = {}
        self._ranges: set[Watch] = set()

    @property
    def count(self) -> int:
        """Return how many watches there are."""
        return len(self._all())

    @contextmanager
    def open(self, key: bytes, range_end: bytes, from_revision: int) -> Iterator[Watch]:
        """Watch for as long as the block lasts; the first changes are those at `from_revision`."""
        watch = self.add(key, range_end, from_revision)
        try:
            yield watch
        finally:
            self.remove(watch)

    def add(self, key: bytes, range_end: bytes, from_revision: int, woken: asyncio.Event | None = None) -> Watch:
        """Begin to watch; several watches may share the event that is set when there may be changes."""
        watch = Watch(self._state, key, range_end, from_revision, woken)
        (self._ranges if range_end else self._by_key.setdefault(key, set())).add(watch)
        return watch

    def remove(self, watch: Watch) -> None:
        """End a watch that `add` has made."""
        if watch.range_end:
            self._ranges.discard(watch)
            return
        members = self._by_key.get(watch.key, set())
        members.discard(watch)
        if not members:
            self._by_key.pop(watch.key, None)

    def on_applied(self, events: list[Event]) -> None:
        """Wake the watches of these changes."""
        for event in events:
            key, revision = event.record.key, event.record.mod_revision
            for watch in self._by_key.get(key, ()):
                watch.tell(revision)
            for watch in self._ranges:
                if is_inside(key, watch.key, watch.range_end):
                    watch.tell(revision)

    def on_reset(self, revision: int) -> None:
        """Wake all watches after a revision: a snapshot has replaced the state, and changes were missed."""
        for watch in self._all():
            watch.tell(revision + 1)

    def close(self) -> None:
        """End all watches, so that the daemon can stop."""
        for watch in self._all():
            watch.close()

    def _all(self) -> list[Watch]:
        return [*self._ranges, *(watch for watches in self._by_key.values() for watch in watches)]
