"""Tests for leader election and fencing, with a real store and the hosts' real fencing check."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

from controller.state.leader import (
    DEFER_DELAY_S,
    LAST_RESORT_TERM_S,
    RENEW_INTERVAL_S,
    FencedStore,
    Leadership,
    Term,
    fencing_token,
)
from discovery import clock
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.types import Compare, TransactionResult, WriteOperation
from discovery.wire.errors import Unavailable
from hostd.client import HostClient
from hostd.errors import StaleLeader
from hostd.tables import CONTROLLER_LEADER
from hostd.types.conditions import Condition
from hostd.types.jobs import Job, JobSpec
from tests.controller.conftest import running_controller
from tests.controller.fake_host import LAYERS, FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

SPEC = JobSpec(id="job", layers=LAYERS, args=("serve",))


@asynccontextmanager
async def leadership_term(store: Store, holder: str = "old", reason_to_defer: str = "") -> AsyncIterator[Term]:
    async with supervise() as supervisor:
        leadership = Leadership(
            store,
            Informers(store, supervisor),
            holder,
            has_ended=lambda _: False,
            reason_to_defer=lambda: reason_to_defer,
        )
        async with leadership.lead() as term:
            yield term


async def wait_for_leader(raw_store: Store, holder: str) -> None:
    async def is_leader() -> bool:
        entry = await raw_store.get(CONTROLLER_LEADER.key())
        return entry is not None and entry.value.decode() == holder

    await async_wait_until(f"{holder} is the leader", is_leader)


async def test_host_unaware_of_the_new_leader_rejects_the_old_one(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store
) -> None:
    host.volumes.add("data")
    async with (
        HostClient(f"unix://{host.socket}", fencing_token=fencing_token) as client,
        leadership_term(raw_store) as term,
    ):
        await client.start(SPEC)
        await raw_store.put(CONTROLLER_LEADER.key(), b"new", lease=await raw_store.lease_grant(60))
        term.valid_until_s += 3600  # as in a paused virtual machine, whose clock did not advance
        with pytest.raises(StaleLeader, match="node one rejected"):
            await client.stop("job")
        with pytest.raises(StaleLeader):
            await client.start(JobSpec(id="other", layers=LAYERS, args=("serve",)))
        with pytest.raises(StaleLeader):
            await client.remove_volume("data")
    assert (list(host.jobs), host.stops, host.volumes) == (["job"], [], {"data"})


async def test_a_store_that_lost_its_history_does_not_lock_out_the_next_leader(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store
) -> None:
    async with HostClient(f"unix://{host.socket}", fencing_token=fencing_token) as client:
        for _ in range(20):
            await raw_store.put("/filler", b"")
        async with leadership_term(raw_store):
            await client.start(SPEC)
            await discovery.stop()
            with pytest.raises(Unavailable, match="node one cannot reach the store"):
                await client.stop("job")
            discovery.erase()
            await discovery.start()
        async with leadership_term(raw_store, "new"):
            await client.stop("job")
    assert host.stops == ["job"]


async def test_the_store_rejects_writes_of_a_deposed_leader(discovery: MemoryDiscovery, raw_store: Store) -> None:
    async with FencedStore(discovery.address) as store:
        async with leadership_term(store) as term:
            await store.put("/key", b"during the term")
            await raw_store.put(CONTROLLER_LEADER.key(), b"new", lease=await raw_store.lease_grant(60))
            with pytest.raises(StaleLeader):
                await store.delete("/key")
            assert term.lost.is_set()
        assert await store.delete("/key")  # the API of the same controller is not fenced


async def test_a_leader_sends_nothing_once_its_lease_may_have_expired(raw_store: Store) -> None:
    async with leadership_term(raw_store) as term:
        assert fencing_token() == term.lease
        term.valid_until_s = clock.monotonic_s()
        with pytest.raises(StaleLeader):
            fencing_token()
        assert term.lost.is_set()


class _ReadOnlyStore(Store):
    """A store whose writes fail on demand while reads and lease renewals work. A real local store cannot do this."""

    is_read_only = False

    async def txn(self, compares: Sequence[Compare], then: Sequence[WriteOperation]) -> TransactionResult:
        if self.is_read_only:
            raise Unavailable("the disk is full")
        return await super().txn(compares, then)


class _FencedReadOnlyStore(FencedStore, _ReadOnlyStore):
    pass


async def test_a_leader_that_cannot_write_steps_down_until_it_can(discovery: MemoryDiscovery, raw_store: Store) -> None:

    async def campaign() -> None:
        async with leadership_term(store):
            assert not store.is_read_only

    async with _FencedReadOnlyStore(discovery.address) as store, supervise() as supervisor:
        async with leadership_term(store) as term:
            store.is_read_only = True
            with pytest.raises(Unavailable):
                await store.put("/key", b"")
            await async_wait_until("the leader steps down", term.lost.is_set, 10)
        next_campaign = supervisor.start("election", campaign)
        assert not (await asyncio.wait([next_campaign], timeout=1.0))[0]
        assert await raw_store.get(CONTROLLER_LEADER.key()) is None
        store.is_read_only = False
        await asyncio.wait_for(next_campaign, 10)


@pytest.mark.parametrize("condition", [Condition("clock", "2 days ahead"), Condition("disk", "full", "", True)])
async def test_a_controller_on_an_unhealthy_node_leads_only_if_no_other_can(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store, condition: Condition
) -> None:
    other_host = FakeHost("two", discovery.directory / "two", discovery.address)
    for fake in (host, other_host):
        labels = {"app": "controller", "type": "web", "origin": "bootstrap"}
        spec = JobSpec(id=f"on-{fake.id}", layers=(), args=("serve",), labels=labels)
        fake.emit("up", Job(spec=spec, host_id=fake.id, status="running", is_up=True))
    async with other_host.serve(), other_host.register(), running_controller(discovery, "on-one"):
        await wait_for_leader(raw_store, "on-one")
        async with running_controller(discovery, "on-two"):
            await host.report_conditions(condition)
            await wait_for_leader(raw_store, "on-two")
        await wait_for_leader(raw_store, "on-one")


async def test_term_lasts_until_the_key_is_lost_and_is_released_on_exit(raw_store: Store) -> None:
    async with leadership_term(raw_store) as term:
        pass
    assert (term.is_valid(), fencing_token(), await raw_store.get(CONTROLLER_LEADER.key())) == (False, 0, None)
    await raw_store.put(CONTROLLER_LEADER.key(), b"old")  # Its own earlier term does not block a controller.
    async with asyncio.timeout(60), leadership_term(raw_store) as term:
        await asyncio.sleep(30)
        assert term.is_valid()
        await raw_store.put(CONTROLLER_LEADER.key(), b"new")
        await asyncio.sleep(RENEW_INTERVAL_S + 1)
        assert term.lost.is_set()


async def test_unhealthy_controller_waits_and_then_leads_for_a_limited_time(raw_store: Store) -> None:
    started_s = clock.monotonic_s()
    async with asyncio.timeout(120), leadership_term(raw_store, reason_to_defer="the disk is full") as term:
        assert clock.monotonic_s() - started_s >= DEFER_DELAY_S
        await asyncio.sleep(LAST_RESORT_TERM_S - 5)
        assert term.is_valid()
        await term.lost.wait()


class _SlowStore(Store):
    """A client whose requests are delayed and counted."""

    delay_s, request_count = 0.0, 0

    async def _read(self, path: str, body: dict[str, Any], into: type[Any]) -> Any:
        self.request_count += 1
        await asyncio.sleep(self.delay_s)
        return await super()._read(path, body, into)

    async def _write(self, path: str, body: dict[str, Any]) -> Any:
        await asyncio.sleep(self.delay_s)
        return await super()._write(path, body)


@pytest.mark.parametrize(("election_delay_s", "later_delay_s"), [(0, 3.5), (8, 8)])
async def test_slow_store_does_not_end_the_term(
    discovery: MemoryDiscovery, election_delay_s: float, later_delay_s: float
) -> None:
    async with _SlowStore(discovery.address) as store:
        store.delay_s = election_delay_s
        async with leadership_term(store) as term:
            store.delay_s = later_delay_s
            await asyncio.sleep(120)
            assert term.is_valid()


async def test_follower_takes_over_at_once_without_polling(discovery: MemoryDiscovery, raw_store: Store) -> None:
    async def campaign() -> None:
        async with leadership_term(store, "new"):
            pass

    async with _SlowStore(discovery.address) as store, supervise() as supervisor:
        async with leadership_term(raw_store):
            follower = supervisor.start("election", campaign)
            await asyncio.sleep(50)
            assert store.request_count <= 3
            assert not follower.done()
        await asyncio.wait_for(follower, 0.1)
