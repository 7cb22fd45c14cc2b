"""Write audit entries, without letting a flood of requests evict the history or overload the store.

An entry for the partition `history` is written before its request is answered. Each actor has a daily quota of such
entries, and the remainder goes to `excess`. The entries of all other partitions are buffered, merged if they are
identical, and written every `FLUSH_INTERVAL_S`.

An actor can evict entries from `excess`. The history therefore also gets a *marker* for the first such entry of each
actor, action and app in `MARKER_PERIOD_S`. A marker has no details, so its size does not depend on the request.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from controller.model.audit import ANONYMOUS_ACTOR, AuditEntry
from controller.state.audit import storage
from discovery import clock
from discovery.client import Store
from discovery.kit.supervisor import Supervisor
from discovery.kit.workqueue import WorkQueue
from discovery.wire.errors import ServiceError

FLUSH_INTERVAL_S = 5.0
WRITE_TIMEOUT_S = 2.0
BUFFER_ENTRIES_MAX = {"history": 500, "unsuccessful": 200, "anonymous": 50, "excess": 500}
QUOTA_PERIOD_S = 86400.0
ACTOR_QUOTA_BYTES, ACTION_QUOTA_BYTES = 384 * 1024, 64 * 1024
"""The uncompressed size of an actor's entries per period, partition and controller: in total, and for one action."""
MARKER_PERIOD_S = 3600.0
APP_MARKERS_MAX = 100
"""The limit per actor and period. Further markers name only the team, because an actor may be able to create apps."""
READ_PERIOD_S = 300.0
"""Identical reads are recorded once in this period, because pages and commands repeat them."""
RECENT_READS_MAX = 1000
NAME_CHARS_MAX, DETAILS_CHARS_MAX = 128, 600
_TOKEN_SECRET = re.compile(r"(flynn_[0-9a-f]{16})_[0-9a-f]+")


def _printable(text: str, chars_max: int) -> str:
    text = _TOKEN_SECRET.sub(r"\1_(hidden)", text[: chars_max + 1])  # A user may give a token instead of its ID.
    return re.sub(r"[^ -~]", "?", text[:chars_max]) + ("..." if len(text) > chars_max else "")


