"""The replacement of unhealthy web jobs, and what their health checks are told."""

from __future__ import annotations

import asyncio

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import NewApp
from controller.model.deployments import NewDeployment
from controller.model.formations import Scale
from controller.model.releases import ProcessType
from controller.model.routes import NewRoute
from discovery import clock
from discovery.client import Store
from hostd import cluster_version
from hostd.tables import CLUSTER_VERSION
from hostd.types.cluster import ClusterVersion
from hostd.types.health import HealthCheck
from hostd.types.network import Port
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until


async def seconds_until_stops(host: FakeHost, count: int, *, keeps_failing: bool = False) -> list[int]:
    """Make all jobs unhealthy, and return when each of the next stops is requested."""
    started_s, times_s = clock.monotonic_s(), list[int]()
    host.stops.clear()
    for job in host.up_jobs():
        host.fail_check(job.spec.id)
    async with asyncio.timeout(2000):
        while len(times_s) < count:
            await asyncio.sleep(1)
            times_s += [round(clock.monotonic_s() - started_s)] * (len(host.stops) - len(times_s))
            for job in host.up_jobs() if keeps_failing else ():
                host.fail_check(job.spec.id)
    return times_s


async def test_all_jobs_are_replaced_after_two_minutes_if_that_helps(
    client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 3)
    assert await seconds_until_stops(host, 3) == pytest.approx([120] * 3, abs=5)
    await async_wait_until("three jobs are up", lambda: len(host.up_jobs()) == 3)


async def test_delay_doubles_while_replacements_fail_and_is_reset_later(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    port = Port(service="example-web", check=HealthCheck(down_timeout_s=20))
    release = await new_release(client, app, processes={"web": ProcessType(args=("serve",), ports=(port,))})
    await client.create_deployment(app.id, NewDeployment(release_id=release.id, processes={"web": 1}))
    await asyncio.sleep(5)
    assert host.starts[0].ports[0].check == HealthCheck(kind="http-any")
    assert await seconds_until_stops(host, 3, keeps_failing=True) == pytest.approx([20, 60, 140], abs=8)
    await client.scale(app.id, Scale(processes={"web": 0}))
    await asyncio.sleep(5)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await asyncio.sleep(5)
    assert await seconds_until_stops(host, 1) == pytest.approx([20], abs=3)
    await asyncio.sleep(610)
    assert await seconds_until_stops(host, 1) == pytest.approx([20], abs=3)


async def test_failing_job_is_replaced_although_it_regains_traffic_whenever_its_peer_fails(
    client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 2)
    job_id = host.up_jobs()[0].spec.id
    for is_up in (False, True, False, True, False):
        host.fail_check(job_id, is_up=is_up)
        assert not host.stops
        await asyncio.sleep(25)
    assert len(host.stops) == 1
    assert job_id not in {job.spec.id for job in host.up_jobs()}


async def test_database_outage_restarts_few_jobs(
    client: FullControllerClient, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    await running_app(client, host, 5)
    simulate = host._simulate
    monkeypatch.setattr(host, "_simulate", lambda spec: simulate(replace(spec, args=("never-up",))))
    assert await seconds_until_stops(host, 3) == pytest.approx([120, 360, 840], abs=8)


async def test_jobs_that_all_answer_with_errors_are_not_replaced(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, 2)
    for job in host.up_jobs():
        host.fail_check(job.spec.id, is_up=True)
    await asyncio.sleep(300)
    assert host.stops == []


async def test_new_jobs_get_the_routed_urls_once_every_node_accepts_them(
    client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    app = await running_app(client, host, 1)
    for new in (NewRoute(domain="*.shop.test"), NewRoute(domain="shop.test")):
        await client.add_route(app.id, new)
    await asyncio.sleep(5)
    assert len(host.starts) == 1

    await client.scale(app.id, Scale(processes={"web": 2}))
    await asyncio.sleep(5)
    first, *others = host.starts[-1].routed_urls or ()
    assert (first.url, first.is_alias) == ("https://shop.test/", False)
    assert ("https://www.shop.test/", True) in [(item.url, item.is_alias) for item in others]

    await CLUSTER_VERSION.put(raw_store, "", ClusterVersion(number=cluster_version.OLDEST_SUPPORTED))
    await client.scale(app.id, Scale(processes={"web": 3}))
    await asyncio.sleep(5)
    assert (len(host.starts), host.starts[-1].routed_urls) == (3, UNSET)
