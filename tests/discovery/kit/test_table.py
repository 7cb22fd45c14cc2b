"""Tables and transactions."""

from __future__ import annotations

import asyncio
import json

import pytest
from msgspec.structs import replace

from discovery.client import Store, compare_exists
from discovery.errors import RecordUnreadable, TransactionFailed
from discovery.kit.table import Transaction, transact
from tests.discovery.kit.tables import SAMPLES, TOTAL, SamplePart, SampleRecord


async def test_concurrent_updates_all_take_effect(store: Store) -> None:
    await asyncio.gather(*(TOTAL.update(store, "", lambda total: (total or 0) + 1) for _ in range(25)))
    assert await TOTAL.get(store) == 25
    assert await TOTAL.update(store, "", lambda _: None) is None
    assert await store.get(TOTAL.key()) is None


async def test_update_keeps_unknown_fields_with_their_objects(store: Store) -> None:
    parts = [{"name": "a", "x": 3}, {"name": "b", "x": 4}]
    stored = {"count": 1, "x": 1, "main": {"x": 2}, "parts": parts, "by_name": {"k": {"x": 5}, "gone": {"x": 6}}}
    await store.put(SAMPLES.key("a"), json.dumps(stored).encode())
    new = SampleRecord(parts=(SamplePart("b", 9), SamplePart("c")), by_name={"k": SamplePart(size=1)})
    await SAMPLES.put(store, "a", new)
    assert json.loads((await store.range(SAMPLES.prefix)).items[0].value) == {
        "x": 1,
        "main": {"x": 2},
        "parts": [{"name": "b", "size": 9, "x": 4}, {"name": "c", "size": 0}],
        "by_name": {"k": {"name": "", "size": 1, "x": 5}},
    }
    revision = (await store.range("/")).revision
    await SAMPLES.update(store, "a", lambda record: record and replace(record))
    assert (await store.range("/")).revision == revision


@pytest.mark.parametrize("value", [b'{"count": "hunter2"}', b'{"state": "hunter2"}', b'{"count": 1', b"\xff", b""])
async def test_unreadable_record_is_neither_absent_nor_replaced(store: Store, value: bytes) -> None:
    await store.put(SAMPLES.key("bad"), value)
    await SAMPLES.put(store, "good", SampleRecord())
    with pytest.raises(RecordUnreadable, match="/kit/samples/bad") as raised:
        await SAMPLES.get(store, "bad")
    assert "hunter2" not in raised.value.message
    with pytest.raises(RecordUnreadable):
        await SAMPLES.put(store, "bad", SampleRecord())
    listing = await SAMPLES.list(store)
    assert (list(listing.readable), list(listing.unreadable)) == (["good"], ["bad"])
    with pytest.raises(RecordUnreadable):
        listing.complete()


async def test_derived_record_is_replaced_and_single_key_has_no_siblings(store: Store) -> None:
    await store.put(TOTAL.key(), b"{")
    await store.put(TOTAL.key() + "s", b"{")
    await TOTAL.put(store, "", 3)
    assert (await TOTAL.list(store)).complete() == {"": 3}


async def test_transaction_is_repeated_if_a_record_that_it_only_read_has_changed(store: Store) -> None:
    async def copy(transaction: Transaction) -> None:
        total = await transaction.get(TOTAL)
        await TOTAL.put(store, "", 7)
        await transaction.put(SAMPLES, "a", SampleRecord(count=total or 1))

    await transact(store, copy)
    assert await SAMPLES.get(store, "a") == SampleRecord(count=7)


async def test_transaction_that_always_conflicts_fails_without_writing(store: Store) -> None:
    async def write(transaction: Transaction) -> None:
        transaction.require(compare_exists("/missing"))
        await transaction.put(TOTAL, "", 1)

    with pytest.raises(TransactionFailed):
        await transact(store, write)
    assert await TOTAL.get(store) is None


async def test_conditions_are_checked_even_if_the_record_is_already_stored(store: Store) -> None:
    await TOTAL.put(store, "", 1)
    for key, is_met in (("/missing", False), (TOTAL.key(), True)):
        transaction = Transaction(store)
        transaction.require(compare_exists(key))
        assert not await transaction.put(TOTAL, "", 1)
        assert await transaction.commit() is is_met
