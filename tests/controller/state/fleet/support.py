"""Shared helpers for the tests in tests/controller/state/fleet."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager
from typing import Any, NamedTuple

from msgspec.structs import replace

from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore
from discovery.client import Services
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor, supervise
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, JobSpec
from tests.controller.appliances.support import in_background
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.state.support import APP


@asynccontextmanager
async def running_loop(work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    """Run a loop until the block ends. It gets one virtual second to load its state."""
    async with in_background(work):
        await asyncio.sleep(1)
        yield


@asynccontextmanager
async def started(start: Callable[[Supervisor], object]) -> AsyncIterator[None]:
    """Run a component until the block ends. It gets one virtual second to load its state."""
    async with supervise() as supervisor:
        start(supervisor)
        await asyncio.sleep(1)
        yield


class LeaderTerm(NamedTuple):
    supervisor: Supervisor
    informers: Informers
    desired: DesiredState
    hosts: HostTracker


@asynccontextmanager
async def tracking(store: ControllerStore, host: FakeHost) -> AsyncIterator[tuple[DesiredState, HostTracker]]:
    async with leader_term(store, host) as term:
        yield term.desired, term.hosts


async def unsynced_state(store: ControllerStore) -> DesiredState:
    """Return a desired state whose watch never loads anything."""
    async with supervise() as supervisor:
        return DesiredState(Informers(store.raw, supervisor))


@asynccontextmanager
async def leader_term(store: ControllerStore, host: FakeHost) -> AsyncIterator[LeaderTerm]:
    """Follow the desired state and the hosts. Node `one` is up, and node `two` is a member that is down."""
    nodes = NodeRecords(store.raw)
    for id in ("one", "two"):
        await nodes.add(Node(id=id, address="192.0.2.1"))
    async with (
        Services(host.discoverd) as services,
        aclosing(HostTracker(services, store.raw)) as hosts,
        supervise() as supervisor,
    ):
        informers = Informers(store.raw, supervisor)
        desired = DesiredState(informers)
        hosts.watch(supervisor)
        await asyncio.sleep(1)
        yield LeaderTerm(supervisor, informers, desired, hosts)


def web_job(id: str, labels: dict[str, str] | None = None, **fields: Any) -> Job:
    labels = {"app": APP.id, "app_name": APP.name, "release": "r1", "type": "web"} | (labels or {})
    spec = JobSpec(id=id, layers=LAYERS, args=("serve",), labels=labels)
    return replace(Job(spec=spec, host_id="one", status="running"), **fields)


async def report_jobs(host: FakeHost, *jobs: Job) -> None:
    for job in jobs:
        host.emit("ended" if job.status in TERMINAL_JOB_STATUSES else "started", job)
    await asyncio.sleep(0.1)
