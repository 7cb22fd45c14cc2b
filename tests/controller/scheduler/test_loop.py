"""Tests for the scheduler's reconciliation loop, using a fake host."""

from __future__ import annotations

import asyncio
from collections import Counter

import msgspec
import pytest

from controller.daemon import ControllerDaemon
from controller.scheduler import loop
from controller.types import AppJob, NewApp, NewDeployment, ProcessType, Scale
from discovery.client import Services, Store
from discovery.wire import clock
from hostd.types import TERMINAL_JOB_STATUSES, Port
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


def up_job_ids(host: FakeHost) -> set[str]:
    return {job.spec.id for job in host.up_jobs()}


async def deploy_app(client: FullControllerClient, name: str, process: ProcessType, count: int = 1) -> None:
    app = await client.create_app(NewApp(name=name))
    release = await new_release(client, app, processes={"web": process})
    await client.create_deployment(name, NewDeployment(release_id=release.id))
    await client.scale(name, Scale(processes={"web": count}))


async def test_scaling_up_and_down_keeps_the_oldest_job(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, count=1)
    first_job_ids = up_job_ids(host)
    await client.scale("example", Scale(processes={"web": 4}))
    await async_wait_until("four jobs are up", lambda: len(host.up_jobs()) == 4)
    await client.scale("example", Scale(processes={"web": 1}))
    await async_wait_until("only the first job remains", lambda: up_job_ids(host) == first_job_ids)
    assert len(host.starts) == 4


async def test_killed_job_is_replaced_immediately(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, count=2)
    victim = next(iter(up_job_ids(host)))
    started_s = clock.monotonic_s()
    host.end(victim)
    await async_wait_until("two jobs are up again", lambda: len(host.up_jobs()) == 2)
    assert clock.monotonic_s() - started_s < 2
    assert len(host.starts) == 3


async def test_crash_loop_backs_off_after_5_starts(client: FullControllerClient, host: FakeHost) -> None:
    await deploy_app(client, "example", ProcessType(args=("crash", "7")))
    await async_wait_until("five jobs were started", lambda: len(host.starts) == 5)
    await asyncio.sleep(1.0)  # allow time for an unexpected start
    assert len(host.starts) == 5
    jobs = await client.jobs("example", include_ended=True)
    assert {(job.state, job.exit_status) for job in jobs} == {("crashed", 7)}


async def test_job_rejected_by_its_host_is_listed_with_the_reason(client: FullControllerClient, host: FakeHost) -> None:
    await deploy_app(client, "example", ProcessType(args=("invalid-spec",)))

    async def failed_jobs() -> list[AppJob]:
        return [job for job in await client.jobs("example", include_ended=True) if job.state == "failed"]

    rejected_jobs = await async_wait_until("the rejected job is listed", failed_jobs, 10)
    assert rejected_jobs[0].error == "the job spec is invalid"
    assert await client.jobs("example") == []


async def test_job_with_restart_always_is_restarted_by_its_host(
    client: FullControllerClient, host: FakeHost, discovery: MemoryDiscovery
) -> None:
    app = await client.create_app(NewApp(name="router"))
    process = ProcessType(args=("serve",), restart="always")
    release = await new_release(client, app, processes={"web": process})
    await client.create_deployment("router", NewDeployment(release_id=release.id))
    await client.scale("router", Scale(processes={"web": 1}))
    await async_wait_until("the job is up", lambda: len(host.up_jobs()) == 1)
    (victim,) = host.up_jobs()
    host.end(victim.spec.id)
    await asyncio.sleep(0.3)  # simulate hostd's restart delay
    assert len(host.starts) == 1
    host.emit("up", msgspec.structs.replace(victim, spec=msgspec.structs.replace(victim.spec, id="successor")))
    await asyncio.sleep(0.5)
    assert len(host.starts) == 1
    assert up_job_ids(host) == {"successor"}


async def test_restarted_controller_adopts_running_jobs(
    discovery: MemoryDiscovery, host: FakeHost, client: FullControllerClient, controller: ControllerDaemon
) -> None:
    await running_app(client, host, count=3)
    before = up_job_ids(host)
    async with running_controller(discovery, "second") as second:
        await async_wait_until(
            "the second controller has seen all hosts", lambda: second.hosts.have_all_hosts_reported(0)
        )
        await asyncio.sleep(0.3)
    assert up_job_ids(host) == before
    assert len(host.starts) == 3


async def test_only_the_leader_schedules_and_the_standby_takes_over(discovery: MemoryDiscovery, host: FakeHost) -> None:
    async with running_controller(discovery, "second") as second:
        async with running_controller(discovery, "first") as first:
            async with FullControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client:
                await running_app(client, host, count=2)
                assert len(host.starts) == 2
        # The remaining controller must now be the leader, regardless of which one was elected first.
        host.end(next(iter(up_job_ids(host))))
        await async_wait_until("the job is replaced", lambda: len(host.up_jobs()) == 2)
        assert len(host.starts) == 3
        assert second.desired.is_current


