"""The store client: reads, writes, transactions, leases, and watches that survive restarts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest

from discovery import client
from discovery.client import Store
from discovery.daemon import Daemon
from discovery.errors import Compacted, LeaseNotFound, TransactionFailed
from discovery.store.operations import Compact, DeleteRequest, PutRequest
from discovery.types import Delete, Instance, Put, WatchEvent
from discovery.wire.errors import Invalid, Unavailable
from tests.discovery.client import ExtendedServices, ExtendedStore, Get
from tests.discovery.conftest import TIMEOUT_S, running_daemon
from tests.support.memory_store import memory_discovery
from tests.support.virtual_time import VirtualTimeLoop


async def collect_events(events: AsyncIterator[WatchEvent], received: list[WatchEvent], wakeup: asyncio.Event) -> None:
    async for event in events:
        received.append(event)
        wakeup.set()


async def wait_for_key(received: list[WatchEvent], wakeup: asyncio.Event, key: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not any(event.key == key for event in received):
            wakeup.clear()
            await wakeup.wait()


async def test_stored_keys_can_be_read_listed_and_deleted(address: str) -> None:
    async with ExtendedStore(address) as store:
        assert await store.get("a") is None
        revision = await store.put("a", b"\x00")
        item = await store.get("a")
        assert item is not None
        assert (item.value, item.mod_revision, item.version) == (b"\x00", revision, 1)
        await store.put("a/1", b"x")
        await store.put("b", b"y")
        key_range = await store.range("a")
        assert ([item.key for item in key_range.items], key_range.revision) == (["a", "a/1"], revision + 2)
        assert len((await store.range("")).items) == 3
        assert await store.delete("a") is True
        assert await store.delete("a") is False
        assert await store.delete_prefix("a") == 1
        assert await store.delete_prefix("") == 1


async def test_conditional_writes_fail_on_an_existing_key_or_a_stale_revision(address: str) -> None:
    async with ExtendedStore(address) as store:
        first = await store.create("a", b"1")
        with pytest.raises(TransactionFailed):
            await store.create("a", b"2")
        second = await store.replace("a", b"2", mod_revision=first)
        with pytest.raises(TransactionFailed):
            await store.replace("a", b"3", mod_revision=first)
        with pytest.raises(TransactionFailed):
            await store.remove("a", mod_revision=first)
        await store.remove("a", mod_revision=second)
        assert await store.get("a") is None


async def test_transaction_returns_the_keys_it_read(address: str) -> None:
    async with ExtendedStore(address) as store:
        await store.put("a/1", b"1")
        result = await store.transact(
            [client.compare_exists("a/1"), client.compare_value("a/1", b"1")],
            [Get("a/", is_prefix=True), Put("b", b"2"), Delete("a/1")],
        )
        assert result.succeeded
        assert [[item.value for item in items] for items in result.results] == [[b"1"], [], [b"1"]]
        result = await store.transact([client.compare_missing("b")], [Put("b", b"3")], [Get("b")])
        assert (result.succeeded, result.results[0][0].value) == (False, b"2")


async def test_only_one_concurrent_create_succeeds(address: str) -> None:
    async with ExtendedStore(address) as store:
        attempts = await asyncio.gather(*(store.create("a", b"%d" % n) for n in range(50)), return_exceptions=True)
        assert sum(isinstance(attempt, int) for attempt in attempts) == 1
        assert sum(isinstance(attempt, TransactionFailed) for attempt in attempts) == 49


async def test_contended_counter_loses_no_increments(address: str) -> None:
    async def increment(store: ExtendedStore) -> None:
        while True:
            item = await store.get("n")
            assert item is not None
            try:
                await store.replace("n", b"%d" % (int(item.value) + 1), mod_revision=item.mod_revision)
                return
            except TransactionFailed:
                continue

    async with ExtendedStore(address) as store:
        await store.create("n", b"0")
        await asyncio.gather(*(increment(store) for _ in range(20)))
        item = await store.get("n")
        assert item is not None
        assert item.value == b"20"


async def test_revoked_lease_deletes_its_keys_and_cannot_be_used(address: str) -> None:
    async with ExtendedStore(address) as store:
        lease = await store.lease_grant(30)
        assert await store.lease_keep_alive(lease) == 30
        await store.put("a", b"1", lease=lease)
        await store.lease_revoke(lease)
        assert await store.get("a") is None
        for attempt in (store.lease_keep_alive(lease), store.lease_revoke(lease), store.put("a", b"", lease=lease)):
            with pytest.raises(LeaseNotFound):
                await attempt


async def test_oversized_value_error_names_the_key(address: str) -> None:
    async with ExtendedStore(address) as store:
        await store.put("a", bytes(client.VALUE_MAX_BYTES))
        with pytest.raises(Invalid, match="the value of b"):
            await store.put("b", bytes(client.VALUE_MAX_BYTES + 1))


async def test_watch_yields_snapshot_then_current_then_changes(address: str) -> None:
    events: list[WatchEvent] = []
    wakeup = asyncio.Event()
    async with ExtendedStore(address) as store, asyncio.TaskGroup() as tasks:
        await store.put("w/a", b"1")
        watch_task = tasks.create_task(collect_events(store.watch("w/"), events, wakeup))
        async with asyncio.timeout(TIMEOUT_S):
            while not any(event.is_current for event in events):
                wakeup.clear()
                await wakeup.wait()
        await store.put("w/a", b"2")
        await store.delete("w/a")
        await store.put("other", b"")
        await store.put("w/end", b"")
        await wait_for_key(events, wakeup, "w/end")
        watch_task.cancel()
    assert [(event.key, event.value) for event in events] == [
        ("w/a", b"1"),
        ("", None),
        ("w/a", b"2"),
        ("w/a", None),
        ("w/end", b""),
    ]
    assert events[1].is_current
    assert [event.revision for event in events] == [2, 2, 3, 4, 6]


async def test_watch_from_a_revision_has_no_snapshot(address: str, daemon: Daemon) -> None:
    async with ExtendedStore(address) as store:
        for number in range(4):
            await store.put("a", b"%d" % number)
        values = []
        async for event in store.watch("a", from_revision=4):
            values.append(event.value)
            if event.value == b"3":
                break
        assert values == [None, b"2", b"3"]
        await daemon.member.propose(Compact(revision=5))
        with pytest.raises(Compacted):
            async for _ in store.watch("a", from_revision=4):
                pass


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_watch_survives_a_daemon_restart_without_a_gap(tmp_path: Path, is_compacted: bool) -> None:
    """If the missed history was compacted, the watch yields the difference instead."""
    socket, events, wakeup = tmp_path / "d.sock", list[WatchEvent](), asyncio.Event()
    async with ExtendedStore(f"unix://{socket}") as store, asyncio.TaskGroup() as tasks:
        watch_task = tasks.create_task(collect_events(store.watch("w/"), events, wakeup))
        async with running_daemon(tmp_path / "state", socket):
            for key in ("w/deleted", "w/unchanged", "w/changed"):
                await store.put(key, b"1")
            await wait_for_key(events, wakeup, "w/changed")
        async with running_daemon(tmp_path / "state") as daemon:
            await daemon.member.propose(DeleteRequest(key=b"w/deleted"))
            await daemon.member.propose(PutRequest(key=b"w/changed", value=b"2"))
            await daemon.member.propose(PutRequest(key=b"w/new", value=b"3"))
            if is_compacted:
                await daemon.member.propose(Compact(revision=daemon.member.state.revision))
        del events[:]
        async with running_daemon(tmp_path / "state", socket):
            await wait_for_key(events, wakeup, "w/new")
            await store.put("w/last", b"")
            await wait_for_key(events, wakeup, "w/last")
        watch_task.cancel()
    assert sorted((event.key, event.value) for event in events) == [
        ("w/changed", b"2"),
        ("w/deleted", None),
        ("w/last", b""),
        ("w/new", b"3"),
    ]
    assert not any(event.is_current for event in events)


async def test_service_watch_survives_a_daemon_restart(tmp_path: Path) -> None:
    socket, events = tmp_path / "d.sock", asyncio.Queue[tuple[str, str]]()

    async def follow(services: ExtendedServices) -> None:
        async for event in services.watch("web"):
            events.put_nowait((event.kind, event.instance.id if event.instance else ""))

    def instance(id: str, port: int = 1) -> Instance:
        return Instance(id=id, service="web", host="10.0.0.1", port=port)

    address = f"unix://{socket}"
    async with ExtendedServices(address) as services, asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as tasks:
        watch_task = tasks.create_task(follow(services))
        async with running_daemon(tmp_path / "state", socket):
            for id in ("a", "b"):
                await services.register(instance(id))
            assert sorted([await events.get() for _ in range(3)]) == [("current", ""), ("up", "a"), ("up", "b")]
        async with running_daemon(tmp_path / "state") as daemon:
            await daemon.services.deregister("web", "a")
            await daemon.services.register(instance("b", 2), 0)
            await daemon.services.register(instance("c"), 0)
        async with running_daemon(tmp_path / "state", socket):
            assert sorted([await events.get() for _ in range(3)]) == [("down", "a"), ("up", "c"), ("update", "b")]
        watch_task.cancel()


async def test_reads_are_retried_but_writes_are_not(tmp_path: Path) -> None:
    socket = tmp_path / "d.sock"
    async with ExtendedStore(f"unix://{socket}", timeout_s=TIMEOUT_S) as store:
        with pytest.raises(Unavailable):
            await store.put("a", b"1")
        read_task = asyncio.ensure_future(store.get("a"))
        async with running_daemon(tmp_path / "state", socket):
            assert await read_task is None
    async with ExtendedStore(f"unix://{socket}", timeout_s=0.3) as store:
        with pytest.raises(Unavailable):
            await store.get("a")


def test_conditional_writes_attach_their_lease(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store:
            lease = await store.lease_grant(60)
            await store.create("a", bytes(client.VALUE_MAX_BYTES), lease=lease)
            await store.replace("b", b"", mod_revision=await store.put("b", b""), lease=lease)
            await store.lease_revoke(lease)
            assert (await store.range("")).items == []

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


async def test_watch_from_a_revision_that_the_store_has_not_reached_fails(address: str) -> None:
    async with Store(address) as store, asyncio.timeout(TIMEOUT_S):
        revision = await store.put("a", b"")
        async with aclosing(store.watch("a", from_revision=revision + 2)) as events:
            assert await anext(events) == WatchEvent(is_current=True, revision=revision + 1)
            with pytest.raises(Compacted):
                await anext(events)


async def test_watch_of_an_invalid_service_name_is_not_retried(address: str) -> None:
    async with client.Services(address) as services, asyncio.timeout(TIMEOUT_S):
        with pytest.raises(Invalid):
            await anext(services.watch("not a name"))


async def test_deletion_is_reported_once_across_repeated_compactions(address: str, daemon: Daemon) -> None:
    async with Store(address) as store, aclosing(store.watch("w/")) as events, asyncio.timeout(TIMEOUT_S):
        for key in ("w/a", "w/b", "w/c"):
            await store.put(key, b"")
        assert [(await anext(events)).key for _ in range(4)] == ["w/a", "w/b", "w/c", ""]
        for key in ("w/b", "w/c"):
            await store.delete(key)
            revision = await store.put("other", b"")
            await daemon.member.propose(Compact(revision=revision))
            assert await anext(events) == WatchEvent(key=key, revision=revision)
