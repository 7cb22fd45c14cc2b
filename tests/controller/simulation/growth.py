"""Take a simulated cluster of any size through everyday events, and record their cost. See docs/scaling.md."""

from __future__ import annotations

import asyncio
import logging
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App, NewApp
from controller.model.auth import NewTeam
from controller.model.deployments import Deployment, NewDeployment
from controller.model.endpoints.apps import CREATE_APP, LIST_APP_STATUSES
from controller.model.endpoints.artifacts import CREATE_ARTIFACT
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT
from controller.model.endpoints.releases import CREATE_RELEASE
from controller.model.endpoints.users import CREATE_TEAM
from controller.model.releases import NewArtifact, NewRelease, ProcessType
from controller.state.fleet.ports import PortReservations, extend_app_ports
from controller.state.store import new_id
from discovery.client import Services, Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd import cluster_version, config
from hostd.runtime.network.isolation import JobIsolation
from hostd.tables import APP_NETWORKS
from hostd.types.jobs import Job
from hostd.types.network import ExtraPorts
from router.tables import CERTIFICATES, POLICIES, ROUTES, SLEEP_STATES
from tests.controller.conftest import KEY
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.simulation.cluster import CONTROLLER_ADDRESSES, SimulatedCluster
from tests.controller.simulation.host import SimulatedHost
from tests.controller.simulation.loop import BUSY_ITERATIONS_MAX, run_deterministically
from tests.controller.simulation.meter import PhaseCost, ProcessMeter
from tests.controller.simulation.network import STORE_ADDRESS, SimulatedProcess
from tests.controller.simulation.run import ExceptionCollector
from tests.support.supervised import run_supervised

APPS_PER_TEAM = 10
SAMPLE_COUNT = 3
DEPLOY_INTERVAL_S = 10.0
SETTLE_S = 70.0
"""Enough for the sweeps that follow a change."""
TIMEOUT_S = 900.0
_ENV = {f"VARIABLE_{number}": "x" * 40 for number in range(10)}
_UNCOPIED_PREFIXES = ("/discoverd/", tables.EVENTS.prefix, tables.PORT_RESERVATIONS.prefix, APP_NETWORKS.prefix)


class ClusterSize(NamedTuple):
    node_count: int
    app_count: int
    has_teams: bool


@dataclass
class GrowthResult:
    """The size of the store after every app was deployed once, and the cost of each phase by its method's name."""

    key_count: int = 0
    stored_bytes: int = 0
    phases: dict[str, PhaseCost] = field(default_factory=dict)


class RegisteringHost(SimulatedHost):
    """Registers its jobs' instances, which are a part of the watch traffic."""

    _register = FakeHost._register
    _deregister = FakeHost._deregister

    def boot(self) -> None:
        self._services = Services(STORE_ADDRESS)
        super().boot()


async def _consume(events: AsyncIterator[object]) -> None:
    async for _ in events:
        pass


async def _poll(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.1)


