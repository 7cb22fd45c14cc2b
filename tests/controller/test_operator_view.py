"""Tests of how the controller reports failing apps and down nodes, and cleans up after deleted apps."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from controller.daemon import ControllerDaemon
from controller.model.errors import AppJobNotFound
from controller.model.routes import NewRoute
from controller.server import logs
from discovery.client import Store
from hostd.client import NodeRecords
from hostd.tables import PROBLEMS
from hostd.types.cluster import Node
from hostd.types.logs import LogLine
from router.errors import InvalidRoute
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.controller.loops.scheduler.support import deploy_app
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


async def test_failing_and_waiting_apps_are_published_as_conditions(
    client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    async def wait_for_conditions(expected: set[tuple[str, str]]) -> None:
        async with asyncio.timeout(20):
            async for _ in raw_store.watch(PROBLEMS.key("controller/")):
                by_app = (await PROBLEMS.list(raw_store, "controller/")).complete().values()
                if {(condition.kind, condition.app) for (condition,) in by_app} == expected:
                    return

    await running_app(client, host)
    await deploy_app(client, "picky", 1, tags={"ssd": "true"})
    await deploy_app(client, "broken", 1, args=("crash", "7"))
    await wait_for_conditions({("app-waiting", "picky"), ("app-failing", "broken")})
    await client.delete_app("picky")
    await client.delete_app("broken")
    await wait_for_conditions(set())


async def test_down_node_is_reported_and_drops_deleted_app_logs_after_rejoining(
    client: FullControllerClient,
    controller: ControllerDaemon,
    host: FakeHost,
    discovery: MemoryDiscovery,
    raw_store: Store,
) -> None:
    for id in ("one", "two"):
        await NodeRecords(raw_store).add(Node(id=id, address="127.0.0.1"))
    other_host = FakeHost("two", discovery.directory / "two", discovery.address)
    async with other_host.serve():
        async with other_host.register():
            await async_wait_until(
                "both hosts are reachable", lambda: len(controller.hosts.fleet.with_tags({}, only_reachable=True)) == 2
            )
            app = await deploy_app(client, "example", 2)
            await async_wait_until("each host runs a job", lambda: host.up_jobs() and other_host.up_jobs())
            job_id = other_host.up_jobs()[0].spec.id
        await async_wait_until("the controller has removed host two", lambda: "two" not in controller.hosts.by_id)
        assert [line.text async for line in client.log("example")] == [logs.missing_node_warning("two").text]
        states = {job.id: job.state for job in await controller.jobs.list_jobs(app, include_ended=True)}
        assert states[job_id] == "lost"
        with pytest.raises(AppJobNotFound, match="node two"):
            await anext(client.log("example", job=job_id))
        await client.delete_app("example", purges=True)
        await async_wait_until("host one has removed the app's jobs", lambda: not host.jobs)
        await async_wait_until(
            "the record of the deleted app is removed", lambda: app.id not in controller.desired.deleted_apps
        )
        async with other_host.register():
            await async_wait_until("host two has removed the app's jobs", lambda: not other_host.jobs)


async def test_log_lines_are_ordered_by_skew_corrected_time() -> None:
    async def lines(job_id: str, *times_s: float) -> AsyncIterator[LogLine]:
        for n, time_s in enumerate(times_s):
            yield LogLine(job_id=job_id, sequence=n, timestamp=time_s, stream=1, text=f"{job_id}{n}")

    sources = [(1000.0, lines("a", 900, 990)), (1000.0, lines("b", 910, 99_000)), (5000.0, lines("c", 4950))]
    assert [line.text async for line in logs.merge(sources)] == ["a0", "b0", "b1", "c0", "a1"]


@pytest.mark.parametrize("port", [1113, 1114, 1115, 4001, 55000])
async def test_tcp_route_cannot_use_a_platform_port(client: FullControllerClient, host: FakeHost, port: int) -> None:
    await running_app(client, host, 1)
    with pytest.raises(InvalidRoute):
        await client.add_route("example", NewRoute(kind="tcp", port=port))
