from __future__ import annotations

import pytest

from discovery.store.operations import Compact, PutRequest, RequestRefused, TxnRequest
from discovery.store.state import KeyValueState
from discovery.store.watches import WatchRegistry


def put_keys(state: KeyValueState, watches: WatchRegistry, *keys: bytes, size_bytes: int = 1) -> None:
    steps = tuple(PutRequest(key=key, value=bytes(size_bytes)) for key in keys)
    watches.on_applied(state.apply(TxnRequest(success=steps)).events)


def test_watch_receives_each_event_for_its_keys_once() -> None:
    state = KeyValueState()
    watches = WatchRegistry(state)
    with watches.open(b"a", b"", 2) as key_watch, watches.open(b"a", b"b", 2) as range_watch:
        put_keys(state, watches, b"a")
        put_keys(state, watches, b"a/1", b"z")
        assert [event.record.key for event in key_watch.next_batch()] == [b"a"]
        assert [event.record.key for event in range_watch.next_batch()] == [b"a", b"a/1"]
        assert key_watch.next_batch() == range_watch.next_batch() == []
    assert not watches._by_key
    assert not watches._ranges


def test_large_backlog_is_batched_without_splitting_revisions() -> None:
    state = KeyValueState()
    watches = WatchRegistry(state)
    with watches.open(b"a", b"b", 2) as watch:
        for _ in range(6):
            put_keys(state, watches, b"a1", b"a2", size_bytes=400_000)
        batches = []
        while batch := watch.next_batch():
            batches.append([event.record.mod_revision for event in batch])
    assert len(batches) > 1
    assert [revision for batch in batches for revision in batch] == sorted([2, 3, 4, 5, 6, 7] * 2)
    assert not set(batches[0]) & set(batches[1])


def test_compaction_fails_a_lagging_watch_but_not_an_idle_one() -> None:
    state = KeyValueState()
    watches = WatchRegistry(state)
    with watches.open(b"idle", b"", 2) as idle_watch, watches.open(b"a", b"", 2) as lagging_watch:
        for _ in range(5):
            put_keys(state, watches, b"a")
        state.apply(Compact(revision=5))
        put_keys(state, watches, b"idle")
        assert len(idle_watch.next_batch()) == 1
        with pytest.raises(RequestRefused, match="compacted"):
            lagging_watch.next_batch()


def test_watch_from_a_future_revision_skips_earlier_events_and_outlasts_its_neighbor() -> None:
    state = KeyValueState()
    watches = WatchRegistry(state)
    with watches.open(b"a", b"", 3) as watch:
        watches.remove(watches.add(b"a", b"", 2))
        for _ in range(2):
            put_keys(state, watches, b"a")
        assert [event.record.mod_revision for event in watch.next_batch()] == [3]
        state.apply(PutRequest(key=b"a"))
        watches.on_reset(3)
        assert [event.record.mod_revision for event in watch.next_batch()] == [4]
