"""The controller's work must not grow faster than the cluster. These tests count lines of Python, not time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.loops.certificates.manager import CertificateManager
from controller.loops.scheduler.balance import STABLE_AFTER_S, Balancer
from controller.model.apps import NewApp
from controller.model.endpoints.apps import CREATE_APP
from controller.model.releases import ProcessType
from controller.state.certificates.plan import name_owners, needed_names
from controller.state.fleet.diff import JobGroup, ObservedJob, ResourceClaim
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from hostd.types.jobs import JobSpec
from router.routes import route_key
from router.settings import read_settings
from router.tables import CERTIFICATES, ROUTES
from router.types import Route
from tests.controller.conftest import DOMAIN, KEY
from tests.controller.fake_host import LAYERS
from tests.controller.simulation.cluster import CONTROLLER_ADDRESSES, SimulatedCluster
from tests.controller.simulation.growth import ClusterSize, measure_growth
from tests.controller.simulation.growth_report import GUIDE_PATH, table_column
from tests.controller.simulation.loop import run_deterministically
from tests.controller.simulation.network import SimulatedProcess
from tests.support.line_count import counting_lines


def in_leader(node_count: int, count_lines: Callable[[ControllerDaemon], Awaitable[int]]) -> int:
    async def run() -> int:
        cluster = SimulatedCluster(0, patch)
        try:
            await cluster.start(lambda *_: None, [f"node-{number}" for number in range(node_count)])
            leader = cluster.controllers[cluster.leader_address() or ""]
            return int(await SimulatedProcess("test").create_task(asyncio.wait_for(count_lines(leader), 600)))
        finally:
            cluster.stop()

    with pytest.MonkeyPatch.context() as patch:
        return run_deterministically(0, run)


def test_finding_a_job_does_not_depend_on_the_number_of_nodes() -> None:
    async def find_job(leader: ControllerDaemon) -> int:
        hosts = leader.hosts
        *_, host = hosts.by_id.values()
        job = await hosts.start(host.id, JobSpec(id="job", layers=LAYERS, args=("serve",), labels={"app": "app"}))
        with counting_lines() as lines:
            assert (hosts.job("job"), hosts.jobs_of("app"), hosts.host_of("job")) == (job, [job], host)
            assert hosts.have_all_hosts_reported(30)
            assert len(list(hosts.fleet.hosts_by_load(host.id))) == 1
        return lines.count

    assert in_leader(2, find_job) == in_leader(12, find_job) > 0


def test_checking_a_balanced_cluster_does_not_depend_on_the_number_of_jobs() -> None:
    async def check_balance(leader: ControllerDaemon, job_count: int) -> int:
        balancer = Balancer(leader.desired, leader.hosts, lambda _: ProcessType(args=("serve",)), pytest.fail)
        await balancer._check()
        await asyncio.sleep(STABLE_AFTER_S + 1)
        for number in range(job_count):
            group, claim = JobGroup(f"app-{number}", "release", "web"), ResourceClaim(cpu_weight=1000)
            leader.hosts.fleet.put(ObservedJob(str(number), group, f"node-{number % 3}", "up", claim=claim))
        with counting_lines() as lines:
            await balancer._check()
        return lines.count

    few = in_leader(3, lambda leader: check_balance(leader, 10))
    assert in_leader(3, lambda leader: check_balance(leader, 100)) == few > 0


def test_planning_certificates_does_not_list_each_app_under_each_node() -> None:
    async def plan(leader: ControllerDaemon) -> int:
        routes = [Route(id=str(n), kind="http", service="web", domain=f"app-{n}.{DOMAIN}") for n in range(100)]
        settings = await read_settings(leader.store.raw)
        manager = CertificateManager(leader.store.raw, leader.desired)
        async with supervise() as supervisor:
            manager.start(supervisor, Informers(leader.store.raw, supervisor))
            with counting_lines() as lines:
                needed, _ = manager._plan(routes, settings, {}, 0)
        assert needed == needed_names(name_owners(routes, settings), settings, {})
        assert sum(name.endswith(".sslip.io") for name in needed) == 2 * len(leader.hosts.by_id)
        return lines.count

    assert in_leader(9, plan) < 1.1 * in_leader(1, plan)


def test_certifying_a_new_app_does_not_depend_on_the_number_of_routes() -> None:
    async def create_app(leader: ControllerDaemon, route_count: int) -> int:
        store, client = leader.store.raw, ControllerClient(CONTROLLER_ADDRESSES[0], key=KEY)
        owner = await client.send(CREATE_APP(body=NewApp(name="first")))
        for number in range(route_count):
            route = Route(id=str(number), kind="http", service="web", owner=owner.id, domain=f"app-{number}.{DOMAIN}")
            await store.put(route_key(route), ROUTES.encode(route))
        await asyncio.sleep(30)
        with counting_lines("/certificates/") as lines:
            await client.send(CREATE_APP(body=NewApp(name="new")))
            await asyncio.sleep(5)
        assert await CERTIFICATES.get(store, "new.localhost")
        return lines.count

    few = in_leader(1, lambda leader: create_app(leader, 1))
    assert in_leader(1, lambda leader: create_app(leader, 40)) < 1.2 * few


def test_scenario_runs_and_the_guide_has_its_rows() -> None:
    size = ClusterSize(2, 10, has_teams=True)
    for label in table_column(size, measure_growth(size, lambda: 0, period_s=60)):
        assert f"| {label} |" in GUIDE_PATH.read_text(), "run `make growth`"


@pytest.mark.slow
@pytest.mark.campaign
def test_work_and_traffic_grow_at_most_linearly() -> None:
    factor = 5
    with counting_lines() as lines:
        sizes = [ClusterSize(2 * scale, 30 * scale, has_teams=True) for scale in (1, factor)]
        small, large = (measure_growth(size, lambda: lines.count, period_s=300) for size in sizes)
    growth = {name: large.phases[name].work["leader"] / cost.work["leader"] for name, cost in small.phases.items()}
    assert max(growth.values()) < 1.2 * factor, growth
    assert growth["deploy"] < 1.2, growth
    assert large.stored_bytes < factor * small.stored_bytes
    for name, size_bytes in small.phases["keep_deploying"].watched_bytes.items():
        assert large.phases["keep_deploying"].watched_bytes[name] <= 1.3 * size_bytes, name
