"""Tests for scheduling on several hosts: draining, tags, host failures, global process types and singletons."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import msgspec
import pytest

from controller.daemon import ControllerDaemon
from controller.loops.scheduler import balance, gc
from controller.model.builds import BUILD_COMMAND
from controller.model.deployments import NewDeployment
from controller.model.errors import VolumeUnavailable
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.releases import ProcessType
from controller.state.fleet.hosts import SINGLETON_GRACE_S
from discovery import clock
from discovery.client import Store
from discovery.wire.errors import Invalid
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from hostd.types.conditions import Condition
from hostd.types.jobs import TERMINAL_JOB_STATUSES, JobSpec
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.loops.scheduler.support import deploy_app
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


@pytest.fixture
async def nodes(raw_store: Store) -> NodeRecords:
    nodes = NodeRecords(raw_store)
    for id in ("one", "two"):
        await nodes.add(Node(id=id, address="127.0.0.1"))
    return nodes


@pytest.fixture
async def registration(
    host: FakeHost, controller: ControllerDaemon, discovery: MemoryDiscovery
) -> AsyncIterator[AsyncExitStack]:
    """Hold the registration of host `two`. Closing it simulates lease expiry, while the host's jobs keep running."""
    async with AsyncExitStack() as stack:
        yield stack


@pytest.fixture
async def other_host(
    controller: ControllerDaemon, discovery: MemoryDiscovery, registration: AsyncExitStack
) -> AsyncIterator[FakeHost]:
    other_host = FakeHost("two", discovery.directory / "two", discovery.address)
    async with other_host.serve():
        await registration.enter_async_context(other_host.register())
        await async_wait_until(
            "both hosts are reachable", lambda: len(controller.hosts.fleet.with_tags({}, only_reachable=True)) == 2
        )
        yield other_host
        await registration.aclose()


def up_counts(*hosts: FakeHost) -> tuple[int, ...]:
    return tuple(len(host.up_jobs()) for host in hosts)


async def test_draining_moves_jobs_without_reducing_capacity(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, nodes: NodeRecords
) -> None:
    await deploy_app(client, "example", 4)
    await async_wait_until("each host runs two jobs", lambda: up_counts(host, other_host) == (2, 2))
    up_counts_at_stop: list[int] = []
    emit = other_host.emit

    def recording_emit(kind: str, job: object) -> None:
        if kind == "stopping":
            up_counts_at_stop.append(len(host.up_jobs()))
        emit(kind, job)  # type: ignore[arg-type]

    other_host.emit = recording_emit  # type: ignore[method-assign]
    await nodes.change("two", lambda node: msgspec.structs.replace(node, is_draining=True))
    await async_wait_until("host one runs all jobs", lambda: up_counts(host, other_host) == (4, 0))
    first_count, second_count = up_counts_at_stop
    assert first_count >= 3
    assert second_count == 4
    assert (len(host.starts), len(other_host.starts)) == (4, 2)
    await nodes.change("two", lambda node: msgspec.structs.replace(node, is_draining=False))
    await client.scale("example", Scale(processes={"job": 5}))
    await async_wait_until("host two runs a job again", lambda: up_counts(host, other_host) == (4, 1))


async def test_jobs_with_a_volume_or_fixed_port_stay_on_a_drained_node(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, nodes: NodeRecords
) -> None:
    await deploy_app(client, "data", 2, volumes=(VolumeMount(name="data", path="/data"),))
    await deploy_app(client, "port", 2, ports=(Port(number=8080),))
    await async_wait_until("all jobs are up", lambda: sum(up_counts(host, other_host)) == 4)
    before = up_counts(host, other_host)
    for id in ("one", "two"):
        await nodes.change(id, lambda node: msgspec.structs.replace(node, is_draining=True))
    await asyncio.sleep(1.0)  # allow time for an unexpected move
    assert up_counts(host, other_host) == before
    assert host.stops == other_host.stops == []


