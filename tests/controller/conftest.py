"""Fixtures for controller tests: an in-memory store, a fake host and a real controller, on virtual time."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import pytest

from controller.daemon import ControllerDaemon, ControllerSettings
from controller.loops.rollouts import rollout
from controller.model.alerts import Problem
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.formations import Scale
from controller.model.grants import GrantEdit, needed_grants
from controller.model.problem_kinds import PROBLEM_KINDS
from controller.model.releases import NewArtifact, NewRelease, ProcessType, Release
from controller.state.alerts import problems
from controller.state.certificates import cluster_ca, signer
from controller.state.leader import FencedStore
from controller.state.store import ControllerStore
from discovery.client import Services, Store
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd import cluster_version
from hostd.types.images import LayerRef
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import DIGEST, FakeHost
from tests.controller.probes import probes as probes
from tests.support.memory_store import MemoryDiscovery, memory_discovery
from tests.support.records import forbid_undeclared_keys
from tests.support.task_faults import forbid_task_bugs
from tests.support.virtual_time import VirtualTimeLoop
from tests.support.waiting import async_wait_until

T = TypeVar("T")

KEY = "0123456789abcdef0123456789abcdef"
PUSH_KEY = "fedcba9876543210fedcba9876543210"
DASHBOARD_KEY = "d" * 32
DOMAIN = "cluster.test"


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], VirtualTimeLoop]]:
    """Run each test on virtual time, unless it has the `real_time` marker."""
    return {"loop": _real_time_loop if item.get_closest_marker("real_time") else VirtualTimeLoop}


def _real_time_loop() -> VirtualTimeLoop:
    return VirtualTimeLoop(is_real_time=True)


async def run_signer_in_process(request: dict[str, Any], into: type[T]) -> T:
    """Replace `cluster_ca._run_signer`, whose child processes would cost more than the rest of a typical test."""
    return msgspec.convert(signer.answer(request), into)


@pytest.fixture(autouse=True)
def signer_in_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_ca, "_run_signer", run_signer_in_process)


@pytest.fixture(autouse=True)
def task_bugs() -> Iterator[list[BaseException]]:
    with forbid_task_bugs() as bugs:
        yield bugs


@pytest.fixture(autouse=True)
def undeclared_keys() -> Iterator[list[str]]:
    with forbid_undeclared_keys() as keys:
        yield keys


@pytest.fixture(autouse=True)
def undeclared_problem_kinds() -> Iterator[None]:
    """Fail if a controller reports a kind of problem that `PROBLEM_KINDS` lacks."""
    kinds, merge_by_id = set[str](), problems.merge_by_id

    def record_kinds(found: Iterable[Problem]) -> dict[str, Problem]:
        merged = merge_by_id(found)
        kinds.update(problem.kind for problem in merged.values())
        return merged

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(problems, "merge_by_id", record_kinds)
        yield
    assert kinds <= PROBLEM_KINDS.keys()


@pytest.fixture
def short_min_uptime(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the minimum uptime of new jobs, for tests that deploy in real time."""
    monkeypatch.setattr(rollout, "MIN_UPTIME_S", 0.5)
    monkeypatch.setattr(rollout, "MIN_SERVING_S", 0.5)


@pytest.fixture
def short_dir() -> Iterator[Path]:
    """Create a directory with a short path, because a Unix socket path is limited to 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="ct-", dir="/tmp") as name:
        yield Path(name)


@pytest.fixture
async def discovery(short_dir: Path) -> AsyncIterator[MemoryDiscovery]:
    async with memory_discovery(short_dir) as daemon:
        async with Store(daemon.address) as store:
            await cluster_version.advance(store, MAX_CLUSTER_VERSION)
        yield daemon


@pytest.fixture
async def raw_store(discovery: MemoryDiscovery) -> AsyncIterator[Store]:
    async with Store(discovery.address) as store:
        yield store


@pytest.fixture
async def store(raw_store: Store) -> ControllerStore:
    return ControllerStore(raw_store)


@pytest.fixture
async def host(discovery: MemoryDiscovery) -> AsyncIterator[FakeHost]:
    fake_host = FakeHost("one", discovery.directory, discovery.address)
    async with fake_host.serve(), fake_host.register():
        yield fake_host


@asynccontextmanager
async def running_controller(
    discovery: MemoryDiscovery, controller_id: str = "test"
) -> AsyncIterator[ControllerDaemon]:
    """Run a controller until the block ends."""
    settings = ControllerSettings(
        keys=(KEY,),
        push_keys=(PUSH_KEY,),
        dashboard_keys=(DASHBOARD_KEY,),
        discoverd=discovery.address,
        port=0,
        domain=DOMAIN,
        git_address="127.0.0.1:2222",
        bind_address="127.0.0.1",
        controller_id=controller_id,
    )
    async with running_controller_with(settings) as controller:
        yield controller


@asynccontextmanager
async def running_controller_with(settings: ControllerSettings) -> AsyncIterator[ControllerDaemon]:
    async with FencedStore(settings.discoverd) as store, Services(settings.discoverd) as services:
        controller = ControllerDaemon(settings, store, services)
        started = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            task = group.create_task(controller.run(started=started))
            async with asyncio.timeout(20):
                await started.wait()
            yield controller
            task.cancel()


@pytest.fixture
async def controller(discovery: MemoryDiscovery, host: FakeHost) -> AsyncIterator[ControllerDaemon]:
    async with running_controller(discovery) as controller:
        yield controller


@pytest.fixture
async def client(controller: ControllerDaemon) -> AsyncIterator[FullControllerClient]:
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", KEY) as client:
        yield client


async def new_release(
    client: FullControllerClient,
    app: App,
    *args: str,
    processes: dict[str, ProcessType] | None = None,
    env: dict[str, str] | None = None,
) -> Release:
    """Create a release whose web jobs run `args`, and grant its ports."""
    layers = (LayerRef(digest=DIGEST, size_bytes=1),)
    artifact = await client.create_artifact(NewArtifact(kind="image", layers=layers))
    processes = processes or {"web": ProcessType(args=args or ("serve",))}
    new = NewRelease(artifact_ids=(artifact.id,), env=env or {}, processes=processes)
    if ports := needed_grants(NewRelease(artifact_ids=(), processes=processes)):
        await client.send(EDIT_GRANTS(app.id, body=GrantEdit(add=tuple(ports))))
    return await client.create_release(app.id, new)


def next_release(current: Release, env: dict[str, str]) -> NewRelease:
    """Return a copy of a release with other variables."""
    return NewRelease(artifact_ids=current.artifact_ids, env=env, processes=current.processes, meta=current.meta)


async def running_app(client: FullControllerClient, host: FakeHost, count: int = 2, name: str = "example") -> App:
    """Create and deploy an app, and wait until its web jobs are up."""
    app = await client.create_app(NewApp(name=name))
    release = await new_release(client, app)
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await client.scale(app.id, Scale(processes={"web": count}))
    await async_wait_until(
        "the jobs are up", lambda: len([j for j in host.up_jobs() if j.spec.labels["app"] == app.id]) == count
    )
    return await client.app(app.id)
