"""Informers of tables and of service instances."""

from __future__ import annotations

import asyncio

import pytest

from discovery.client import Services, Store
from discovery.errors import NotSynced, RecordUnreadable
from discovery.kit.index import RecordIndex
from discovery.kit.informer import Informers, InstanceInformer, watch_name
from discovery.kit.supervisor import supervise
from discovery.types import Instance, InstanceEvent
from tests.discovery.kit.tables import SAMPLES, TOTAL, SampleRecord
from tests.support.task_faults import task_faults
from tests.support.waiting import async_wait_until


async def test_informer_distinguishes_unknown_unreadable_and_absent(store: Store) -> None:
    record = SampleRecord(count=1)
    for name in ("a/1", "b/1"):
        await SAMPLES.put(store, name, record)
    async with supervise() as supervisor:
        informers = Informers(store, supervisor)
        informers.watch_together(SAMPLES, TOTAL)
        samples, owners = informers.of(SAMPLES), list[str]()
        with pytest.raises(NotSynced):
            samples.get("a/2")
        await informers.wait_synced(SAMPLES, TOTAL)
        samples.subscribe_owners(owners.append)
        await TOTAL.put(store, "", 2)
        await store.put(SAMPLES.key("a/1"), b"{")
        await async_wait_until("the change arrives", lambda: owners == ["a", "b", "a"])
        with pytest.raises(RecordUnreadable):
            samples.owned_by("a")
        assert samples.owned_by("b") == samples.readable == {"b/1": record}
        assert (samples.last_known["a/1"], informers.of(TOTAL).get()) == (record, 2)
        await SAMPLES.delete(store, "a/1")
        await async_wait_until("the deletion arrives", lambda: len(owners) == 4)
        assert (samples.get("a/1"), samples.owned_by("a"), list(samples.last_known)) == (None, {}, ["b/1"])


async def test_failing_handler_is_reported_and_stops_nothing(store: Store) -> None:
    known, seen = {"good": 1}, set[str]()
    async with supervise() as supervisor:
        samples = Informers(store, supervisor).of(SAMPLES)
        samples.subscribe(known.__getitem__)
        samples.subscribe(seen.add)
        for name in ("bad", "good"):
            await SAMPLES.put(store, name, SampleRecord())
        (failure,) = await async_wait_until("the failure is reported", supervisor.health.problems)
        assert (failure.key, seen) == (SAMPLES.key("bad"), {"bad", "good"})
        known["bad"] = 1
        await async_wait_until("the failure clears", lambda: not supervisor.health.problems())


async def test_restarted_watches_deliver_the_deletions_that_they_missed(store: Store) -> None:
    events: list[str] = []
    await SAMPLES.put(store, "a", SampleRecord())
    with task_faults() as faults:
        async with Services(store.address) as services, supervise() as supervisor:
            await services.register(Instance(id="i", service="web", host="127.0.0.1", port=80))
            instances = InstanceInformer(services, "web", lambda event: events.append(event.kind))
            supervisor.start("instances", instances.run)
            samples = Informers(store, supervisor).of(SAMPLES)
            samples.subscribe(events.append)
            await asyncio.gather(samples.synced.wait(), instances.synced.wait())
            faults.set("instances", watch_name(SAMPLES.prefix))
            await async_wait_until("both fail", lambda: not samples.synced.is_set() and not instances.synced.is_set())
            await SAMPLES.delete(store, "a")
            await services.deregister("web", "i")
            events.clear()
            faults.set()
            await asyncio.gather(samples.synced.wait(), instances.synced.wait())
            assert (sorted(events), samples.get("a"), instances.instances) == (["a", "current", "down"], None, {})


async def test_removal_of_an_instance_is_delivered_again_after_its_handler_raised(store: Store) -> None:
    events: list[str] = []

    def on_change(event: InstanceEvent) -> None:
        events.append(event.kind)
        if events == ["up", "current", "down"]:
            raise ValueError

    async with Services(store.address) as services, supervise() as supervisor:
        await services.register(Instance(id="i", service="web", host="127.0.0.1", port=80))
        instances = InstanceInformer(services, "web", on_change)
        supervisor.start("instances", instances.run)
        await instances.synced.wait()
        await services.deregister("web", "i")
        await async_wait_until("the watch restarts", lambda: events.count("current") == 2)
        assert (events[3:], instances.instances) == (["down", "current"], {})


async def test_index_repeats_the_key_of_a_deleted_record_for_a_failing_handler(store: Store) -> None:
    known = {"7": 1}
    async with supervise() as supervisor:
        index = RecordIndex(Informers(store, supervisor).of(SAMPLES), lambda record: [str(record.count)])
        index.subscribe(known.pop)
        await SAMPLES.put(store, "a", SampleRecord(count=7))
        await async_wait_until("the record arrives", lambda: not known)
        await SAMPLES.delete(store, "a")
        await async_wait_until("the failure is reported", supervisor.health.problems)
        known["7"] = 1
        await async_wait_until("the deletion arrives", lambda: not known and not supervisor.health.problems())