async def test_leader_whose_job_ended_is_replaced_before_its_lease_expires(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store
) -> None:
    async with running_controller(discovery, "second") as second:
        async with FullControllerClient(f"http://127.0.0.1:{second.port}", KEY) as client:
            await running_app(client, host, count=1)
    dead_job_id = host.up_jobs()[0].spec.id
    lease = await raw_store.lease_grant(600)
    await raw_store.put("/controller/leader", dead_job_id.encode(), lease=lease)
    host.end(dead_job_id)
    async with running_controller(discovery, "third"):
        await async_wait_until("the new leader replaces the job", lambda: len(host.up_jobs()) == 1)


async def test_host_that_registers_again_keeps_its_jobs(
    client: FullControllerClient, host: FakeHost, controller: ControllerDaemon, discovery: MemoryDiscovery
) -> None:
    await running_app(client, host, count=2)
    before = up_job_ids(host)
    async with Services(discovery.address) as services:
        (instance,) = await services.instances("hostd")
        await services.deregister("hostd", "one")
        await async_wait_until("the host is removed", lambda: not controller.hosts.by_id)
        await services.register(instance, lease=host.lease)
    await async_wait_until(
        "the host has registered again", lambda: controller.hosts.have_all_hosts_reported(0) and controller.hosts.by_id
    )
    await asyncio.sleep(0.3)
    assert up_job_ids(host) == before
    assert len(host.starts) == 2


async def test_jobs_spread_over_hosts_and_are_rescheduled_when_a_host_is_lost(
    client: FullControllerClient, host: FakeHost, controller: ControllerDaemon, discovery: MemoryDiscovery
) -> None:
    other_host = FakeHost("two", discovery.directory / "two", discovery.address)
    async with other_host.serve():
        async with other_host.register():
            await async_wait_until(
                "both hosts are known",
                lambda: len(controller.hosts.by_id) == 2 and controller.hosts.have_all_hosts_reported(0),
            )
            app = await client.create_app(NewApp(name="example"))
            release = await new_release(client, app)
            await client.create_deployment("example", NewDeployment(release_id=release.id))
            await client.scale("example", Scale(processes={"web": 4}))
            await async_wait_until(
                "each host runs two jobs", lambda: (len(host.up_jobs()), len(other_host.up_jobs())) == (2, 2)
            )
        await async_wait_until("the remaining host runs all jobs", lambda: len(host.up_jobs()) == 4)


async def test_jobs_survive_a_restart_of_discovery(
    client: FullControllerClient, host: FakeHost, controller: ControllerDaemon, discovery: MemoryDiscovery
) -> None:
    await running_app(client, host, count=2)
    before = up_job_ids(host)
    await discovery.stop()
    await asyncio.sleep(0.3)
    await discovery.start()
    await client.scale("example", Scale(processes={"web": 3}))
    await async_wait_until("the third job is up", lambda: len(host.up_jobs()) == 3, 15)
    assert before < up_job_ids(host)


async def test_second_job_with_the_same_fixed_port_waits(client: FullControllerClient, host: FakeHost) -> None:
    process = ProcessType(args=("serve",), ports=(Port(number=8080, service="example-web"),))
    await deploy_app(client, "example", process, count=2)
    await async_wait_until("one job is up", lambda: len(host.up_jobs()) == 1)
    await asyncio.sleep(0.3)
    assert len(host.starts) == 1


async def test_requested_stops_do_not_cause_backoff(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, count=1)
    for number in range(7):
        (job,) = await client.jobs("example")
        await client.stop_job("example", job.id)
        await async_wait_until(
            f"job {number} is replaced",
            lambda job=job: up_job_ids(host) and job.id not in up_job_ids(host),  # type: ignore[misc]
            5,
        )


async def test_old_events_are_pruned(
    client: FullControllerClient, host: FakeHost, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    await running_app(client, host, count=1)
    scheduler = loop.Scheduler(controller.store, controller.desired, controller.hosts, controller.routes)
    monkeypatch.setattr("controller.state.store.EVENTS_MAX", 3)

    async def event_count_after_sweep() -> int:
        await scheduler.sweep()
        kinds = Counter[str]()
        async for event in client.events(since=0):
            kinds[event.kind] += 1
            if event.kind == "current":
                break
        return kinds.total()

    for _ in range(50):  # an event that is written after one sweep is pruned by the next
        if await event_count_after_sweep() == 4:
            break
    assert await event_count_after_sweep() == 4


async def test_jobs_without_app_labels_are_ignored(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, count=1)
    (job,) = host.up_jobs()
    unlabeled_job = msgspec.structs.replace(job, spec=msgspec.structs.replace(job.spec, id="unlabeled", labels={}))
    host.emit("up", unlabeled_job)
    await client.scale("example", Scale(processes={"web": 2}))
    await async_wait_until("two web jobs and the unlabeled job are up", lambda: len(host.up_jobs()) == 3)
    assert host.jobs["unlabeled"].status not in TERMINAL_JOB_STATUSES
