"""The ACME job's loop, and the fencing of its writes."""

from __future__ import annotations

import asyncio

import pytest

from discovery import clock
from router.certs.acme.job import LINGER_S, process_tasks
from router.certs.acme.work import WorkLost
from router.tables import ACME_JOB, ACME_RESULTS, ACME_TASKS
from router.types import AcmeResult
from tests.router.certs.acme.conftest import NAME, AcmeJobHarness
from tests.router.certs.acme.stand_in_ca import StandInCa
from tests.support.waiting import async_wait_until


async def test_job_processes_each_task_once_and_exits_when_idle(job: AcmeJobHarness, ca: StandInCa) -> None:
    await job.add_task("not a name")
    running = asyncio.ensure_future(process_tasks(job.store, job.request))
    for _ in range(2):
        await asyncio.sleep(LINGER_S - 1)
        await job.add_task()
    added_s = clock.monotonic_s()
    await running
    assert clock.monotonic_s() - added_s == pytest.approx(LINGER_S, abs=0.6)
    assert [(order.name, order.status) for order in ca.orders] == [(NAME, "valid")] * 2
    assert (await job.result()).record
    failure = await job.result("not a name")
    assert (failure.error[:22], failure.error_kind, failure.settings_serial) == ("unexpected ValueError;", "refused", 7)


async def test_replaced_job_stops_and_leaves_its_order_to_its_successor(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.finalized_status = "processing"
    await job.add_task()
    running = asyncio.ensure_future(process_tasks(job.store, job.request))
    await async_wait_until("the order is polled", lambda: len(ca.payloads["order"]) > 4)
    await job.store.put(ACME_JOB.key(), b"job-2")
    await asyncio.wait_for(running, 1)
    order = await job.order()
    assert (order and order.url, len(ca.payloads["finalize"])) == (f"{ca.url}/order/0", 1)
    assert await job.store.get(ACME_TASKS.key(NAME))


async def test_replaced_job_cannot_order(job: AcmeJobHarness, ca: StandInCa) -> None:
    await job.store.put(ACME_JOB.key(), b"job-2")
    with pytest.raises(WorkLost):
        await job.attempt()
    assert (ca.orders, await job.order()) == ([], None)


async def test_withdrawn_task_gets_no_result(job: AcmeJobHarness) -> None:
    with pytest.raises(WorkLost):
        await job.work().finish(AcmeResult(settings_serial=7), None)
    assert await job.store.get(ACME_RESULTS.key(NAME)) is None


async def test_job_without_its_key_processes_nothing(job: AcmeJobHarness, ca: StandInCa) -> None:
    await job.add_task()
    await job.store.delete(ACME_JOB.key())
    await process_tasks(job.store, job.request)
    assert not ca.payloads