async def test_build_cache_is_recreated_on_another_node_but_a_data_volume_is_not(
    client: FullControllerClient,
    host: FakeHost,
    other_host: FakeHost,
    nodes: NodeRecords,
    controller: ControllerDaemon,
    registration: AsyncExitStack,
) -> None:
    app = await deploy_app(client, "example", 0)

    async def run_job_with_volume(volume: str) -> str:
        job = NewJob(
            args=BUILD_COMMAND if volume == "build-cache" else ("x",), volumes=(VolumeMount(name=volume, path="/v"),)
        )
        return (await client.run_job(app.id, job)).host_id

    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=True))
    await async_wait_until(
        "the controller sees the drain", lambda: controller.hosts.fleet.hosts["one"].info.is_draining
    )
    assert [await run_job_with_volume("build-cache"), await run_job_with_volume("data")] == ["two", "two"]
    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=False))
    await async_wait_until(
        "the controller sees the drain end", lambda: not controller.hosts.fleet.hosts["one"].info.is_draining
    )
    assert await run_job_with_volume("build-cache") == "two"
    await registration.aclose()
    await async_wait_until("host two is removed", lambda: "two" not in controller.hosts.by_id)
    assert await run_job_with_volume("build-cache") == "one"
    with pytest.raises(VolumeUnavailable, match="volume data of app example is on node two, which is down"):
        await run_job_with_volume("data")


async def test_job_waits_for_a_node_with_its_tags_and_reports_the_reason(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, nodes: NodeRecords, controller: ControllerDaemon
) -> None:
    await deploy_app(client, "example", 2, tags={"ssd": "true"})
    await async_wait_until(
        "the hosts are known and no job has started", lambda: controller.hosts.fleet.hosts and not host.starts
    )
    reasons = await async_wait_until("the reason is published", lambda: client.wait_reasons("example"), 10)
    assert reasons == {"job": "no eligible node: has no tag ssd=true (one, two)"}
    await nodes.change("two", lambda node: msgspec.structs.replace(node, tags={"ssd": "true"}))
    await async_wait_until("the tagged host runs both jobs", lambda: up_counts(host, other_host) == (0, 2))

    async def is_reason_cleared() -> bool:
        return not await client.wait_reasons("example")

    await async_wait_until("the reason is cleared", is_reason_cleared, 10)


async def test_global_type_runs_once_on_each_node_including_new_ones(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, discovery: MemoryDiscovery
) -> None:
    app = await deploy_app(client, "agent", 1, is_global=True)
    await async_wait_until("each host runs one job", lambda: up_counts(host, other_host) == (1, 1))
    new_host = FakeHost("three", discovery.directory / "three", discovery.address)
    async with new_host.serve(), new_host.register():
        await async_wait_until(
            "the new host also runs one job", lambda: up_counts(host, other_host, new_host) == (1, 1, 1)
        )
        process = ProcessType(args=("serve", "2"), is_global=True)
        release = await new_release(client, app, processes={"job": process})
        deployment = await client.create_deployment("agent", NewDeployment(release_id=release.id))
        async with asyncio.timeout(30):
            async for event in client.deployment_events(deployment.id):
                assert event.status != "failed", event.error
        assert {job.spec.labels["release"] for fake in (host, other_host, new_host) for job in fake.up_jobs()} == {
            release.id
        }
        assert up_counts(host, other_host, new_host) == (1, 1, 1)
    with pytest.raises(Invalid, match="once on each node"):
        await client.scale("agent", Scale(processes={"job": 2}))
    await client.scale("agent", Scale(processes={"job": 0}))
    await async_wait_until("all jobs have stopped", lambda: up_counts(host, other_host) == (0, 0))


