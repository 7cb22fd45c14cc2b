"""What the controller relies on in the store, tested against the real daemon and the in-memory one of its tests."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from dataclasses import dataclass

import pytest

from discovery import clock
from discovery.client import (
    VALUE_MAX_BYTES,
    Services,
    Store,
    compare_exists,
    compare_lease,
    compare_missing,
    compare_revision,
    compare_value,
)
from discovery.errors import Compacted, LeaseNotFound, TransactionFailed
from discovery.types import Delete, Instance, KeyValue, Put, WatchEvent
from discovery.wire.errors import DeadlineExceeded, Invalid, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient
from tests.discovery.conftest import DaemonProcess
from tests.support.memory_store import MemoryDiscovery, memory_discovery
from tests.support.waiting import async_wait_until

TTL_S = 2


@dataclass
class ProcessDiscovery:
    """The real daemon, with the interface of `MemoryDiscovery`."""

    process: DaemonProcess

    @property
    def address(self) -> str:
        return self.process.address

    async def start(self) -> None:
        await asyncio.to_thread(self.process.start)

    async def stop(self) -> None:
        self.process.kill()

    def erase(self) -> None:
        shutil.rmtree(self.process.directory / "state")

    def pause(self) -> None:
        assert self.process.child
        self.process.child.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self.process.child
        self.process.child.send_signal(signal.SIGCONT)


AnyDiscovery = MemoryDiscovery | ProcessDiscovery


@pytest.fixture(scope="module")
def shared_process(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DaemonProcess]:
    process = DaemonProcess(tmp_path_factory.mktemp("store"))
    process.start()
    yield process
    process.kill()


@pytest.fixture(params=["memory", "process"])
async def discovery(
    request: pytest.FixtureRequest, shared_process: DaemonProcess, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AnyDiscovery]:
    if request.param == "memory":
        async with memory_discovery(tmp_path_factory.mktemp("store")) as daemon:
            yield daemon
    else:
        yield ProcessDiscovery(shared_process)


@pytest.fixture
async def store(discovery: AnyDiscovery) -> AsyncIterator[Store]:
    """A client of a store without keys under `/t/`."""
    async with Store(discovery.address) as store:
        await store.txn([], [Delete("/t/", is_prefix=True)])
        yield store


async def test_each_write_gets_the_next_revision(store: Store) -> None:
    first = await store.put("/t/b", b"1")
    assert [await store.put("/t/b", b"2"), await store.put("/t/a", b"3")] == [first + 1, first + 2]
    assert await store.get("/t/b") == KeyValue(
        key="/t/b", value=b"2", create_revision=first, mod_revision=first + 1, version=2
    )
    listing = await store.range("/t/")
    assert ([item.key for item in listing.items], listing.revision) == (["/t/a", "/t/b"], first + 2)
    assert [await store.delete("/t/a"), await store.delete("/t/a"), await store.get("/t/a")] == [True, False, None]
    assert (await store.range("/t/")).revision == first + 3


async def test_transaction_is_atomic_and_needs_every_condition(store: Store) -> None:
    lease = await store.lease_grant(600)
    revision = await store.create("/t/a", b"1", lease=lease)
    true = [compare_exists("/t/a"), compare_missing("/t/b"), compare_revision("/t/a", revision)]
    true += [compare_value("/t/a", b"1"), compare_lease("/t/a", lease)]
    false = [compare_exists("/t/b"), compare_missing("/t/a"), compare_revision("/t/a", revision - 1)]
    false += [compare_value("/t/a", b"2"), compare_lease("/t/a", lease + 1)]
    for condition in false:
        result = await store.txn([*true, condition], [Put("/t/b", b"")])
        assert (result.succeeded, result.revision) == (False, revision)
    with pytest.raises(LeaseNotFound):
        await store.txn([], [Put("/t/b", b""), Put("/t/c", b"", lease + 1)])
    assert (await store.txn(true, [Delete("/t/a"), Put("/t/b", b""), Put("/t/c", b"")])).succeeded
    items = (await store.range("/t/")).items
    assert {item.key: item.mod_revision for item in items} == {"/t/b": revision + 1, "/t/c": revision + 1}


async def test_only_one_concurrent_writer_wins(store: Store) -> None:
    results = await asyncio.gather(*(store.create("/t/a", b"") for _ in range(8)), return_exceptions=True)
    assert sorted(isinstance(result, TransactionFailed) for result in results) == [False, *[True] * 7]


async def test_oversized_and_ambiguous_transactions_are_refused(store: Store) -> None:
    for writes in (
        [Put(f"/t/{number}", bytes(VALUE_MAX_BYTES * 3 // 4)) for number in range(3)],
        [Put(f"/t/{number}", b"") for number in range(2000)],
        [Put("/t/a", b"1"), Put("/t/a", b"2")],
    ):
        with pytest.raises(ServiceError, match=r"too large|too many|duplicate key"):
            await store.txn([], writes)
    assert not (await store.range("/t/")).items


async def test_watch_yields_a_snapshot_and_then_each_change_of_its_prefix(store: Store) -> None:
    revision = await store.put("/t/w/a", b"1")
    async with aclosing(store.watch("/t/w/")) as events:
        assert await anext(events) == WatchEvent(key="/t/w/a", value=b"1", revision=revision)
        assert await anext(events) == WatchEvent(is_current=True, revision=revision)
        await store.put("/t/other", b"")
        await store.txn([], [Put("/t/w/b", b"2"), Delete("/t/w/a")])
        assert await anext(events) == WatchEvent(key="/t/w/b", value=b"2", revision=revision + 2)
        assert await anext(events) == WatchEvent(key="/t/w/a", value=None, revision=revision + 2)


async def test_history_can_be_watched_until_it_is_compacted(store: Store) -> None:
    first, second = await store.put("/t/a", b"1"), await store.put("/t/a", b"2")
    async with aclosing(store.watch("/t/", from_revision=first)) as events:
        assert [(await anext(events)).value for _ in range(3)] == [None, b"1", b"2"]
    async with HttpClient(store.address) as http:
        await http.request("POST", "/v3/kv/compaction", body={"revision": second})
    with pytest.raises(Compacted):
        _ = [event async for event in store.watch("/t/", from_revision=first)]


async def test_revoked_lease_takes_its_keys_and_cannot_be_used(store: Store) -> None:
    lease = await store.lease_grant(600)
    await store.put("/t/a", b"", lease=lease)
    assert await store.lease_keep_alive(lease) == 600
    await store.lease_revoke(lease)
    assert await store.get("/t/a") is None
    for request in (store.lease_keep_alive(lease), store.lease_revoke(lease), store.put("/t/a", b"", lease=lease)):
        with pytest.raises(LeaseNotFound):
            await request


async def test_lease_expires_no_earlier_than_its_ttl_after_a_renewal(store: Store) -> None:
    lease = await store.lease_grant(TTL_S + 1)
    await store.put("/t/a", b"", lease=lease)
    async with aclosing(store.watch("/t/")) as events:
        assert [(await anext(events)).is_current for _ in range(2)] == [False, True]
        await asyncio.sleep(0.3)  # An ignored renewal would let the lease expire this much too early.
        renewed_s = clock.monotonic_s()
        await store.lease_keep_alive(lease)
        assert (await asyncio.wait_for(anext(events), 30)).value is None
    assert clock.monotonic_s() - renewed_s >= TTL_S + 1


async def test_instances_are_listed_by_age_watched_and_removed_with_their_lease(store: Store) -> None:
    lease = await store.lease_grant(600)
    async with Services(store.address) as services, aclosing(services.watch("web")) as events:
        assert (await anext(events)).kind == "current"
        for id, port in (("b", 1), ("a", 2), ("b", 3)):
            await services.register(Instance(id=id, service="web", host="10.0.0.1", port=port), lease=lease)
        assert [(instance.id, instance.port) for instance in await services.instances("web")] == [("b", 3), ("a", 2)]
        with pytest.raises(Invalid):
            await services.register(Instance(id="c", service="not a name", host="10.0.0.1", port=1))
        await services.deregister("web", "a")
        await store.lease_revoke(lease)
        assert [(await anext(events)).kind for _ in range(5)] == ["up", "up", "update", "down", "down"]
        assert await services.instances("web") == []


async def test_restart_keeps_keys_instances_leases_and_watches(discovery: AnyDiscovery, store: Store) -> None:
    async with Services(store.address) as services, aclosing(store.watch("/t/kept/")) as events:
        assert (await anext(events)).is_current
        await store.put("/t/kept/a", b"1")
        assert (await anext(events)).value == b"1"
        lease, stored = await store.lease_grant(600), await store.get("/t/kept/a")
        instance = await services.register(Instance(id="a", service="db", host="10.0.0.1", port=1), lease=lease)
        await store.txn([], [Put("/t/expiring", b"", await store.lease_grant(TTL_S))])

        await discovery.stop()
        try:
            with pytest.raises(Unavailable):
                await store.put("/t/kept/lost", b"")
        finally:
            await discovery.start()

        assert (await store.get("/t/kept/a"), await services.instances("db")) == (stored, [instance])
        assert await store.lease_keep_alive(lease) == 600
        revision = await store.put("/t/kept/b", b"2")
        assert await asyncio.wait_for(anext(events), 30) == WatchEvent(key="/t/kept/b", value=b"2", revision=revision)

    async def has_expired() -> bool:
        return await store.get("/t/expiring") is None

    await async_wait_until("a lease from before the restart expires", has_expired)


async def test_erased_store_starts_over_and_watches_report_the_loss(discovery: AnyDiscovery, store: Store) -> None:
    lease = await store.lease_grant(600)
    revision = await store.put("/t/a", b"", lease=lease)
    async with aclosing(store.watch("/t/")) as events:
        assert [(await anext(events)).is_current for _ in range(2)] == [False, True]
        await discovery.stop()
        discovery.erase()
        await discovery.start()
        event = await asyncio.wait_for(anext(events), 30)
    assert (event.key, event.value, event.revision < revision) == ("/t/a", None, True)
    with pytest.raises(LeaseNotFound):
        await store.lease_keep_alive(lease)


async def test_paused_store_answers_only_after_it_resumes(discovery: AnyDiscovery, store: Store) -> None:
    discovery.pause()
    try:
        write = asyncio.ensure_future(store.put("/t/a", b"1"))
        async with Store(store.address, timeout_s=0.2) as impatient_store:
            with pytest.raises(DeadlineExceeded):
                await impatient_store.get("/t/a")
        assert not write.done()
    finally:
        discovery.resume()
    assert await write == (await store.range("/t/")).items[0].mod_revision
