"""Team quotas and the maximum per job, through the API of real controllers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from controller import tables
from controller.cli.limit import amount_texts, with_amounts
from controller.daemon import ControllerDaemon
from controller.model.cron import Schedule
from controller.model.deployments import NewDeployment
from controller.model.errors import LimitExceeded
from controller.model.formations import Scale
from controller.model.quotas import Quota, QuotaStatus
from controller.model.releases import ProcessType
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Invalid
from discovery.wire.http.client import HttpClient
from hostd.types.limits import MIB, Resources
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect
from tests.support.memory_store import MemoryDiscovery

GIB = 1024 * MIB
JOB = {"args": ["serve"], "is_detached": True}


@pytest.fixture
async def http(controller: ControllerDaemon, client: FullControllerClient, host: FakeHost) -> AsyncIterator[HttpClient]:
    """A cluster admin. Team red has the app `example` with two jobs."""
    await running_app(client, host, 2)
    async with connect(controller, KEY) as http:
        await http.request("POST", "/teams", body={"name": "red"})
        await http.request("PUT", "/apps/example/team", body={"team": "red"})
        yield http


async def set_quota(http: HttpClient, **limits: int) -> None:
    await http.request("PUT", "/quotas/red", body=limits)


async def usage(http: HttpClient) -> dict[str, int]:
    return (await http.request("GET", "/teams/red/quota", into=QuotaStatus)).usage


async def deploy(client: FullControllerClient, resources: Resources) -> None:
    processes = {"web": ProcessType(args=("serve",), resources=resources)}
    release = await new_release(client, await client.app("example"), processes=processes)
    await client.create_deployment("example", NewDeployment(release_id=release.id))


async def test_each_quota_refuses_every_way_to_grow(
    http: HttpClient, client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 1, "outside")
    await http.request(
        "POST", "/apps/example/schedules", body={"name": "a", "cron_expression": "@yearly", "args": ["a"]}
    )
    used = await usage(http)
    assert list(used.values()) == [2 * GIB, 2000, 8 * GIB, 2048, 2]
    for name, amount in used.items():
        await set_quota(http, **{name: amount})
        for method, path, body in (
            ("PUT", "/apps/example/scale", {"processes": {"web": 3}}),
            ("PUT", "/apps/example/autoscaling/web", {"min_count": 1, "max_count": 3}),
            ("POST", "/apps/example/jobs", JOB),
            ("POST", "/apps/example/schedules/a/runs", None),
            ("POST", "/apps/example/resources", {"provider": "redis"}),
            ("PUT", "/apps/outside/team", {"team": "red"}),
        ):
            with pytest.raises(LimitExceeded, match="team red would use"):
                await http.request(method, path, body=body)
    for labels in ({"purpose": "build"}, {"volume_backup": "data"}):
        await http.request("POST", "/apps/example/jobs", body=JOB | {"labels": labels})
    assert await usage(http) == used
    await set_quota(http)
    await client.scale("example", Scale(processes={"web": 3}))


async def test_team_above_its_quota_keeps_running_and_can_deploy_and_shrink(
    http: HttpClient, client: FullControllerClient, host: FakeHost
) -> None:
    await set_quota(http, memory_bytes=0)
    with pytest.raises(LimitExceeded, match="memory=4G, and its quota is 0G"):
        await deploy(client, Resources(memory_bytes=2 * GIB))
    await deploy(client, Resources(memory_bytes=GIB // 2))
    assert (await usage(http))["memory_bytes"] == 2 * GIB, "the deployment may still be rolled back"
    await asyncio.sleep(30)
    assert ((await usage(http))["memory_bytes"], len(host.up_jobs())) == (GIB, 2)
    await client.scale("example", Scale(processes={"web": 1}))


async def test_scheduled_run_above_the_quota_fails_once(http: HttpClient) -> None:
    await set_quota(http, job_count=2)
    body = {"name": "a", "cron_expression": "* * * * *", "args": ["a"]}
    schedule = await http.request("POST", "/apps/example/schedules", body=body, into=Schedule)
    await asyncio.sleep(schedule.due_at - clock.now_s() + 30)
    (schedule,) = await http.request("GET", "/apps/example/schedules", into=list[Schedule])
    assert [(run.state, "its quota is 2" in run.reason) for run in schedule.runs] == [("failed", True)]


async def test_concurrent_requests_to_two_controllers_stay_within_the_quota(
    http: HttpClient, discovery: MemoryDiscovery, host: FakeHost
) -> None:
    await set_quota(http, job_count=3)
    async with running_controller(discovery, "other") as other, connect(other, KEY) as other_http:
        await asyncio.sleep(2)
        requests = [caller.request("POST", "/apps/example/jobs", body=JOB) for caller in (http, other_http) * 3]
        results = await asyncio.gather(*requests, return_exceptions=True)
    assert sum(isinstance(result, LimitExceeded) for result in results) == 5
    assert len(host.starts) == 3


async def test_volumes_and_databases_count_until_they_are_purged(
    http: HttpClient, client: FullControllerClient
) -> None:
    await set_quota(http, disk_bytes=24 * GIB)
    await http.request(
        "POST", "/apps/example/resources", body={"provider": "redis", "name": "red-cache", "volume_bytes": GIB}
    )
    await http.request("POST", "/apps/example/jobs", body=JOB | {"volumes": [{"name": "data", "path": "/data"}]})
    with pytest.raises(LimitExceeded, match="disk=25G"):
        await http.request("POST", "/resources/red-cache/limits", body={"volume_bytes": 3 * GIB})
    app = await client.app("example")
    await http.request("DELETE", "/apps/example?volumes")
    await asyncio.sleep(30)
    assert (await usage(http))["disk_bytes"] == 11 * GIB
    await set_quota(http, disk_bytes=12 * GIB)
    with pytest.raises(LimitExceeded, match="disk=19G"):
        await http.request("POST", f"/deleted-apps/{app.id}/restore")
    await http.request("POST", f"/deleted-apps/{app.id}/restore?stopped")
    await http.request("DELETE", "/apps/example?volumes&purge")
    assert not any((await usage(http)).values())


async def test_unreadable_quota_allows_only_shrinking(
    http: HttpClient, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    await controller.store.raw.put(tables.QUOTAS.key((await client.app("example")).team_id or ""), b"{")
    with pytest.raises(RecordUnreadable):
        await client.scale("example", Scale(processes={"web": 3}))
    await client.scale("example", Scale(processes={"web": 1}))


async def test_maximum_per_job_refuses_only_new_limits(http: HttpClient, client: FullControllerClient) -> None:
    with pytest.raises(LimitExceeded, match="maximum per job is 16384"):
        await deploy(client, Resources(pids_max=4_000_000))
    with pytest.raises(LimitExceeded, match="CPU weight 4097"):
        await deploy(client, Resources(cpu_weight=4097))
    await deploy(client, Resources(pids_max=5000, cpu_weight=4096))
    await asyncio.sleep(30)
    with pytest.raises(Invalid, match="below the default"):
        await http.request("PUT", "/cluster/job-maximum", body={"memory_bytes": MIB})
    await http.request("PUT", "/cluster/job-maximum", body={"process_count": 2000, "memory_bytes": GIB})
    await deploy(client, Resources(pids_max=5000))
    for path, body in (
        ("jobs", JOB | {"resources": {"swap_bytes": GIB, "is_batch": True}}),
        ("resources", {"provider": "redis", "memory_bytes": 2 * GIB}),
    ):
        with pytest.raises(LimitExceeded, match="memory=2G, and the maximum per job is 1G"):
            await http.request("POST", f"/apps/example/{path}", body=body)


def test_command_line_amounts() -> None:
    quota = with_amounts(Quota(disk_bytes=1, job_count=7), ("memory=1536M", "cpu=1.5", "disk=none", "processes=0"))
    assert [text for _, text in amount_texts(quota)] == ["1536M", "1.5", "none", "0", "7"]
    for assignment in ("memory=512", "jobs=1.5", "cpu=", "ports=1"):
        with pytest.raises(Invalid):
            with_amounts(quota, (assignment,))
