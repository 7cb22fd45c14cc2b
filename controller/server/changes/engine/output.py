"""Store the output of a change in batches. A build can print without end, so only the latest lines are kept."""

from __future__ import annotations

import asyncio
from collections import deque

import msgspec

from controller import tables
from controller.model.changes import ChangeEvent, ChangeLine
from controller.model.masking import shorten_output
from controller.server.changes.engine.records import event_name
from discovery.client import Store
from discovery.types import Delete, Put

LINE_CHARS_MAX = 8000
BATCH_MAX_BYTES = 96 * 1024
RETAINED_MAX_BYTES = 256 * 1024
WRITE_INTERVAL_S = 0.2
WRITE_BYTES_PER_S = 16 * 1024
_DELETES_MAX = 100
"""A transaction has at most 128 operations."""


class ChangeOutput:
    """The writer of one attempt. `sizes` describes the events of earlier attempts, as `event_sizes` does."""

    def __init__(self, store: Store, change_id: str, sizes: dict[int, int]) -> None:
        self._store = store
        self._change_id = change_id
        self._sizes = sizes
        self._lines: deque[ChangeLine] = deque()
        self._buffered_bytes = 0
        self._dropped_count = 0
        self._unconfirmed: ChangeEvent | None = None
        self._has_lines = asyncio.Event()

    def add(self, line: ChangeLine) -> None:
        line = msgspec.structs.replace(line, text=shorten_output(line.text, LINE_CHARS_MAX))
        self._lines.append(line)
        self._buffered_bytes += len(msgspec.json.encode(line))
        while self._buffered_bytes > BATCH_MAX_BYTES:
            self._buffered_bytes -= len(msgspec.json.encode(self._lines.popleft()))
            self._dropped_count += 1
        self._has_lines.set()

    async def write_forever(self) -> None:
        while True:
            delay_s = WRITE_INTERVAL_S + self._buffered_bytes / WRITE_BYTES_PER_S if self._lines else 0
            await self.flush()
            await asyncio.sleep(delay_s)
            await self._has_lines.wait()

    async def flush(self) -> None:
        """Write the buffered lines. An unconfirmed write is repeated unchanged, as a client may have seen it."""
        if self._unconfirmed:
            await self._write(self._unconfirmed)
        if not self._lines:
            return
        if self._dropped_count:
            self._lines.appendleft(ChangeLine(f"({self._dropped_count} lines omitted)", is_notice=True))
        self._unconfirmed = ChangeEvent(number=max(self._sizes, default=0) + 1, lines=tuple(self._lines))
        self._lines.clear()
        self._has_lines.clear()
        self._buffered_bytes = self._dropped_count = 0
        await self._write(self._unconfirmed)

    async def _write(self, event: ChangeEvent) -> None:
        put = Put(self._key(event.number), tables.CHANGE_EVENTS.encode(event))
        self._sizes[event.number] = len(put.key) + len(put.value)
        await self._store.txn([], [put])
        self._unconfirmed = None
        while numbers := self._oldest_in_excess():
            await self._store.txn([], [Delete(self._key(number)) for number in numbers])
            for number in numbers:
                del self._sizes[number]

    def _oldest_in_excess(self) -> list[int]:
        numbers, excess_bytes = [], sum(self._sizes.values()) - RETAINED_MAX_BYTES
        for number, size_bytes in self._sizes.items():
            if excess_bytes > 0:
                numbers.append(number)
                excess_bytes -= size_bytes
        return numbers[:_DELETES_MAX]

    def _key(self, number: int) -> str:
        return tables.CHANGE_EVENTS.key(event_name(self._change_id, number))
