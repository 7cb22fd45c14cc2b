"""Fixtures for controller tests: a real discovery daemon, a fake host, and a real controller in this process."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from controller.apps import rollout
from controller.daemon import ControllerDaemon, ControllerSettings
from controller.state.leader import FencedStore
from controller.state.store import ControllerStore
from controller.types import App, NewApp, NewArtifact, NewDeployment, NewRelease, ProcessType, Release, Scale
from discovery.client import Services, Store
from discovery.wire.http.client import HttpClient
from hostd.types import LayerRef
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import DIGEST, FakeHost
from tests.support.waiting import async_wait_until

KEY = "0123456789abcdef0123456789abcdef"
PUSH_KEY = "fedcba9876543210fedcba9876543210"
DASHBOARD_KEY = "d" * 32
DOMAIN = "cluster.test"


@pytest.fixture(autouse=True)
def short_min_uptime(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the minimum uptime of new jobs, while leaving a test enough time to crash one."""
    monkeypatch.setattr(rollout, "MIN_UPTIME_S", 0.5)


@pytest.fixture
def short_dir() -> Iterator[Path]:
    """Create a directory with a short path, because a Unix socket path is limited to 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="ct-", dir="/tmp") as name:
        yield Path(name)


@dataclass
class DiscoveryDaemon:
    """A private discovery daemon that a test can kill and restart."""

    directory: Path
    process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"unix://{self.directory}/discovery/discovery.sock"

    async def start(self) -> None:
        (self.directory / "discovery").mkdir(exist_ok=True)
        socket_path = self.directory / "discovery" / "discovery.sock"
        options = ["--state-dir", f"{self.directory}/state", "--socket", str(socket_path)]
        self.process = subprocess.Popen(  # noqa: ASYNC220 — does not block
            [sys.executable, "-m", "discovery.daemon", *options], stderr=subprocess.DEVNULL
        )
        async with HttpClient(self.address) as http:
            await async_wait_until("the discovery daemon responds", lambda: http.request("GET", "/ping"), 20)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None


@pytest.fixture
async def discovery(short_dir: Path) -> AsyncIterator[DiscoveryDaemon]:
    daemon = DiscoveryDaemon(short_dir)
    await daemon.start()
    yield daemon
    daemon.kill()


@pytest.fixture
async def raw_store(discovery: DiscoveryDaemon) -> AsyncIterator[Store]:
    async with Store(discovery.address) as store:
        yield store


@pytest.fixture
async def store(raw_store: Store) -> ControllerStore:
    return ControllerStore(raw_store)


@pytest.fixture
async def host(discovery: DiscoveryDaemon) -> AsyncIterator[FakeHost]:
    fake_host = FakeHost("one", discovery.directory, discovery.address)
    async with fake_host.serve(), fake_host.register():
        yield fake_host


@asynccontextmanager
async def running_controller(
    discovery: DiscoveryDaemon, controller_id: str = "test"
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
    async with FencedStore(discovery.address) as store, Services(discovery.address) as services:
        controller = ControllerDaemon(settings, store, services)
        started = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            task = group.create_task(controller.run(started=started))
            async with asyncio.timeout(20):
                await started.wait()
            yield controller
            task.cancel()


@pytest.fixture
async def controller(discovery: DiscoveryDaemon, host: FakeHost) -> AsyncIterator[ControllerDaemon]:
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
    """Create a release whose web jobs run `args`."""
    layers = (LayerRef(digest=DIGEST, size_bytes=1),)
    artifact = await client.create_artifact(NewArtifact(kind="image", layers=layers))
    return await client.create_release(
        app.id,
        NewRelease(
            artifact_ids=(artifact.id,),
            env=env or {},
            processes=processes or {"web": ProcessType(args=args or ("serve",))},
        ),
    )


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
