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

from controller.model.audit import AuditEntry, AuditPage, SegmentSummary
from controller.state.keyspace import AUDIT_PREFIX
from discovery.client import Store, compare_exists
from discovery.types import Delete, KeyValue, Put
from hostd.types import MIB

PARTITION_MAX_BYTES = {"history": 4 * MIB, "unsuccessful": MIB // 2, "anonymous": MIB // 4, "excess": MIB // 2}
"""The compressed size of each partition's segments. Every node holds the store in memory."""
SEGMENT_BATCHES_MAX = 120
"""A transaction is limited to 128 operations."""
SEGMENT_INPUT_BYTES = 32 * 1024
_BATCHES, _SEGMENTS, _INDEX = (f"{AUDIT_PREFIX}{name}/" for name in ("batches", "segments", "index"))


def _pack(entries: Sequence[AuditEntry]) -> bytes:
    return zlib.compress(msgspec.json.encode(entries))


def _unpack(item: KeyValue) -> list[AuditEntry]:
    return msgspec.json.decode(zlib.decompress(item.value), type=list[AuditEntry])


async def _read_index(store: Store, prefix: str = "") -> list[SegmentSummary]:
    return [msgspec.json.decode(item.value, type=SegmentSummary) for item in (await store.range(_INDEX + prefix)).items]


async def write_batch(store: Store, partition: str, entries: Sequence[AuditEntry]) -> None:
    """Store entries durably. Repeating the call is harmless, because `read_page` omits duplicates."""
    await store.put(f"{_BATCHES}{partition}/{secrets.token_hex(8)}", _pack(entries))


async def compact(store: Store, partition: str) -> None:
    """Merge a partition's batches into segments, and enforce its size limit. Controllers may do this concurrently."""
    batches: list[KeyValue] = []
    for item in sorted((await store.range(f"{_BATCHES}{partition}/")).items, key=lambda item: item.mod_revision):
        batches.append(item)
        if len(batches) == SEGMENT_BATCHES_MAX or sum(len(batch.value) for batch in batches) >= SEGMENT_INPUT_BYTES:
            await _write_segment(store, partition, batches)
            batches = []


async def _write_segment(store: Store, partition: str, batches: Sequence[KeyValue]) -> None:
    index = await _read_index(store, f"{partition}/")
    entries = [entry for batch in batches for entry in _unpack(batch)]
    value, timestamps = _pack(entries), [entry.timestamp for entry in entries]
    number = index[-1].number + 1 if index else 1
    name = f"{partition}/{number:010d}-{secrets.token_hex(4)}"
    summary = SegmentSummary(name, number, min(timestamps), max(timestamps), len(value))
    writes = [Put(_SEGMENTS + name, value), Put(_INDEX + name, msgspec.json.encode(summary))]
    keys = [batch.key for batch in batches]
    if (await store.txn([*map(compare_exists, keys)], [*writes, *map(Delete, keys)])).succeeded:
        while index and sum(segment.size_bytes for segment in (*index, summary)) > PARTITION_MAX_BYTES[partition]:
            oldest = index.pop(0)
            await store.txn([], [Delete(_SEGMENTS + oldest.name), Delete(_INDEX + oldest.name)])


async def read_page(
    store: Store, matches: Callable[[AuditEntry], bool], limit: int, *, since: float = 0, before: float = math.inf
) -> AuditPage:
    """Return the newest `limit` matching entries with `since <= timestamp < before`.

    A page is longer if that is necessary to keep entries with equal timestamps together.
    """
    found: list[AuditEntry] = []
    has_more = False

    def merge(items: Sequence[KeyValue]) -> None:
        nonlocal found, since, has_more
        new = [entry for item in items for entry in _unpack(item) if since <= entry.timestamp < before]
        unique = {(entry.timestamp, entry.actor, entry.action): entry for entry in (*found, *filter(matches, new))}
        found = sorted(unique.values(), key=lambda entry: -entry.timestamp)
        if len(found) > limit:
            since, has_more = found[limit - 1].timestamp, True
            found = [entry for entry in found if entry.timestamp >= since]

    # Read the batches first. A concurrent compaction then causes duplicates instead of gaps.
    merge((await store.range(_BATCHES)).items)
    for segment in sorted(await _read_index(store), key=lambda segment: -segment.last_at):
        if segment.last_at >= since and segment.first_at < before:
            if item := await store.get(_SEGMENTS + segment.name):
                merge([item])
    return AuditPage(entries=found, next_cursor=repr(since) if has_more else "")
