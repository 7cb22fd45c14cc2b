"""Several hosts: drained, tagged, lost, slow, new; jobs that run on each of them, and such that never run twice."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import msgspec
import pytest

from controller.daemon import Controller
from controller.errors import VolumeUnavailable
from controller.scheduler import loop
from controller.scheduler.hosts import SETTLED_S
from controller.types import App, NewApp, NewDeployment, NewJob, ProcessType, Scale
from discovery.client import Store
from discovery.wire import clock
from discovery.wire.errors import Invalid
from hostd.client import Nodes
from hostd.types import ENDED, Condition, JobSpec, Node, Port, VolumeMount
from tests.controller.client import ControllerClient
from tests.controller.conftest import DiscoveryDaemon, new_release
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until


@pytest.fixture
async def nodes(raw: Store) -> Nodes:
    nodes = Nodes(raw)
    for id in ("one", "two"):
        await nodes.add(Node(id=id, address="127.0.0.1"))
    return nodes


@pytest.fixture
async def gone(host: FakeHost, controller: Controller, discovery: DiscoveryDaemon) -> AsyncIterator[AsyncExitStack]:
    """Closing this takes host `two` out of discovery, as the end of its lease does; its jobs run on."""
    async with AsyncExitStack() as stack:
        yield stack


@pytest.fixture
async def other(controller: Controller, discovery: DiscoveryDaemon, gone: AsyncExitStack) -> AsyncIterator[FakeHost]:
    other = FakeHost("two", discovery.directory / "two", discovery.address)
    async with other.served():
        await gone.enter_async_context(other.registered())
        await async_wait_until(
            "both are known", lambda: len(controller.hosts.fleet.with_tags({}, is_reachable=True)) == 2
        )
        yield other
        await gone.aclose()


async def running(client: ControllerClient, name: str, count: int, **how: object) -> App:
    app = await client.create_app(NewApp(name=name))
    process = msgspec.structs.replace(ProcessType(args=("serve",)), **how)
    release = await new_release(client, app, processes={"job": process})
    await client.create_deployment(name, NewDeployment(release_id=release.id))
    await client.scale(name, Scale(processes={"job": count}))
    return app


def ups(*hosts: FakeHost) -> tuple[int, ...]:
    return tuple(len(host.up()) for host in hosts)


async def test_the_jobs_of_a_drained_node_move_and_are_never_fewer(
    client: ControllerClient, host: FakeHost, other: FakeHost, nodes: Nodes
) -> None:
    await running(client, "example", 4)
    await async_wait_until("two on each", lambda: ups(host, other) == (2, 2))
    stopped: list[int] = []
    emit = other.emit

    def watched(kind: str, job: object) -> None:
        if kind == "stopping":
            stopped.append(len(host.up()))
        emit(kind, job)  # type: ignore[arg-type]

    other.emit = watched  # type: ignore[method-assign]
    await nodes.change("two", lambda node: msgspec.structs.replace(node, is_draining=True))
    await async_wait_until("all are on the other", lambda: ups(host, other) == (4, 0))
    assert [up + 1 - number for number, up in enumerate(stopped, 1)] >= [3, 3]
    assert (len(host.starts), len(other.starts)) == (4, 2)
    await nodes.change("two", lambda node: msgspec.structs.replace(node, is_draining=False))
    await client.scale("example", Scale(processes={"job": 5}))
    await async_wait_until("it has jobs again", lambda: ups(host, other) == (4, 1))


async def test_a_volume_and_a_fixed_port_stay_on_a_drained_node(
    client: ControllerClient, host: FakeHost, other: FakeHost, nodes: Nodes
) -> None:
    await running(client, "data", 2, volumes=(VolumeMount(name="data", path="/data"),))
    await running(client, "port", 2, ports=(Port(number=8080),))
    await async_wait_until("all are up", lambda: sum(ups(host, other)) == 4)
    before = ups(host, other)
    for id in ("one", "two"):
        await nodes.change(id, lambda node: msgspec.structs.replace(node, is_draining=True))
    await asyncio.sleep(1.0)  # what must not happen has this long to happen
    assert ups(host, other) == before
    assert host.stops == other.stops == []


async def test_a_build_goes_on_elsewhere_without_its_cache_and_data_does_not(
    client: ControllerClient,
    host: FakeHost,
    other: FakeHost,
    nodes: Nodes,
    controller: Controller,
    gone: AsyncExitStack,
) -> None:
    app = await running(client, "example", 0)

    async def run(volume: str) -> str:
        job = NewJob(args=("x",), volumes=(VolumeMount(name=volume, path="/v"),))
        return (await client.run_job(app.id, job)).host_id

    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=True))
    await async_wait_until("it is known", lambda: controller.hosts.fleet.hosts["one"].facts.is_draining)
    assert [await run("build-cache"), await run("data")] == ["two", "two"]
    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=False))
    await async_wait_until("it is known", lambda: not controller.hosts.fleet.hosts["one"].facts.is_draining)
    assert await run("build-cache") == "two"
    await gone.aclose()
    await async_wait_until("it is gone", lambda: "two" not in controller.hosts.all)
    assert await run("build-cache") == "one"
    with pytest.raises(VolumeUnavailable, match="volume data of app example is on node two, which is down"):
        await run("data")


async def test_a_job_waits_for_a_node_with_its_tags_and_people_read_why(
    client: ControllerClient, host: FakeHost, other: FakeHost, nodes: Nodes, controller: Controller
) -> None:
    await running(client, "example", 2, tags={"ssd": "true"})
    await async_wait_until("it waits", lambda: controller.hosts.fleet.hosts and not host.starts)
    async with asyncio.timeout(10):
        while not (why := await client.waiting("example")):
            await asyncio.sleep(0.02)
    assert why == {"job": "no node can take it: has no tag ssd=true (one, two)"}
    await nodes.change("two", lambda node: msgspec.structs.replace(node, tags={"ssd": "true"}))
    await async_wait_until("both are there", lambda: ups(host, other) == (0, 2))
    async with asyncio.timeout(10):
        while await client.waiting("example"):
            await asyncio.sleep(0.02)


async def test_a_global_type_runs_once_on_each_node_also_on_one_that_comes_later(
    client: ControllerClient, host: FakeHost, other: FakeHost, discovery: DiscoveryDaemon
) -> None:
    app = await running(client, "agent", 1, is_global=True)
    await async_wait_until("one on each", lambda: ups(host, other) == (1, 1))
    late = FakeHost("three", discovery.directory / "three", discovery.address)
    async with late.served(), late.registered():
        await async_wait_until("the new one has it, too", lambda: ups(host, other, late) == (1, 1, 1))
        process = ProcessType(args=("serve", "2"), is_global=True)
        release = await new_release(client, app, processes={"job": process})
        deployment = await client.create_deployment("agent", NewDeployment(release_id=release.id))
        async with asyncio.timeout(30):
            async for event in client.deployment_events(deployment.id):
                assert event.status != "failed", event.error
        assert {job.spec.labels["release"] for each in (host, other, late) for job in each.up()} == {release.id}
        assert ups(host, other, late) == (1, 1, 1)
    with pytest.raises(Invalid, match="once on each node"):
        await client.scale("agent", Scale(processes={"job": 2}))
    await client.scale("agent", Scale(processes={"job": 0}))
    await async_wait_until("none", lambda: ups(host, other) == (0, 0))


async def test_a_singleton_starts_elsewhere_only_when_the_lost_host_has_surely_ended_it(
    client: ControllerClient, host: FakeHost, other: FakeHost, gone: AsyncExitStack, nodes: Nodes
) -> None:
    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=True))
    await running(client, "clock", 1, is_singleton=True)
    await running(client, "plain", 1)
    await async_wait_until("both are up", lambda: ups(host, other) == (0, 2))
    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=False))
    await gone.aclose()
    lost_at = clock.monotonic_s()
    await async_wait_until("the plain one is replaced", lambda: ups(host) == (1,))
    assert clock.monotonic_s() - lost_at < SETTLED_S / 2
    async with asyncio.timeout(SETTLED_S):
        while "may still run" not in (await client.waiting("clock")).get("job", ""):
            await asyncio.sleep(0.02)
    await async_wait_until("and then the singleton", lambda: ups(host) == (2,))
    assert clock.monotonic_s() - lost_at > SETTLED_S - 0.5


async def test_a_singleton_is_not_replaced_while_it_still_stops(
    client: ControllerClient, host: FakeHost, other: FakeHost
) -> None:
    await running(client, "clock", 1, is_singleton=True)
    await async_wait_until("it is up", lambda: sum(ups(host, other)) == 1)
    first = (host.up() or other.up())[0]
    host.stop_delay_s = other.stop_delay_s = 1.0
    await client.stop_job("clock", first.spec.id)

    def alive() -> int:
        return sum(job.status not in ENDED for each in (host, other) for job in each.jobs.values())

    most = 0
    async with asyncio.timeout(10):
        while first.spec.id in {job.spec.id for job in (*host.up(), *other.up())} or not sum(ups(host, other)):
            most = max(most, alive())
            await asyncio.sleep(0.01)
    assert most == 1


async def test_a_host_that_does_not_answer_holds_up_nobody(
    client: ControllerClient, host: FakeHost, other: FakeHost, gone: AsyncExitStack
) -> None:
    other.start_delay_s = 60.0
    await running(client, "example", 4)
    await async_wait_until("its half is up", lambda: ups(host) == (2,), 5)
    await running(client, "second", 1)
    await gone.aclose()
    await async_wait_until("and the rest, once it is gone", lambda: ups(host) == (5,), 5)


async def test_a_host_that_returns_with_its_old_jobs_ends_what_is_too_much(
    client: ControllerClient, host: FakeHost, other: FakeHost, gone: AsyncExitStack
) -> None:
    await running(client, "example", 4)
    await async_wait_until("two on each", lambda: ups(host, other) == (2, 2))
    await gone.aclose()
    await async_wait_until("all on the one that is left", lambda: ups(host) == (4,))
    assert ups(other) == (2,)
    await gone.enter_async_context(other.registered())
    await async_wait_until("four in all", lambda: sum(ups(host, other)) == 4)
    await asyncio.sleep(0.3)
    assert sum(ups(host, other)) == 4


async def test_a_host_that_returns_empty_gets_its_share_again(
    client: ControllerClient,
    host: FakeHost,
    other: FakeHost,
    gone: AsyncExitStack,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(loop, "SPREAD_S", 0.5)
    monkeypatch.setattr(loop, "COMPARE_S", 0.5)
    await gone.aclose()
    await running(client, "example", 4)
    await async_wait_until("all on one", lambda: ups(host, other) == (4, 0))
    await gone.enter_async_context(other.registered())
    await async_wait_until("two on each", lambda: ups(host, other) == (2, 2))
    await asyncio.sleep(1.5)  # nothing moves to and fro
    assert ups(host, other) == (2, 2)
    assert (len(host.starts), len(other.starts)) == (4, 2)


async def test_jobs_avoid_a_sick_node_unless_all_are_sick(
    client: ControllerClient, host: FakeHost, other: FakeHost, controller: Controller
) -> None:
    for each, name, expected in ((host, "first", (0, 2)), (other, "second", (1, 3))):
        await each.report(Condition("disk", "the disk is full", blocks_placement=True))
        await async_wait_until("it is known", lambda id=each.id: controller.hosts.all[id].conditions)  # type: ignore[misc]
        await running(client, name, 2)
        await async_wait_until("they are up", lambda expected=expected: ups(host, other) == expected)  # type: ignore[misc]


async def test_failed_starts_are_retried_on_another_node_and_affect_no_other_app(
    client: ControllerClient, host: FakeHost, other: FakeHost
) -> None:
    host.is_full = True
    app = await running(client, "example", 2)
    await async_wait_until("both are on the other", lambda: ups(host, other) == (0, 2), 10)
    assert (await client.run_job(app.id, NewJob(args=("exit",), is_detached=True))).host_id == "two"
    host.is_full = False
    await running(client, "second", 2)
    await async_wait_until("another app uses both", lambda: ups(host, other) == (1, 3))


async def test_a_node_is_used_again_soon_after_a_single_failed_start(
    client: ControllerClient, host: FakeHost, other: FakeHost, controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.is_full = True
    app = await running(client, "example", 1)
    await async_wait_until("it is on the other", lambda: ups(host, other) == (0, 1), 10)
    host.is_full = False
    monkeypatch.setattr("controller.scheduler.hosts.FAILURE_MEMORY_S", 1.0)
    await async_wait_until("the failure is forgotten", lambda: not controller.hosts.failures((app.id, "job")))
    await client.scale(app.id, Scale(processes={"job": 2}))
    await async_wait_until("both are used", lambda: ups(host, other) == (1, 1), 10)


async def test_failures_on_a_sick_node_are_forgotten_when_it_recovers(
    client: ControllerClient, host: FakeHost, other: FakeHost, controller: Controller
) -> None:
    host.is_full = True
    app = await running(client, "example", 1)
    await async_wait_until("it is on the other", lambda: ups(host, other) == (0, 1), 10)
    await host.report(Condition("disk", "the disk is full", blocks_placement=True))
    await async_wait_until("it is known", lambda: controller.hosts.all["one"].conditions)
    assert controller.hosts.failures((app.id, "job"))
    await host.report()
    await async_wait_until("the failure is forgotten", lambda: not controller.hosts.failures((app.id, "job")), 10)


async def test_a_reply_from_a_host_that_has_left_is_ignored(
    controller: Controller, other: FakeHost, gone: AsyncExitStack
) -> None:
    slots = controller.hosts.all["two"].starts = asyncio.Semaphore(0)
    starting = asyncio.ensure_future(controller.hosts.start("two", JobSpec(id="late", layers=(), args=("slow",))))
    await gone.aclose()
    await async_wait_until("the host has left", lambda: "two" not in controller.hosts.all)
    slots.release()
    await starting
    assert "late" not in controller.hosts.fleet.jobs


async def test_a_host_whose_clock_is_ahead_does_not_delay_restarts(client: ControllerClient, host: FakeHost) -> None:
    await running(client, "example", 1)
    await async_wait_until("it is up", host.up)
    ended_at = clock.now_s() + 2 * 86400
    host.emit("ended", msgspec.structs.replace(host.up()[0], status="crashed", is_up=False, ended_at=ended_at))
    await async_wait_until("it is replaced", host.up, 10)


async def test_an_app_with_a_volume_restarts_and_runs_commands_on_its_drained_node(
    client: ControllerClient, host: FakeHost, nodes: Nodes, controller: Controller
) -> None:
    app = await running(client, "data", 1, volumes=(VolumeMount(name="data", path="/data"),))
    await async_wait_until("it is up", host.up)
    await nodes.change("one", lambda node: msgspec.structs.replace(node, is_draining=True))
    await async_wait_until("it is known", lambda: controller.hosts.fleet.hosts["one"].facts.is_draining)
    host.end(host.up()[0].spec.id)
    await async_wait_until("it is replaced", host.up, 10)
    assert (await client.run_job(app.id, NewJob(args=("exit",), is_detached=True))).host_id == "one"


async def test_apps_with_one_job_spread_over_a_node_that_returns(
    client: ControllerClient, host: FakeHost, other: FakeHost, gone: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("SPREAD_S", "COMPARE_S", "REBALANCE_S"):
        monkeypatch.setattr(loop, name, 0.2)
    await gone.aclose()
    await running(client, "data", 1, volumes=(VolumeMount(name="data", path="/data"),))
    for number in range(7):
        await running(client, f"app{number}", 1)
    await async_wait_until("all on one", lambda: ups(host, other) == (8, 0))
    await gone.enter_async_context(other.registered())
    async with asyncio.timeout(30):
        while ups(host, other) != (5, 3):
            assert sum(ups(host, other)) in (8, 9)
            await asyncio.sleep(0.005)
    await asyncio.sleep(1.5)  # nothing moves back
    assert (len(host.starts), len(other.starts)) == (8, 3)
    assert not any(spec.volumes for spec in other.starts)