def _sanitized(entry: AuditEntry) -> AuditEntry:
    """Limit the text that a client chose in length, and to printable ASCII."""
    details = {name: value for name, value in entry.details.items() if value}
    return replace(
        entry,
        actor=_printable(entry.actor, NAME_CHARS_MAX),
        credential=_printable(entry.credential, NAME_CHARS_MAX),
        error=_printable(entry.error, NAME_CHARS_MAX),
        app=_printable(entry.app, NAME_CHARS_MAX),
        details={name: _printable(value, DETAILS_CHARS_MAX // len(details)) for name, value in details.items()},
    )


def _identity(entry: AuditEntry) -> bytes:
    return msgspec.json.encode(replace(entry, timestamp=0, count=1))


def _payer(entry: AuditEntry) -> str:
    # An admin can create any number of actors that are named after an app, by creating or renaming apps.
    return f"webhook:{entry.team_id}" if entry.actor.startswith(("webhook:", "commit:")) else entry.actor


class _PeriodCounter:
    """Counts that are reset after each period."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._reset_s = 0.0
        self._counts: Counter[object] = Counter()

    def current(self) -> Counter[object]:
        if clock.monotonic_s() >= self._reset_s:
            self._counts, self._reset_s = Counter(), clock.monotonic_s() + self._period_s
        return self._counts


class AuditRecorder:
    """The audit log's writer in one controller."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._buffers: dict[str, dict[bytes, AuditEntry]] = {partition: {} for partition in BUFFER_ENTRIES_MAX}
        self._unconfirmed_batches: dict[str, list[AuditEntry]] = {}
        self._used_bytes, self._recent_reads = _PeriodCounter(QUOTA_PERIOD_S), _PeriodCounter(READ_PERIOD_S)
        self._markers = _PeriodCounter(MARKER_PERIOD_S)
        self._writer: WorkQueue | None = None
        self._compactor: WorkQueue | None = None
        self._write_lock = asyncio.Lock()

    def start(self, supervisor: Supervisor) -> None:
        """Write buffered entries and compact the log in the background. Call `flush` before the process ends."""
        self._writer = supervisor.loop("audit log", self._write)
        self._compactor = supervisor.queue("audit log compaction", lambda name: storage.compact(self._store, name))

    async def record(self, entry: AuditEntry, *, is_read: bool = False) -> None:
        """Add an entry, and wait until it is durable if it belongs to the history.

        If the store does not accept it in time, it is written later. The action is not refused, because operators
        must be able to repair a cluster whose disks are full.
        """
        if is_read:
            reads, key = self._recent_reads.current(), _identity(_sanitized(entry))
            if key in reads:
                return
            if len(reads) < RECENT_READS_MAX:
                reads[key] = 1
        if self.add(entry, is_read=is_read) == "history":
            await self.flush("history")

    def add(self, entry: AuditEntry, *, is_read: bool = False) -> str:
        """Buffer an entry, and return its partition, or `history` if it needed a marker."""
        entry = _sanitized(entry)
        partition = self._choose_partition(entry)
        self._buffer(partition, entry)
        if partition == "excess" and (marker := self._new_marker(entry, is_read=is_read)):
            self._buffer("history", marker)
            return "history"
        return partition

    def _new_marker(self, entry: AuditEntry, *, is_read: bool) -> AuditEntry | None:
        # Reads have their own limit, so that other actions cannot hide whose secrets were read.
        markers, payer = self._markers.current(), (_payer(entry), is_read)
        if markers[payer] >= APP_MARKERS_MAX or not entry.app_id:
            entry = replace(entry, app="", app_id="")
        key = (payer, entry.action, entry.team_id, entry.app_id)
        if key in markers:
            return None
        markers.update([key, payer])
        return replace(entry, details={"quota": "exceeded"})

    def _buffer(self, partition: str, entry: AuditEntry) -> None:
        buffer = self._buffers[partition]
        if _identity(entry) not in buffer and len(buffer) >= BUFFER_ENTRIES_MAX[partition]:
            entry = AuditEntry(timestamp=entry.timestamp, actor=entry.actor, action="omitted", outcome=entry.outcome)
        first = buffer.get(key := _identity(entry))
        buffer[key] = replace(first, count=first.count + 1) if first else entry
        if self._writer:
            self._writer.add_after("", FLUSH_INTERVAL_S)

    def _choose_partition(self, entry: AuditEntry) -> str:
        if entry.actor == ANONYMOUS_ACTOR:
            return "anonymous"
        partition = "unsuccessful" if entry.outcome in ("refused", "failed") else "history"
        payer = _payer(entry)
        quotas = {
            (partition, payer): ACTOR_QUOTA_BYTES,
            (partition, payer, entry.action): ACTION_QUOTA_BYTES,
        }
        used_bytes = self._used_bytes.current()
        if any(used_bytes[key] >= quota_bytes for key, quota_bytes in quotas.items()):
            # An anonymous client can fail to sign in as any user, which must not evict changes from `excess`.
            return "excess" if partition == "history" else "anonymous"
        for key in quotas:
            used_bytes[key] += len(_identity(entry))
        return partition

    async def flush(self, *partitions: str) -> None:
        """Try to write the buffered entries of the given partitions, or of all, within `WRITE_TIMEOUT_S`."""
        with suppress(ServiceError, TimeoutError):  # The background task retries, and reports a lasting failure.
            async with asyncio.timeout(WRITE_TIMEOUT_S):
                await self._write(*partitions)

    async def _write(self, *partitions: str) -> None:
        for partition in partitions or self._buffers:
            async with self._write_lock:
                await self._write_unconfirmed(partition)
                self._unconfirmed_batches[partition] = list(self._buffers[partition].values())
                self._buffers[partition].clear()
                await self._write_unconfirmed(partition)

    async def _write_unconfirmed(self, partition: str) -> None:
        if entries := self._unconfirmed_batches.get(partition):
            await storage.write_batch(self._store, partition, entries)
            del self._unconfirmed_batches[partition]
            if self._compactor:
                self._compactor.add_after(partition, FLUSH_INTERVAL_S)
