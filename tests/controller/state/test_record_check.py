"""The record check reports unreadable records and counts each app's bytes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from controller import tables
from controller.state.record_check import REPORTED_KEYS_MAX, RecordCheck
from discovery.client import PAGE_KEYS_MAX, Store
from discovery.kit.supervisor import supervise
from discovery.wire.http.client import HttpClient
from hostd.tables import CLUSTER_VERSION, PROBLEMS
from hostd.types.conditions import Condition
from router.tables import ROUTES
from router.types import Route


@asynccontextmanager
async def checking(store: Store) -> AsyncIterator[RecordCheck]:
    async with supervise() as supervisor:
        check = RecordCheck(store)
        check.start(supervisor, "test")
        await asyncio.sleep(1)
        yield check


async def reported(store: Store) -> list[Condition]:
    await asyncio.sleep(1)
    return await PROBLEMS.get(store, "records/test") or []


async def test_unreadable_record_is_reported_with_its_app_until_it_is_repaired(raw_store: Store) -> None:
    key = tables.RESOURCE_ENV.key("a1")
    await tables.APP_NAMES.put(raw_store, "shop", "a1")
    await raw_store.put("/controller/of_a_newer_version", b"{")
    async with checking(raw_store):
        await raw_store.put(key, b'{"PASSWORD":"hunter2')
        (condition,) = await reported(raw_store)
        assert (condition.kind, condition.subject, condition.app) == ("record", key, "shop")
        assert key in condition.message
        assert "hunter2" not in repr(condition)
        await raw_store.put(PROBLEMS.key("records/test"), b"[")
        assert await reported(raw_store) == [condition]
        await raw_store.put(key, b"{}")
        assert not await reported(raw_store)


async def test_keys_of_a_hostile_job_neither_stop_nor_fill_the_report(raw_store: Store) -> None:
    async with HttpClient(raw_store.address) as http:
        for number in range(PAGE_KEYS_MAX + 10):
            key = tables.DATABASE_REPORTS.key(f"db/database_reports/{number}\x1b[2J").encode() + b"\xff" * 500
            await http.request("POST", "/v3/kv/put", body={"key": key, "value": b"\xff"})
    await raw_store.put(ROUTES.key("tcp/3000"), b"{")
    async with checking(raw_store):
        *named, summary = await reported(raw_store)
    assert len(named) == REPORTED_KEYS_MAX
    assert named[0].subject == ROUTES.key("tcp/3000")
    assert all(condition.message.isprintable() and len(condition.message) < 1000 for condition in named)
    assert summary.message.startswith(f"{PAGE_KEYS_MAX + 11} records")


async def test_stored_bytes_follow_writes_and_deletions(raw_store: Store) -> None:
    await tables.RESOURCE_ENV.put(raw_store, "a1", {"A": "x" * 1000})
    async with checking(raw_store) as check:
        await tables.RESOURCE_ENV.put(raw_store, "a1", {"A": "x"})
        await ROUTES.put(raw_store, "tcp/3000", Route(id="r", kind="tcp", service="s", owner="a1"))
        await asyncio.sleep(1)
        items = [item for item in (await raw_store.range("/")).items if item.key != CLUSTER_VERSION.key()]
        assert check.stored_bytes("a1") == sum(len(item.key) + len(item.value) for item in items)
        assert check.stored_bytes("a2") == 0
        for item in items:
            await raw_store.delete(item.key)
        await asyncio.sleep(1)
        assert check.stored_bytes("a1") == 0
