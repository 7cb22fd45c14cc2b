"""In-process watches on keys and key ranges.

A watch has no queue. It records the first revision that it has not delivered and reads the store's history from there.
A slow consumer therefore uses no extra memory, and gets `RequestRefused` once that revision is compacted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from discovery.store.operations import UNAVAILABLE, KeyEvent, RequestRefused, is_in_range
from discovery.store.state import KeyValueState

BATCH_BYTES = 1024 * 1024
"""Approximate size limit of one batch of events, so that a lagging watch does not produce a huge response."""


class Watch:
    """A stream of the events for one key or range, starting at a revision."""

    def __init__(
        self,
        state: KeyValueState,
        key: bytes,
        range_end: bytes,
        from_revision: int,
        wakeup: asyncio.Event | None = None,
    ) -> None:
        self.key = key
        self.range_end = range_end
        self._state = state
        self._pending_revision: int | None = from_revision if from_revision <= state.revision else None
        self._start_revision = from_revision
        self.is_closed = False
        self._wakeup = wakeup or asyncio.Event()
        if self._pending_revision is not None:
            self._wakeup.set()

    def notify(self, revision: int) -> None:
        """Record that a watched key changed at `revision`."""
        if self._pending_revision is None:
            self._pending_revision = revision
            self._wakeup.set()

    def next_batch(self) -> list[KeyEvent]:
        """Return the next batch of undelivered events. A revision is never split across batches.

        Raises:
            RequestRefused: the events have been compacted.
        """
        if self._pending_revision is None:
            return []
        first_revision, self._pending_revision = max(self._pending_revision, self._start_revision), None
        batch: list[KeyEvent] = []
        size_bytes = 0
        for event in self._state.events_from(first_revision):
            if size_bytes > BATCH_BYTES and event.record.mod_revision != batch[-1].record.mod_revision:
                self.notify(event.record.mod_revision)
                break
            if is_in_range(event.record.key, self.key, self.range_end):
                batch.append(event)
                size_bytes += len(event.record.key) + len(event.record.value) + 100
        return batch

    def close(self) -> None:
        """Close the watch. `changes` then raises `RequestRefused`."""
        self.is_closed = True
        self._wakeup.set()

    async def changes(self) -> AsyncIterator[list[KeyEvent]]:
        """Yield batches of events indefinitely. A revision is never split across batches.

        Raises:
            RequestRefused: the next events have been compacted, or the watch was closed.
        """
        while True:
            await self._wakeup.wait()
            if self.is_closed:
                raise RequestRefused(UNAVAILABLE, "server stopped")
            self._wakeup.clear()
            if events := self.next_batch():
                yield events


class WatchRegistry:
    """The daemon's watches. Single-key watches are indexed by key, and range watches are scanned linearly."""

    def __init__(self, state: KeyValueState) -> None:
        self._state = state
        self._by_key: dict[bytes, dict[Watch, None]] = {}
        self._ranges: dict[Watch, None] = {}  # ordered, so that a simulation is reproducible

    @property
    def count(self) -> int:
        """Return the number of watches."""
        return len(self._all_watches())

    @contextmanager
    def open(self, key: bytes, range_end: bytes, from_revision: int) -> Iterator[Watch]:
        """Watch a key or range from `from_revision` (inclusive) for the duration of the block."""
        watch = self.add(key, range_end, from_revision)
        try:
            yield watch
        finally:
            self.remove(watch)

    def add(self, key: bytes, range_end: bytes, from_revision: int, wakeup: asyncio.Event | None = None) -> Watch:
        """Create a watch. `wakeup` is set when it may have events, and can be shared between watches."""
        watch = Watch(self._state, key, range_end, from_revision, wakeup)
        watches = self._ranges if range_end else self._by_key.setdefault(key, {})
        watches[watch] = None
        return watch

    def remove(self, watch: Watch) -> None:
        """Remove a watch created by `add`."""
        if watch.range_end:
            self._ranges.pop(watch, None)
            return
        watches = self._by_key.get(watch.key, {})
        watches.pop(watch, None)
        if not watches:
            self._by_key.pop(watch.key, None)

    def on_applied(self, events: list[KeyEvent]) -> None:
        """Wake the watches that match these events."""
        for event in events:
            key, revision = event.record.key, event.record.mod_revision
            for watch in self._by_key.get(key, ()):
                watch.notify(revision)
            for watch in self._ranges:
                if is_in_range(key, watch.key, watch.range_end):
                    watch.notify(revision)

    def on_reset(self, revision: int) -> None:
        """Wake all watches after a snapshot has replaced the state. `revision` is the last one before the snapshot."""
        for watch in self._all_watches():
            watch.notify(revision + 1)

    def close(self) -> None:
        """Close all watches, so that the daemon can stop."""
        for watch in self._all_watches():
            watch.close()

    def _all_watches(self) -> list[Watch]:
        return [*self._ranges, *(watch for watches in self._by_key.values() for watch in watches)]
