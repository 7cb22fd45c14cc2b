"""Job records are saved before their events are published, and watchers receive every event in order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from discovery.wire.errors import Unavailable
from hostd.errors import JobNotFound
from hostd.host.job_counters import JobCounters
from hostd.jobs.records import JobRecords
from hostd.jobs.store import JobStore
from hostd.types.jobs import Job, JobEvent
from tests.hostd.jobs.support import make_record
from tests.support.waiting import TIMEOUT_MULTIPLIER, async_wait_until


@pytest.fixture
async def records(tmp_path: Path) -> AsyncIterator[JobRecords]:
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    job_records = JobRecords(store)
    await job_records.load()
    yield job_records
    await store.close()


def make_job(job_id: str, **labels: str) -> Job:
    job = make_record(job_id).job
    return msgspec.structs.replace(job, spec=msgspec.structs.replace(job.spec, labels=labels))


async def next_events(events: AsyncIterator[JobEvent], count: int) -> list[JobEvent]:
    async with asyncio.timeout(5 * TIMEOUT_MULTIPLIER):
        return [await anext(events) for _ in range(count)]


async def test_watch_yields_existing_jobs_before_later_changes(records: JobRecords) -> None:
    await records.add(make_job("a"))
    events = records.watch({})
    initial_events = await next_events(events, 2)
    assert [(event.kind, event.job and event.job.spec.id) for event in initial_events] == [
        ("snapshot", "a"),
        ("current", None),
    ]
    await records.change("a", "started", status="running")
    await records.add(make_job("b"))
    await records.remove(["a"])
    later_events = await next_events(events, 3)
    assert [(event.kind, event.job and event.job.spec.id) for event in later_events] == [
        ("started", "a"),
        ("created", "b"),
        ("removed", "a"),
    ]
    assert [event.sequence for event in later_events] == [initial_events[-1].sequence + n for n in (1, 2, 3)]


async def test_watch_yields_only_jobs_with_its_labels(records: JobRecords) -> None:
    await records.add(make_job("a", app="x"))
    await records.add(make_job("b", app="y"))
    events = records.watch({"app": "y"})
    assert [event.job and event.job.spec.id for event in await next_events(events, 2)] == ["b", None]
    await records.change("a", "ended", status="done")
    await records.change("b", "ended", status="done")
    assert [event.job and event.job.spec.id for event in await next_events(events, 1)] == ["b"]


async def test_event_sequence_continues_after_a_restart(tmp_path: Path) -> None:
    old_store = JobStore(tmp_path / "hostd.db")
    await old_store.open()
    records = JobRecords(old_store)
    await records.add(make_job("a"))
    await records.change("a", "started", status="running")
    await old_store.close()
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    reloaded_records = JobRecords(store)
    await reloaded_records.load()
    assert reloaded_records.get("a").job.status == "running"
    (current_event,) = [event for event in await next_events(reloaded_records.watch({}), 2) if event.kind == "current"]
    assert current_event.sequence == 2
    await store.close()


async def test_event_is_published_even_if_the_caller_is_cancelled(records: JobRecords) -> None:
    await records.add(make_job("a"))
    events = records.watch({})
    await next_events(events, 2)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(records.change("a", "ended", status="done"))
        await asyncio.sleep(0)
        task.cancel()
    assert [event.kind for event in await next_events(events, 1)] == ["ended"]


async def test_successor_is_linked_to_its_predecessor(records: JobRecords) -> None:
    first_record = await records.add(make_job("a"))
    second_record = await records.add(make_job("a-1"), predecessor=first_record, restart_count=1)
    assert records.get("a").successor_id == "a-1"
    assert second_record.first_job_id == "a"


async def test_unknown_job_is_not_found(records: JobRecords) -> None:
    with pytest.raises(JobNotFound):
        records.get("nosuch")


async def test_only_successors_are_counted_as_restarts(records: JobRecords) -> None:
    counters = JobCounters()
    async with asyncio.TaskGroup() as group:
        counter_task = group.create_task(counters.follow(records))
        await asyncio.sleep(0)  # let the counter task subscribe
        first_record = await records.add(make_job("a"))
        await records.add(make_job("a-2"), predecessor=first_record)
        await records.add(make_job("b"))
        await records.change("b", "ended", status="done")
        await async_wait_until("the ended job is counted", lambda: counters.ended_counts["unknown"])
        counter_task.cancel()
    assert counters.restart_count == 1


async def test_restart_keeps_successors_removals_and_the_creation_order(tmp_path: Path) -> None:
    store = JobStore(tmp_path / "hostd.db")
    await store.open()
    records, reloaded = JobRecords(store), JobRecords(store)
    await records.add(make_job("removed"))
    await records.add(make_job("b"), predecessor=await records.add(make_job("c")))
    await records.remove(["removed", "unknown"])
    await reloaded.load()
    await reloaded.add(make_job("a"))
    await store.close()
    assert [(r.job.spec.id, r.creation_index, r.successor_id) for r in reloaded] == [
        ("c", 2, "b"),
        ("b", 3, ""),
        ("a", 4, ""),
    ]


async def test_watcher_that_falls_behind_gets_an_error_instead_of_a_gap(records: JobRecords) -> None:
    await records.add(make_job("a"))
    events = records.watch({})
    await next_events(events, 2)
    await asyncio.gather(*(records.change_nowait("a", "up") for _ in range(10_001)))
    with pytest.raises(Unavailable, match="behind"):
        _ = [await anext(events) for _ in range(10_001)]
