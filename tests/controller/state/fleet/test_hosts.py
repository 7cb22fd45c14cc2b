"""The controller's view of hosts and their jobs, without a scheduler that reacts to it."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller.server.logs import history, missing_node_warning
from controller.state.fleet.hosts import FAILURE_PENALTY_S, SINGLETON_GRACE_S
from controller.state.fleet.observed import HostInfo
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Services
from discovery.types import Instance
from discovery.wire.errors import NotFound
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import (
    report_jobs,
    tracking,
    web_job,
)
from tests.controller.state.support import APP
from tests.support.memory_store import MemoryDiscovery


async def test_penalty_doubles_with_each_node_fault_of_a_workload(store: ControllerStore, host: FakeHost) -> None:
    async with tracking(store, host) as (_, hosts):
        failed, out_of_memory = web_job("a", status="failed"), web_job("b", status="crashed", end_reason="oom")
        await report_jobs(
            host, web_job("a"), failed, replace(failed, ended_at=1), out_of_memory, web_job("c", status="crashed")
        )
        assert not hosts.failures((APP.id, "worker"))
        await asyncio.sleep(2 * FAILURE_PENALTY_S - 5)
        assert hosts.failures((APP.id, "web")) == {"one": 2}
        await asyncio.sleep(10)
        assert not hosts.failures((APP.id, "web"))


async def test_rejections_of_one_app_do_not_displace_another_apps(store: ControllerStore, host: FakeHost) -> None:
    async with tracking(store, host) as (_, hosts):
        hosts.record_rejection(web_job("own", status="failed"))
        for number in range(150):
            hosts.record_rejection(web_job(str(number), {"app": "noisy"}, status="failed"))
        assert (len(hosts.jobs_of(APP.id)), len(hosts.jobs_of("noisy"))) == (1, 99)
        assert not any(job.spec.args or job.spec.layers for job in hosts.jobs_of("noisy"))


async def test_job_keeps_its_age_and_stays_ended(store: ControllerStore, host: FakeHost) -> None:
    now_s, start_s = clock.now_s(), clock.monotonic_s()
    job = web_job("a", created_at=now_s - 900, started_at=now_s - 600)
    await report_jobs(host, job)
    async with tracking(store, host) as (_, hosts):
        times = hosts.times(job)
        assert (start_s - times.created_s, start_s - times.changed_s) == pytest.approx((900, 600), abs=5)
        assert not times.is_change_observed
        await report_jobs(host, replace(job, status="stopping"), replace(job, status="done"), job)
        assert (hosts.times(job).created_s, hosts.times(job).is_change_observed) == (times.created_s, True)
        assert (hosts.was_stop_requested("a"), hosts.fleet.jobs) == (True, {})
        await report_jobs(host, web_job("b"), web_job("c"))
        hosts.fleet.put(hosts.fleet.jobs["b"]._replace(id="unconfirmed"))
        hosts.drop_unconfirmed_jobs()
        for id in "ac":
            host.emit("removed", host.jobs[id])
        await asyncio.sleep(0.1)
        assert (hosts.was_stop_requested("a"), list(hosts.fleet.jobs)) == (False, ["b"])


async def test_registered_host_that_never_answers_is_down(store: ControllerStore, host: FakeHost) -> None:
    silent_host = Instance(
        id="two",
        service="hostd",
        host="10.0.0.2",
        port=1,
        meta={"url": f"unix://{host.run_dir}/none", "cpus": "4", "memory_bytes": "9"},
    )
    async with Services(host.discoverd) as services:
        await services.register(silent_host)
    async with tracking(store, host) as (_, hosts):
        assert (hosts.have_all_hosts_reported(30), hosts.have_all_hosts_reported(0)) == (False, True)
        assert hosts.fleet.hosts["two"].info == HostInfo(cpus=4, memory_bytes=9, is_reachable=False)
        assert (hosts.fleet.with_tags({}), hosts.fleet.with_tags({}, only_reachable=True)) == (["one", "two"], ["one"])
        await NodeRecords(store.raw).add(Node(id="old", address="10.0.0.3", is_superseded=True))
        await asyncio.sleep(SINGLETON_GRACE_S)
        assert [(hosts.node_state(id), hosts.node_address(id)) for id in ("one", "two", "old", "x")] == [
            ("up", "127.0.0.1"),
            ("down", "10.0.0.2"),
            ("removed", "10.0.0.3"),
            ("removed", ""),
        ]
        warnings = [missing_node_warning(id).text for id in ("old", "two")]
        assert [line.text async for line in history(hosts, {}, None)] == warnings
        assert hosts.singleton_delay_s() == 0
        host.jobs["unseen"] = web_job("unseen")
        await hosts.fence()
        assert hosts.job("unseen")
        assert hosts.singleton_delay_s() > 0


async def test_reconnect_drops_removed_jobs_and_a_lost_host_keeps_its_last_ones(
    store: ControllerStore, discovery: MemoryDiscovery
) -> None:
    before, after = (FakeHost("one", discovery.directory, discovery.address) for _ in range(2))
    await report_jobs(before, web_job("kept"), web_job("removed"))
    await report_jobs(after, web_job("kept"))
    instance = Instance(id="one", service="hostd", host="10.0.0.1", port=1, meta={"url": f"unix://{before.socket}"})
    async with Services(discovery.address) as services, tracking(store, before) as (_, hosts):
        await services.register(instance)
        await asyncio.sleep(1)
        assert hosts.have_all_hosts_reported(30), "a host that joins later has no unknown jobs"
        for host in (before, after):
            async with host.serve():
                await asyncio.sleep(3)
                assert hosts.node_state("one") == "up"
            await asyncio.sleep(1)
            assert (hosts.fleet.hosts["one"].info.is_reachable, set(hosts.fleet.jobs)) == (False, set(host.jobs))
        await services.deregister("hostd", "one")
        await asyncio.sleep(1)
        assert (hosts.jobs_on_down_nodes(), hosts.fleet.jobs) == ([web_job("kept")], {})
        with pytest.raises(NotFound) as raised:
            await hosts.start("one", web_job("new").spec)
        assert raised.value.retry
