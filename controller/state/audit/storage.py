"""Keep audit entries in the store, compressed and bounded in size.

The log consists of partitions with separate size limits, so that filling one cannot evict the entries of another. A
controller writes each *batch* of entries under a new key. Any controller later merges the batches into a *segment*, and
deletes the oldest segments. Segments are numbered, so a wrong clock cannot cause a deletion.
"""

from __future__ import annotations

import math
import secrets
import zlib
from collections.abc import Callable, Sequence

import msgspec

from controller.model.audit import AuditEntry, AuditPage, SegmentSummary, unpack_entries
from controller.tables import AUDIT_BATCHES, AUDIT_INDEX, AUDIT_SEGMENTS
from discovery import clock
from discovery.client import Store, compare_exists
from discovery.types import Delete, KeyValue, Put
from discovery.wire.fields import DECODE_ERRORS
from hostd.types.limits import MIB

PARTITION_MAX_BYTES = {"history": 4 * MIB, "unsuccessful": MIB // 2, "anonymous": MIB // 4, "excess": MIB // 2}
"""The compressed size of each partition's segments. Every node holds the store in memory."""
SEGMENT_BATCHES_MAX = 120
"""A transaction is limited to 128 operations."""
SEGMENT_INPUT_BYTES = 32 * 1024


def _pack(entries: Sequence[AuditEntry | msgspec.Raw]) -> bytes:
    return zlib.compress(msgspec.json.encode(entries))


def _unpack(item: KeyValue) -> list[AuditEntry] | None:
    """Return the entries of a batch or segment, or `None` if it is unreadable."""
    try:
        return unpack_entries(item.value)
    except DECODE_ERRORS:
        return None


def _gap(key: str, timestamp: float) -> AuditEntry:
    """Return the entry that shows cluster admins where entries are missing."""
    return AuditEntry(timestamp=timestamp, actor="", action="unreadable", details={"key": key}, outcome="failed")


async def _read_index(store: Store, prefix: str = "") -> list[SegmentSummary]:
    """Return the readable summaries. The segment of an unreadable one is neither read nor deleted."""
    return list((await AUDIT_INDEX.list(store, prefix)).readable.values())


async def write_batch(store: Store, partition: str, entries: Sequence[AuditEntry]) -> None:
    """Store entries durably. Repeating the call is harmless, because `read_page` omits duplicates."""
    await store.put(AUDIT_BATCHES.key(f"{partition}/{secrets.token_hex(8)}"), _pack(entries))


async def compact(store: Store, partition: str) -> None:
    """Merge a partition's batches into segments, and enforce its size limit. Controllers may do this concurrently."""
    batches: list[KeyValue] = []
    stored = await store.range(AUDIT_BATCHES.key(f"{partition}/"))
    for item in sorted(filter(_unpack, stored.items), key=lambda item: item.mod_revision):
        batches.append(item)
        if len(batches) == SEGMENT_BATCHES_MAX or sum(len(batch.value) for batch in batches) >= SEGMENT_INPUT_BYTES:
            await _write_segment(store, partition, batches)
            batches = []


async def _write_segment(store: Store, partition: str, batches: Sequence[KeyValue]) -> None:
    index = await _read_index(store, f"{partition}/")
    timestamps = [entry.timestamp for batch in batches for entry in _unpack(batch) or ()]
    # The entries are copied as they are, because a newer version may have added fields.
    documents = [zlib.decompress(batch.value) for batch in batches]
    value = _pack([raw for document in documents for raw in msgspec.json.decode(document, type=list[msgspec.Raw])])
    number = index[-1].number + 1 if index else 1
    name = f"{partition}/{number:010d}-{secrets.token_hex(4)}"
    summary = SegmentSummary(name, number, min(timestamps), max(timestamps), len(value))
    writes = [Put(AUDIT_SEGMENTS.key(name), value), Put(AUDIT_INDEX.key(name), AUDIT_INDEX.encode(summary))]
    keys = [batch.key for batch in batches]
    if (await store.txn([*map(compare_exists, keys)], [*writes, *map(Delete, keys)])).succeeded:
        while index and sum(segment.size_bytes for segment in (*index, summary)) > PARTITION_MAX_BYTES[partition]:
            oldest = index.pop(0)
            await store.txn([], [Delete(AUDIT_SEGMENTS.key(oldest.name)), Delete(AUDIT_INDEX.key(oldest.name))])


async def read_page(
    store: Store, matches: Callable[[AuditEntry], bool], limit: int, *, since: float = 0, before: float = math.inf
) -> AuditPage:
    """Return the newest `limit` matching entries with `since <= timestamp < before`.

    A page is longer if that is necessary to keep entries with equal timestamps together.
    """
    found: list[AuditEntry] = []
    has_more = False

    def merge(items: Sequence[KeyValue], gap_at: float) -> None:
        nonlocal found, since, has_more
        entries = (entry for item in items for entry in _unpack(item) or [_gap(item.key, gap_at)])
        new = [entry for entry in entries if since <= entry.timestamp < before and matches(entry)]
        unique = {(item.timestamp, item.actor, item.action, *item.details.items()): item for item in (*found, *new)}
        found = sorted(unique.values(), key=lambda entry: -entry.timestamp)
        if len(found) > limit:
            since, has_more = found[limit - 1].timestamp, True
            found = [entry for entry in found if entry.timestamp >= since]

    # Read the batches first. A concurrent compaction then causes duplicates instead of gaps.
    merge((await store.range(AUDIT_BATCHES.prefix)).items, clock.now_s())
    for segment in sorted(await _read_index(store), key=lambda segment: -segment.last_at):
        if segment.last_at >= since and segment.first_at < before:
            if item := await store.get(AUDIT_SEGMENTS.key(segment.name)):
                merge([item], segment.last_at)
    return AuditPage(entries=found, next_cursor=repr(since) if has_more else "")
