"""A simulated cluster: the store, hosts and two complete controllers, and the faults that they can suffer."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from ipaddress import IPv4Address
from typing import Any, TypeVar, cast

import pytest

import controller.daemon
from controller.daemon import ControllerDaemon, ControllerSettings
from controller.state.certificates import cluster_ca
from controller.state.leader import FencedStore
from discovery.client import Services
from discovery.daemon import Daemon
from discovery.kit.table import Table
from discovery.raft.member import Member
from discovery.store.operations import PutRequest, RangeRequest
from hostd.tables import CONTROLLER_LEADER, NODES
from hostd.types.cluster import Node
from hostd.types.jobs import Job
from tests.controller.conftest import DOMAIN, KEY, run_signer_in_process
from tests.controller.simulation.host import SimulatedHost
from tests.controller.simulation.network import STORE_ADDRESS, SimulatedNetwork, SimulatedProcess
from tests.support.memory_store import MemoryMember
from tests.support.supervised import run_supervised

log = logging.getLogger(__name__)
T = TypeVar("T")

HOST_IDS = ("a", "b", "c")
CONTROLLER_ADDRESSES = ("http://first", "http://second")


class SimulatedCluster:
    def __init__(self, seed: int, patch: pytest.MonkeyPatch) -> None:
        self.member = MemoryMember([])
        self._discovery = Daemon.from_member(cast(Member, self.member))
        self.network = SimulatedNetwork(seed, self._discovery.gateway)
        self.hosts: dict[str, SimulatedHost] = {}
        self.controllers: dict[str, ControllerDaemon] = {}
        self._random = random.Random(f"faults {seed}")
        self._controller_numbers = itertools.count(1)
        self.network.install(patch)
        patch.setattr(controller.daemon, "listen_tcp", self._listen)
        patch.setattr(cluster_ca, "_run_signer", run_signer_in_process)
        for name in ("collect", "freeze"):  # Each new controller would scan and then pin the whole heap.
            patch.setattr(f"gc.{name}", lambda: None)

    async def start(
        self,
        on_job_event: Callable[[str, Job], None],
        host_ids: Sequence[str] = HOST_IDS,
        host_class: type[SimulatedHost] = SimulatedHost,
    ) -> None:
        self.member.on_leader.notify(self.member.status())
        store = self.network.servers[STORE_ADDRESS] = SimulatedProcess("store")
        store.application = self._discovery.application()
        store.create_task(run_supervised(self._discovery.start))
        for number, id in enumerate(host_ids, 1):
            node = Node(id=id, uuid=id, address=str(IPv4Address("127.0.0.0") + number))
            await self.write(NODES.key(id), NODES.encode(node))
            self.hosts[id] = host_class(id, self.hosts, on_job_event)
            self.boot(self.hosts[id])
        await asyncio.sleep(0.1)
        for address in CONTROLLER_ADDRESSES:
            self.start_controller(address)
        await asyncio.sleep(1)

    def stop(self) -> None:
        for process in self.network.servers.values():
            process.kill()

    def boot(self, host: SimulatedHost) -> None:
        host.boot()
        self.network.servers[host.address] = host.process

    def start_controller(self, address: str) -> None:
        name = f"controller-{next(self._controller_numbers)}"
        settings = ControllerSettings(
            keys=(KEY,), discoverd=STORE_ADDRESS, bind_address=address, port=0, domain=DOMAIN, controller_id=name
        )
        self.controllers[address] = ControllerDaemon(settings, FencedStore(STORE_ADDRESS), Services(STORE_ADDRESS))
        self.network.servers[address] = SimulatedProcess(name)
        self.network.servers[address].create_task(self.controllers[address].run())

    @asynccontextmanager
    async def _listen(self, application: Any, address: str, *_: object) -> AsyncIterator[int]:
        self.network.servers[address].application = application
        yield 0

    # The true state, which no fault hides

    def values(self, prefix: str) -> dict[str, bytes]:
        result = self.member.state.read(RangeRequest(key=prefix.encode(), range_end=prefix.encode() + b"\xff"))
        return {record.key.decode(): record.value for record in result.records}

    def records(self, table: Table[T], name_prefix: str = "") -> dict[str, T]:
        named = ((table.name_of(key), value) for key, value in self.values(table.key(name_prefix)).items())
        return {name: table.decode(name, value) for name, value in named if name is not None}

    async def write(self, key: str, value: bytes) -> None:
        await self.member.propose(PutRequest(key=key.encode(), value=value))

    def live_jobs(self) -> list[Job]:
        """Return the jobs that have a process."""
        return [job for host in self.hosts.values() for job in host.jobs.values() if job.pid and not job.ended_at]

    def leader_address(self) -> str | None:
        holder = self.records(CONTROLLER_LEADER).get("")
        return next((address for address in self.controllers if self.network.servers[address].name == holder), None)

    # Faults. Each ends after `duration_s`.

    async def replace_leader(self, duration_s: float) -> None:
        address = self.leader_address() or self._random.choice(CONTROLLER_ADDRESSES)
        process = self.network.servers[address]
        if process.application:
            stop = self._random.choice((process.kill, process.terminate))
            log.info("%s %s", stop.__name__, process.name)
            stop()
            await asyncio.sleep(duration_s)
            process.kill()
            self.start_controller(address)

    async def isolate_leader(self, duration_s: float) -> None:
        await self._isolate(self.network.servers[self.leader_address() or CONTROLLER_ADDRESSES[0]], duration_s)

    async def isolate_host(self, duration_s: float) -> None:
        await self._isolate(self.hosts[self._random.choice(HOST_IDS)].process, duration_s)

    async def _isolate(self, process: SimulatedProcess, duration_s: float) -> None:
        if process.is_connected.is_set():
            log.info("isolate %s", process.name)
            process.is_connected.clear()
            await asyncio.sleep(duration_s)
            process.is_connected.set()

    async def cut_power(self, duration_s: float) -> None:
        host = self.hosts[self._random.choice(HOST_IDS)]
        if host.process.is_connected.is_set():
            log.info("cut the power of %s", host.id)
            host.cut_power()
            await asyncio.sleep(duration_s)
            host.process.is_connected.set()
            self.boot(host)

    async def fail_store_requests(self, duration_s: float) -> None:
        self.network.store_error_rate = self._random.choice((0.1, 0.3, 0.3, 1.0))
        await asyncio.sleep(duration_s)
        self.network.store_error_rate = 0.0

    async def delay_watches(self, duration_s: float) -> None:
        self.network.watch_lag_s = self._random.choice((0.5, 5.0))
        await asyncio.sleep(duration_s)
        self.network.watch_lag_s = 0.0

    async def reset_connections(self, duration_s: float) -> None:
        self._random.choice(list(self.network.servers.values())).reset_connections()

    async def kill_job(self, duration_s: float) -> None:
        if jobs := self.live_jobs():
            job = self._random.choice(jobs)
            self.hosts[job.host_id].end(job.spec.id)