async def test_singleton_of_a_lost_host_is_replaced_only_after_the_grace_period(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, registration: AsyncExitStack, nodes: NodeRecords
) -> None:
    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=True))
    await deploy_app(client, "clock", 1, is_singleton=True)
    await deploy_app(client, "plain", 1)
    await async_wait_until("both jobs are up", lambda: up_counts(host, other_host) == (0, 2))
    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=False))
    await registration.aclose()
    lost_at_s = clock.monotonic_s()
    await async_wait_until("the ordinary job is replaced", lambda: up_counts(host) == (1,))
    assert clock.monotonic_s() - lost_at_s < SINGLETON_GRACE_S / 2

    async def is_singleton_waiting() -> bool:
        return "may still be running" in (await client.wait_reasons("clock")).get("job", "")

    await async_wait_until("the singleton is reported as waiting", is_singleton_waiting, SINGLETON_GRACE_S)
    await async_wait_until("the singleton is replaced", lambda: up_counts(host) == (2,))
    assert clock.monotonic_s() - lost_at_s > SINGLETON_GRACE_S - 0.5


async def test_singleton_is_not_replaced_while_it_is_stopping(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost
) -> None:
    await deploy_app(client, "clock", 1, is_singleton=True)
    await async_wait_until("the job is up", lambda: sum(up_counts(host, other_host)) == 1)
    first = (host.up_jobs() or other_host.up_jobs())[0]
    host.stop_delay_s = other_host.stop_delay_s = 1.0
    await client.stop_job("clock", first.spec.id)

    def count_active_jobs() -> int:
        return sum(job.status not in TERMINAL_JOB_STATUSES for fake in (host, other_host) for job in fake.jobs.values())

    max_active_job_count = 0
    async with asyncio.timeout(10):
        while first.spec.id in {job.spec.id for job in (*host.up_jobs(), *other_host.up_jobs())} or not sum(
            up_counts(host, other_host)
        ):
            max_active_job_count = max(max_active_job_count, count_active_jobs())
            await asyncio.sleep(0.01)
    assert max_active_job_count == 1


async def test_unresponsive_host_does_not_delay_other_hosts(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, registration: AsyncExitStack
) -> None:
    other_host.start_delay_s = 60.0
    await deploy_app(client, "example", 4)
    await async_wait_until("the responsive host runs its two jobs", lambda: up_counts(host) == (2,), 5)
    await deploy_app(client, "second", 1)
    await registration.aclose()
    await async_wait_until("the responsive host runs all jobs", lambda: up_counts(host) == (5,), 5)


async def test_surplus_jobs_are_stopped_when_a_lost_host_rejoins(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, registration: AsyncExitStack
) -> None:
    await deploy_app(client, "example", 4)
    await async_wait_until("each host runs two jobs", lambda: up_counts(host, other_host) == (2, 2))
    await registration.aclose()
    await async_wait_until("the remaining host runs all jobs", lambda: up_counts(host) == (4,))
    assert up_counts(other_host) == (2,)
    await registration.enter_async_context(other_host.register())
    await async_wait_until("four jobs remain", lambda: sum(up_counts(host, other_host)) == 4)
    await asyncio.sleep(0.3)
    assert sum(up_counts(host, other_host)) == 4


async def test_jobs_are_rebalanced_to_a_host_that_rejoins_without_jobs(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, registration: AsyncExitStack
) -> None:
    await registration.aclose()
    await deploy_app(client, "example", 4)
    await async_wait_until("host one runs all jobs", lambda: up_counts(host, other_host) == (4, 0))
    await registration.enter_async_context(other_host.register())
    await async_wait_until("each host runs two jobs", lambda: up_counts(host, other_host) == (2, 2), 120)
    await asyncio.sleep(balance.STABLE_AFTER_S + 2 * balance.CHECK_INTERVAL_S)  # allow time for an unexpected move
    assert up_counts(host, other_host) == (2, 2)
    assert (len(host.starts), len(other_host.starts)) == (4, 2)


