"""The replies of a watch stream, and the conditions that end it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from discovery import clock
from discovery.etcd.access import CONTROLLER_ROLE, Role
from discovery.etcd.jsonstream import JsonSplitter
from discovery.etcd.watchstream import FRAGMENT_BYTES, PROGRESS_INTERVAL_S, EventLineCache, WatchStream
from discovery.store.operations import Compact, PutRequest, RequestRefused
from discovery.store.state import KeyValueState
from discovery.store.watches import WatchRegistry
from tests.support.virtual_time import VirtualTimeLoop


async def body(*messages: object) -> AsyncIterator[bytes]:
    for message in messages:
        yield msgspec.json.encode(message)


class WatchClient:
    def __init__(self, role: Role = CONTROLLER_ROLE) -> None:
        self.state = KeyValueState()
        self.watches = WatchRegistry(self.state)
        self.stream = WatchStream(self.watches, self.state, role, lambda _: {"header": b""}, EventLineCache())
        self.lines = self.stream.lines()

    def put(self, key: bytes, value: bytes = b"v") -> None:
        self.watches.on_applied(self.state.apply(PutRequest(key=key, value=value)).events)

    async def replies(self, *messages: object) -> list[Any]:
        await self.stream.read(body(*messages), JsonSplitter())
        return [json.loads(line)["result"] for line in (await anext(self.lines, b"")).splitlines()]


def create(**fields: object) -> object:
    return {"create_request": {"key": b"k", **fields}}


def test_watches_of_one_stream_have_their_own_ids_and_options() -> None:
    async def scenario() -> None:
        client = WatchClient()
        client.put(b"k")
        replies = await client.replies(
            create(watch_id=1), create(), create(prev_kv=True), create(watch_id=1), create(range_end=b"k")
        )
        assert [reply.get("watch_id") for reply in replies] == ["1", None, "2", "-1", "-1"]
        await client.replies({"cancel_request": {"watch_id": 0}})
        client.put(b"k")
        *changes, progress = await client.replies({"progress_request": {}})
        assert [(reply["watch_id"], "prev_kv" in reply["events"][0]) for reply in changes] == [
            ("1", False),
            ("2", True),
        ]
        client.state.apply(Compact(revision=3))
        _, cancellation = await client.replies(create(start_revision=1))
        assert (progress["watch_id"], cancellation["compact_revision"], client.watches.count) == ("-1", "3", 2)
        client.stream.close()
        assert (await client.replies(), client.watches.count) == ([], 0)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_large_batch_is_fragmented_only_on_request() -> None:
    async def scenario() -> None:
        client = WatchClient()
        await client.replies(create(fragment=True), create())
        for _ in range(3):
            client.put(b"k", bytes(FRAGMENT_BYTES * 2 // 5))
        assert [(len(r["events"]), "fragment" in r) for r in await client.replies()] == [
            (2, True),
            (1, False),
            (3, False),
        ]

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_progress_is_reported_to_each_watch_that_asked_after_it_was_idle() -> None:
    async def scenario() -> None:
        client, start_s = WatchClient(), clock.monotonic_s()
        await client.replies(create(), create(progress_notify=True), create(key=b"idle", progress_notify=True))
        await asyncio.sleep(10)
        client.put(b"k")
        await client.replies()
        for id, offset_s in (("2", 0), ("1", 10)):
            assert [reply["watch_id"] for reply in await client.replies()] == [id]
            assert round(clock.monotonic_s() - start_s) == PROGRESS_INTERVAL_S + offset_s
        client.watches.close()
        assert await client.replies() == []

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_no_event_is_delivered_after_the_grant_was_replaced() -> None:
    async def scenario() -> None:
        client = WatchClient(Role("job", (b"k",), grant=(b"grant", b"v")))
        assert ["canceled" in reply for reply in await client.replies(create())] == [True]
        client.put(b"grant")
        assert ["canceled" in reply for reply in await client.replies(create())] == [False]
        client.put(b"grant", b"other")
        client.put(b"k")
        assert await client.replies() == []

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


async def test_stream_without_a_first_request_is_refused() -> None:
    for chunks in (body(), body({})):
        with pytest.raises(RequestRefused):
            await WatchClient().stream.read_first_message(chunks, JsonSplitter())
