"""Tests for the scheduler's reconciliation loop, using a fake host."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.loops.scheduler import balance, gc, loop
from controller.model.apps import NewApp
from controller.model.deployments import NewDeployment
from controller.model.events import Event
from controller.model.formations import Scale
from controller.model.jobs import AppJob
from controller.model.releases import Artifact, ProcessType
from controller.state.deployments import DeploymentStore
from controller.state.fleet.diff import JobGroup
from controller.state.store import ControllerStore
from controller.state.trash import AppTrash
from discovery import clock
from discovery.client import Services, Store
from discovery.wire.errors import Unavailable
from discovery.wire.http.server import RequestContext
from hostd.client import NodeRecords
from hostd.types.conditions import Condition
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from hostd.types.network import Port
from router.routes import Routes
from router.types import Route
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.loops.scheduler.support import start_scheduler
from tests.controller.state.fleet.support import leader_term, report_jobs, unsynced_state, web_job
from tests.controller.state.support import APP, DEPLOYMENT, OTHER_APP, RELEASE
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import list_of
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
    monkeypatch.setattr("controller.state.store.EVENTS_MAX", 3)

    async def event_count_after_sweep() -> int:
        await asyncio.sleep(gc.SWEEP_INTERVAL_S)
        kinds = Counter[str]()
        async for event in client.events(since=0):
            kinds[event.kind] += 1
            if event.kind == "current":
                break
        return kinds.total()

    assert await event_count_after_sweep() == 4


async def test_jobs_without_app_labels_are_ignored(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, count=1)
    (job,) = host.up_jobs()
    unlabeled_job = msgspec.structs.replace(job, spec=msgspec.structs.replace(job.spec, id="unlabeled", labels={}))
    host.emit("up", unlabeled_job)
    await client.scale("example", Scale(processes={"web": 2}))
    await async_wait_until("two web jobs and the unlabeled job are up", lambda: len(host.up_jobs()) == 3)
    assert host.jobs["unlabeled"].status not in TERMINAL_JOB_STATUSES


WEB_GROUP = JobGroup(APP.id, "r1", "web")


@asynccontextmanager
async def scheduling(
    store: ControllerStore, host: FakeHost, count: int = 1, **fields: Any
) -> AsyncIterator[loop.Scheduler]:
    """Run only a scheduler, for one app whose web process has these fields."""
    await store.create_app(APP)
    await store.create_artifact(Artifact(id="a", kind="image", layers=LAYERS))
    await store.create_release(
        replace(RELEASE, artifact_ids=("a",), processes={"web": ProcessType(args=("serve",), **fields)})
    )
    await store.set_formation(APP.id, "r1", lambda _: {"web": count})
    async with leader_term(store, host) as term:
        scheduler = start_scheduler(store, term)
        await asyncio.sleep(1)
        yield scheduler


@pytest.mark.parametrize(("failure_count", "is_singleton", "crash_count"), [(3, False, 0), (4, False, 1), (5, True, 0)])
async def test_start_has_four_attempts_unless_it_is_a_singleton(
    store: ControllerStore, host: FakeHost, failure_count: int, is_singleton: bool, crash_count: int
) -> None:
    host.unavailable_start_count = failure_count
    async with scheduling(store, host, is_singleton=is_singleton) as scheduler:
        await async_wait_until("the job is up", host.up_jobs)
        assert (scheduler.crash_history(WEB_GROUP).count, len(host.starts)) == (crash_count, 1)


async def test_each_unrequested_exit_counts_once_until_the_history_is_reset(
    store: ControllerStore, host: FakeHost
) -> None:
    await report_jobs(host, web_job("before-the-term", status="crashed"))
    async with scheduling(store, host) as scheduler:
        for job, count in (
            (web_job("a", status="done", is_stop_requested=True), 1),
            (web_job("b", status="stopping"), 1),
            (web_job("b", status="crashed"), 1),
            (web_job("c", status="crashed", end_reason="lost"), 1),
            (web_job("d", status="failed", ended_at=900), 2),
            (web_job("d", status="failed"), 2),
            (web_job("e", status="crashed", started_at=1, ended_at=900), 1),
        ):
            await report_jobs(host, job)
            assert scheduler.crash_history(WEB_GROUP).count == count, job.spec.id
        scheduler.reset_backoff(WEB_GROUP)
        assert scheduler.crash_history(WEB_GROUP).count == 0
        await report_jobs(host, web_job("f", status="crashed"))
        await store.set_formation(APP.id, "r1", lambda _: {})
        await asyncio.sleep(1)
        assert scheduler.crash_history(WEB_GROUP).count == 0


async def test_state_changes_and_failed_release_commands_are_recorded(store: ControllerStore, host: FakeHost) -> None:
    one_off, command = {"type": ""}, {"type": "", "purpose": "release"}
    async with scheduling(store, host, 0):
        await report_jobs(
            host,
            web_job("a", command),
            web_job("a", command, pid=1),
            web_job("a", command, status="done", exit_status=0),
        )
        await report_jobs(
            host, web_job("b", one_off, status="crashed", exit_status=1), web_job("c", {"app": "", "type": ""})
        )
        events = await list_of(store.raw, tables.EVENTS.prefix, Event)
        assert sorted(event.object_id for event in events if event.kind == "job") == ["a", "a", "b"]
        assert (await store.history(APP.id))[0].outcome == ""
        await report_jobs(host, web_job("d", command, status="crashed", exit_status=1))
        assert (await store.history(APP.id))[0].outcome == "failed"


@pytest.mark.parametrize("is_purged", [False, True])
async def test_deletion_also_stops_one_off_jobs(store: ControllerStore, host: FakeHost, is_purged: bool) -> None:
    await report_jobs(host, web_job("run", {"type": ""}))
    async with scheduling(store, host, 0):
        await (store.delete_app(APP) if is_purged else AppTrash(store).delete(APP.id, "ann"))
        await asyncio.sleep(1)
    assert host.stops == ["run"]


async def test_start_in_flight_is_withdrawn_by_scaling_down(store: ControllerStore, host: FakeHost) -> None:
    host.unavailable_start_count = 3
    async with scheduling(store, host):
        await store.set_formation(APP.id, "r1", lambda _: {})
        await asyncio.sleep(5)
    assert host.starts == []


async def test_only_routes_that_stay_without_an_app_are_removed(store: ControllerStore, host: FakeHost) -> None:
    routes, owners = Routes(store.raw), {"", APP.id, "parking", "orphan"}
    for owner in owners:
        await routes.add(Route(id=f"r{owner}", kind="tcp", service="shop-web", owner=owner))
    await store.raw.put(tables.ROUTE_MOVES.key("parking"), b"1")
    async with scheduling(store, host):
        assert host.starts[0].ports[0].check.kind == "tcp"
        await asyncio.sleep(gc.SWEEP_INTERVAL_S / 2)
        assert {route.owner for route in await routes.list()} == owners
        await asyncio.sleep(2 * gc.SWEEP_INTERVAL_S)
        assert {route.owner for route in await routes.list()} == owners - {"orphan"}


async def test_nothing_is_stopped_before_the_desired_state_is_loaded(store: ControllerStore, host: FakeHost) -> None:
    routes = Routes(store.raw)
    await routes.add(Route(id="r", kind="tcp", service="shop-web", owner=APP.id))
    await report_jobs(host, web_job("a"))
    async with leader_term(store, host) as term:
        start_scheduler(store, term._replace(desired=await unsynced_state(store)))
        await asyncio.sleep(3 * gc.SWEEP_INTERVAL_S)
    assert (host.stops, len(await routes.list())) == ([], 1)


@pytest.mark.parametrize("obstacle", ["deployment", "unhealthy job", "unhealthy node"])
async def test_jobs_are_not_moved_while_that_is_risky(store: ControllerStore, host: FakeHost, obstacle: str) -> None:
    idle_host = FakeHost("two", host.run_dir / "two", host.discoverd)
    async with idle_host.serve(), scheduling(store, host, 3), idle_host.register():
        await asyncio.sleep(balance.STABLE_AFTER_S / 2)  # New jobs are not moved either.
        if obstacle == "deployment":
            await DeploymentStore(store).begin(APP, DEPLOYMENT, [])
        elif obstacle == "unhealthy job":
            await report_jobs(host, replace(host.up_jobs()[0], is_up=False))
        else:
            await idle_host.report_conditions(Condition("disk", "full", blocks_placement=True))
        await asyncio.sleep(2 * balance.STABLE_AFTER_S)
        assert (len(host.starts), idle_host.starts) == (3, [])


async def test_failed_stop_is_retried_and_a_slow_one_is_not_repeated(
    store: ControllerStore, discovery: MemoryDiscovery
) -> None:
    errors = [Unavailable("busy")]

    class BusyHost(FakeHost):
        async def stop(self, request: RequestContext) -> Job:
            if errors:
                raise errors.pop()
            await report_jobs(self, web_job("unrelated", {"type": ""}))
            return await super().stop(request)

    host = BusyHost("one", discovery.directory, discovery.address)
    async with host.serve(), host.register(), scheduling(store, host):
        await store.set_formation(APP.id, "r1", lambda _: {})
        await asyncio.sleep(3)
        assert host.stops == [host.starts[0].id]


async def test_missing_release_or_process_type_does_not_block_other_groups(
    store: ControllerStore, host: FakeHost
) -> None:
    async with scheduling(store, host, 0):
        await store.set_formation(APP.id, "deleted", lambda _: {"web": 1})
        await store.set_formation(APP.id, "r1", lambda _: {"unknown": 1, "web": 1})
        await asyncio.sleep(2)
    assert [(spec.labels["release"], spec.labels["type"]) for spec in host.starts] == [("r1", "web")]


async def test_waiting_reason_ends_promptly_with_the_demand_or_with_new_capacity(
    store: ControllerStore, host: FakeHost
) -> None:
    async with scheduling(store, host, tags={"ssd": "1"}):
        for count in (0, 1):
            await store.set_formation(APP.id, "r1", lambda counts: {} if counts else {"web": 1})
            await asyncio.sleep(1)
            assert len(await store.waiting_reasons(APP.id)) == count
        await NodeRecords(store.raw).change("one", lambda node: replace(node, tags={"ssd": "1"}))
        await asyncio.sleep(1)
        assert (await store.waiting_reasons(APP.id), len(host.starts)) == ({}, 1)


async def test_move_whose_replacement_hangs_is_abandoned_and_not_repeated(
    store: ControllerStore, host: FakeHost
) -> None:
    class HangingHost(FakeHost):
        def emit(self, kind: str, job: Job) -> None:
            super().emit(kind, replace(job, is_up=False))

    idle_host = HangingHost("two", host.run_dir / "two", host.discoverd)
    async with idle_host.serve(), scheduling(store, host):
        await store.create_app(OTHER_APP)
        singletons = dict.fromkeys("abc", ProcessType(args=("serve",), is_singleton=True))
        await store.create_release(replace(RELEASE, app_id=OTHER_APP.id, artifact_ids=("a",), processes=singletons))
        await store.set_formation(OTHER_APP.id, "r1", lambda _: dict.fromkeys(singletons, 1))
        await asyncio.sleep(balance.STABLE_AFTER_S + 10)
        async with idle_host.register():
            await asyncio.sleep(balance.STABLE_AFTER_S - 5)
            assert not idle_host.starts, "a node that has just joined may be flapping"
            await asyncio.sleep(balance.MOVE_TIMEOUT_S)
            assert ([spec.labels["type"] for spec in idle_host.starts], idle_host.stops) == (["web"], [])
            await asyncio.sleep(60)
            assert (idle_host.stops, host.stops) == ([spec.id for spec in idle_host.starts], [])