async def test_jobs_avoid_an_unhealthy_node_unless_all_are_unhealthy(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, controller: ControllerDaemon
) -> None:
    for fake, name, expected in ((host, "first", (0, 2)), (other_host, "second", (1, 3))):
        await fake.report_conditions(Condition("disk", "the disk is full", blocks_placement=True))
        await async_wait_until(
            "the controller sees the condition",
            lambda id=fake.id: controller.hosts.by_id[id].conditions,  # type: ignore[misc]
        )
        await deploy_app(client, name, 2)
        await async_wait_until("the jobs are up", lambda expected=expected: up_counts(host, other_host) == expected)  # type: ignore[misc]


async def test_failed_starts_are_retried_on_another_node_and_affect_no_other_app(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost
) -> None:
    host.is_disk_full = True
    app = await deploy_app(client, "example", 2)
    await async_wait_until("host two runs both jobs", lambda: up_counts(host, other_host) == (0, 2), 10)
    assert (await client.run_job(app.id, NewJob(args=("exit",), is_detached=True))).host_id == "two"
    host.is_disk_full = False
    await deploy_app(client, "second", 2)
    await async_wait_until("another app uses both hosts", lambda: up_counts(host, other_host) == (1, 3))


async def test_a_node_is_used_again_soon_after_a_single_failed_start(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, controller: ControllerDaemon
) -> None:
    host.is_disk_full = True
    app = await deploy_app(client, "example", 1)
    await async_wait_until("host two runs the job", lambda: up_counts(host, other_host) == (0, 1), 10)
    host.is_disk_full = False
    await async_wait_until("the failure has expired", lambda: not controller.hosts.failures((app.id, "job")), 60)
    await client.scale(app.id, Scale(processes={"job": 2}))
    await async_wait_until("both hosts run a job", lambda: up_counts(host, other_host) == (1, 1), 10)


async def test_failures_on_an_unhealthy_node_are_cleared_when_it_recovers(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, controller: ControllerDaemon
) -> None:
    host.is_disk_full = True
    app = await deploy_app(client, "example", 1)
    await async_wait_until("host two runs the job", lambda: up_counts(host, other_host) == (0, 1), 10)
    await host.report_conditions(Condition("disk", "the disk is full", blocks_placement=True))
    await async_wait_until("the controller sees the condition", lambda: controller.hosts.by_id["one"].conditions)
    assert controller.hosts.failures((app.id, "job"))
    await host.report_conditions()
    await async_wait_until("the failure is cleared", lambda: not controller.hosts.failures((app.id, "job")), 10)


async def test_a_reply_from_a_host_that_has_left_is_ignored(
    controller: ControllerDaemon, other_host: FakeHost, registration: AsyncExitStack
) -> None:
    slots = controller.hosts.by_id["two"].start_slots = asyncio.Semaphore(0)
    spec = JobSpec(id="late", layers=LAYERS, args=("never-up",))
    start_task = asyncio.ensure_future(controller.hosts.start("two", spec))
    await registration.aclose()
    await async_wait_until("the host is removed", lambda: "two" not in controller.hosts.by_id)
    slots.release()
    await start_task
    assert "late" not in controller.hosts.fleet.jobs


async def test_a_host_whose_clock_is_ahead_does_not_delay_restarts(
    client: FullControllerClient, host: FakeHost
) -> None:
    await deploy_app(client, "example", 1)
    await async_wait_until("the job is up", host.up_jobs)
    ended_at = clock.now_s() + 2 * 86400
    host.emit("ended", msgspec.structs.replace(host.up_jobs()[0], status="crashed", is_up=False, ended_at=ended_at))
    await async_wait_until("the job is replaced", host.up_jobs, 10)