class GrowthScenario:
    """Each app has one web job and a route. `period_s` is the duration of the phases that measure a rate."""

    def __init__(self, size: ClusterSize, cluster: SimulatedCluster, meter: ProcessMeter, period_s: float) -> None:
        self._size = size
        self._cluster = cluster
        self._meter = meter
        self._period_s = period_s
        self._client = ControllerClient(CONTROLLER_ADDRESSES[0], key=KEY)
        self._up_job_ids: set[str] = set()
        self._team_ids: list[str] = []
        self._result = GrowthResult()

    async def run(self, directory: Path) -> GrowthResult:
        await self._set_up()
        await self._measure(self.start_all)
        await asyncio.sleep(SETTLE_S)
        self._start_node_watches(directory)
        await asyncio.sleep(SETTLE_S)
        values = self._cluster.values("/")
        self._result.key_count = len(values)
        self._result.stored_bytes = sum(len(key) + len(value) for key, value in values.items())
        await self._measure(self.idle)
        for phase in (self.deploy, self.create_app, self.list_apps):
            await self._measure(phase, SAMPLE_COUNT)
        for phase in (self.keep_deploying, self.lose_node, self.rebalance, self.replace_leader):
            await self._measure(phase)
        return self._result

    async def _measure(self, phase: Callable[[], Awaitable[None]], sample_count: int = 1) -> None:
        """Record the cheapest sample, because a periodic sweep may fall into the others."""
        samples = []
        for _ in range(sample_count):
            with self._meter.measuring() as cost:
                await phase()
            samples.append(cost)
        self._result.phases[phase.__name__] = min(samples, key=lambda cost: cost.work["leader"])

    def _on_job_event(self, _: str, job: Job) -> None:
        (self._up_job_ids.add if job.is_up else self._up_job_ids.discard)(job.spec.id)

    async def _wait_all_up(self) -> None:
        await _poll(lambda: len(self._up_job_ids) == self._size.app_count)

    # Setup

    async def _set_up(self) -> None:
        """Deploy one app through the API. Then stop the controllers, and store the other apps as copies."""
        cluster, size = self._cluster, self._size
        await cluster.start(self._on_job_event, [f"node-{n}" for n in range(size.node_count)], RegisteringHost)
        await cluster_version.advance(Store(STORE_ADDRESS), MAX_CLUSTER_VERSION)
        await extend_app_ports(Store(STORE_ADDRESS), ExtraPorts())
        for number in range(size.app_count // APPS_PER_TEAM if size.has_teams else 0):
            self._team_ids.append((await self._client.send(CREATE_TEAM(body=NewTeam(name=f"team-{number}")))).id)
        self._image = await self._client.send(CREATE_ARTIFACT(body=NewArtifact(kind="image", layers=LAYERS)))
        self._app = await self._create("original")
        store_copy = await self._deploy_original(self._app)
        for address in CONTROLLER_ADDRESSES:
            cluster.network.servers[address].terminate()
        await _poll(lambda: not cluster.leader_address())
        for number in range(1, size.app_count):
            await store_copy(number)

    async def _create(self, name: str) -> App:
        new = NewApp(name=name, team="team-0") if self._team_ids else NewApp(name=name)
        return await self._client.send(CREATE_APP(body=new))

    async def _deploy(self, app: App, slug_id: str) -> Deployment:
        await self._client.send(CREATE_ARTIFACT(body=NewArtifact(id=slug_id, kind="slug", layers=LAYERS)))
        processes = {"web": ProcessType(args=("serve",))}
        new = NewRelease(artifact_ids=(self._image.id, slug_id), env=_ENV, processes=processes)
        release = await self._client.send(CREATE_RELEASE(app.id, body=new))
        body = NewDeployment(release_id=release.id, processes={"web": 1})
        deployment = await self._client.send(CREATE_DEPLOYMENT(app.id, body=body))
        records = self._cluster.records
        await _poll(lambda: records(tables.DEPLOYMENTS, deployment.id)[deployment.id].status == "complete")
        return deployment

    async def _deploy_original(self, app: App) -> Callable[[int], Awaitable[None]]:
        """Return a function that stores a numbered copy of all records that the app has after one deployment."""
        slug_id = new_id()
        deployment = await self._deploy(app, slug_id)
        (route,) = self._cluster.records(ROUTES, f"http/{app.name}.").values()
        ids = (app.id, slug_id, deployment.id, deployment.new_release_id, route.id.removeprefix("http/"))
        stored = self._cluster.values("/").items()
        lines = [key.encode() + b" " + value for key, value in stored if not key.startswith(_UNCOPIED_PREFIXES)]
        original = b"\n".join(line for line in lines if any(id.encode() in line for id in (app.name, *ids))).decode()
        ports = PortReservations(Store(STORE_ADDRESS))
        (job,) = self._cluster.live_jobs()

        async def store_copy(number: int) -> None:
            text = original.replace(app.name, f"app-{number}")
            new_ids = {id: new_id() for id in ids}
            for id in ids:
                text = text.replace(id, new_ids[id])
            if self._team_ids:
                text = text.replace(self._team_ids[0], self._team_ids[number // APPS_PER_TEAM])
            for line in text.splitlines():
                key, _, value = line.partition(" ")
                await self._cluster.write(key, value.encode())
            await ports.assign(replace(job.spec, labels=job.spec.labels | {"app": new_ids[app.id]}), 1)

        return store_copy

    def _start_node_watches(self, directory: Path) -> None:
        """Open those watches of one node whose traffic depends on apps. Every node would receive the same."""
        store, services = Store(STORE_ADDRESS), Services(STORE_ADDRESS)
        mirror, router, hostd = processes = list(map(SimulatedProcess, ("mirror", "router", "hostd")))
        self._cluster.network.servers.update({process.name: process for process in processes})
        mirror.create_task(_consume(store.watch("/", from_revision=self._cluster.member.state.revision + 1)))
        for table in (ROUTES, POLICIES, CERTIFICATES, SLEEP_STATES):
            router.create_task(_consume(store.watch(table.prefix)))
        for process in (router, hostd):
            process.create_task(_consume(services.watch("")))

        def follow_policy(supervisor: Supervisor) -> None:
            isolation = JobIsolation(config.load({"state_dir": str(directory)}, file=directory / "absent.toml"))
            isolation.start(supervisor, Informers(store, supervisor), install=lambda: asyncio.sleep(0))

        hostd.create_task(run_supervised(follow_policy))

    # Phases

    async def start_all(self) -> None:
        for address in CONTROLLER_ADDRESSES:
            self._cluster.start_controller(address)
            await _poll(self._cluster.leader_address)  # The first one leads, and also serves the requests.
        await self._wait_all_up()

    async def idle(self) -> None:
        await asyncio.sleep(self._period_s)

    async def deploy(self) -> None:
        await self._deploy(self._app, new_id())

    async def create_app(self) -> None:
        await self._create(f"new-{new_id()[:8]}")
        await asyncio.sleep(1.5)  # for its certificate and network rules

    async def list_apps(self) -> None:
        await self._cluster.write("/unrelated", b"")  # The controller reuses a result until the store changes.
        assert len(await self._client.send(LIST_APP_STATUSES())) >= self._size.app_count

    async def keep_deploying(self) -> None:
        for _ in range(round(self._period_s / DEPLOY_INTERVAL_S)):
            await asyncio.gather(self.deploy(), asyncio.sleep(DEPLOY_INTERVAL_S))

    async def lose_node(self) -> None:
        self._cluster.hosts["node-0"].cut_power()
        assert len(self._up_job_ids) < self._size.app_count
        await self._wait_all_up()

    async def rebalance(self) -> None:
        host = self._cluster.hosts["node-0"]
        host.process.is_connected.set()
        self._cluster.boot(host)
        await asyncio.sleep(self._period_s)
        assert host.up_jobs()

    async def replace_leader(self) -> None:
        first, second = CONTROLLER_ADDRESSES
        assert self._cluster.leader_address() == first
        self._cluster.network.servers[first].kill()
        self._client = ControllerClient(second, key=KEY)
        await self.deploy()


def measure_growth(size: ClusterSize, read_work: Callable[[], float], period_s: float) -> GrowthResult:
    """Run the scenario. Raises `TimeoutError` if a phase does not end, and fails if a process logs an exception."""
    violations: list[str] = []

    async def run() -> GrowthResult:
        cluster, collector = SimulatedCluster(0, patch), ExceptionCollector(violations)
        scenario = GrowthScenario(size, cluster, ProcessMeter(cluster, patch, read_work), period_s)
        logging.root.addHandler(collector)
        try:
            result: GrowthResult = await SimulatedProcess("user").create_task(scenario.run(Path(directory)))
        finally:
            logging.root.removeHandler(collector)
            cluster.stop()
        assert not violations, violations[:3]
        return result

    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as directory:
        # Scheduling all apps takes about five iterations for each, during which no virtual time need pass.
        patch.setattr("tests.controller.simulation.loop.BUSY_ITERATIONS_MAX", BUSY_ITERATIONS_MAX + 20 * size.app_count)
        return run_deterministically(0, run)