async def test_an_app_with_a_volume_restarts_and_runs_commands_on_its_drained_node(
    client: FullControllerClient, host: FakeHost, nodes: NodeRecords, controller: ControllerDaemon
) -> None:
    app = await deploy_app(client, "data", 1, volumes=(VolumeMount(name="data", path="/data"),))
    await async_wait_until("the job is up", host.up_jobs)
    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=True))
    await async_wait_until(
        "the controller sees the drain", lambda: controller.hosts.fleet.hosts["one"].info.is_draining
    )
    host.end(host.up_jobs()[0].spec.id)
    await async_wait_until("the job is replaced", host.up_jobs, 10)
    assert (await client.run_job(app.id, NewJob(args=("exit",), is_detached=True))).host_id == "one"


async def test_apps_with_one_job_are_rebalanced_to_a_node_that_rejoins(
    client: FullControllerClient, host: FakeHost, other_host: FakeHost, registration: AsyncExitStack
) -> None:
    await registration.aclose()
    await deploy_app(client, "data", 1, volumes=(VolumeMount(name="data", path="/data"),))
    for number in range(7):
        await deploy_app(client, f"app{number}", 1)
    await async_wait_until("host one runs all jobs", lambda: up_counts(host, other_host) == (8, 0))
    await registration.enter_async_context(other_host.register())
    async with asyncio.timeout(120):
        while up_counts(host, other_host) != (5, 3):
            assert sum(up_counts(host, other_host)) in (8, 9)
            await asyncio.sleep(0.02)
    await asyncio.sleep(balance.STABLE_AFTER_S + 2 * balance.CHECK_INTERVAL_S)  # allow time for an unexpected move
    assert (len(host.starts), len(other_host.starts)) == (8, 3)
    assert not any(spec.volumes for spec in other_host.starts)


async def test_replacement_is_kept_while_the_stop_of_the_job_it_replaces_is_in_flight(
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    other_host: FakeHost,
    nodes: NodeRecords,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await deploy_app(client, "example", 2)
    await async_wait_until("each host runs a job", lambda: up_counts(host, other_host) == (1, 1))
    stop = controller.hosts.stop

    async def undrain_and_stop(job_id: str) -> None:
        if job_id in other_host.jobs:
            await nodes.change("two", lambda node: msgspec.structs.replace(node, is_draining=False))
            await asyncio.sleep(2)
        await stop(job_id)

    monkeypatch.setattr(controller.hosts, "stop", undrain_and_stop)
    await nodes.change("two", lambda node: msgspec.structs.replace(node, is_draining=True))
    await async_wait_until("the stop has arrived", lambda: other_host.stops)
    assert not host.stops


async def test_restored_singleton_waits_for_the_job_of_a_cancelled_deployment(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app = await deploy_app(client, "example", 1, is_singleton=True)
    await async_wait_until("the singleton is up", host.up_jobs)
    release = await new_release(client, app, processes={"job": ProcessType(args=("serve",), is_singleton=True)})
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await async_wait_until("the new release starts", lambda: len(host.starts) == 2)
    host.stop_delay_s = 3
    await client.delete_app(app.id)
    await controller.backend.trash.restore(app.id)
    await async_wait_until("the old release starts again", lambda: len(host.starts) == 3)
    assert host.jobs[host.starts[1].id].status in TERMINAL_JOB_STATUSES


async def test_one_off_job_of_a_purged_app_is_stopped_when_its_node_returns(
    controller: ControllerDaemon, client: FullControllerClient, other_host: FakeHost, registration: AsyncExitStack
) -> None:
    app = await client.app((await deploy_app(client, "example", 0)).id)
    _, spec = await controller.jobs.place(app, NewJob(args=("serve",), is_detached=True))
    await controller.jobs.start("two", spec)
    await registration.aclose()
    await async_wait_until("the node is lost", lambda: "two" not in controller.hosts.by_id)
    await controller.store.delete_app(app)
    await asyncio.sleep(2 * gc.GC_INTERVAL_S)
    await registration.enter_async_context(other_host.register())
    await asyncio.sleep(2 * gc.GC_INTERVAL_S)
    assert other_host.stops == [spec.id]
