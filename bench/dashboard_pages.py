"""Time every page of the dashboard on a cluster with 100 apps, and on one with a single app.

Each cluster has a real store, controller and dashboard, in processes of their own. Its one host is a stand-in that
runs no jobs, so that the benchmark needs no images.
"""

from __future__ import annotations

import asyncio
import http.client
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from starlette.responses import Response

from bench.dashboard import connect
from bench.measure import Row, interleave, row
from bench.support.wrk import free_ports
from controller import tables
from controller.loops.scheduler.gc import DEPLOYMENTS_KEPT
from controller.model.apps import App, NewApp
from controller.model.auth import User
from controller.model.builds import CommitInfo, GitBranch
from controller.model.changes import DeployReport
from controller.model.ci import AttemptDetails, Delivery, DeliveryQueue, StoredSource
from controller.model.deployments import NewDeployment
from controller.model.permissions import ROOT_GRANT, Permission
from controller.model.releases import Artifact, ProcessType, Release
from controller.server.auth.directory import UserDirectory
from controller.state.provisioning import AppProvisioner
from controller.state.rollout import plan
from controller.state.store import ControllerStore, new_id, outcome_put
from controller.state.webhooks.queue import enqueue
from controller.web.app import all_pages
from discovery import clock
from discovery.client import Services, Store
from discovery.kit.table import Table
from discovery.types import Instance, Put
from discovery.wire.http.server import Endpoint, RequestContext, application, listen_unix, send_events
from discovery.wire.tls.certificates import create_self_signed
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd import cluster_version
from hostd.types.images import LayerRef
from hostd.types.jobs import JobEvent
from hostd.types.platform import API_VERSION
from rootfs.build import npm
from rootfs.build.guides import guides_dir
from router.routes import Routes
from router.settings import update_settings
from router.types import Route

APP_COUNT = 100
ATTEMPT_COUNT = 100
REQUESTS_PER_ROUND = 3
START_TIMEOUT_S = 180.0
DOMAIN = "flynn.test"
DASHBOARD_HOST = f"dashboard.{DOMAIN}"
PATH_VALUES = {"app": "app-0", "number": str(ATTEMPT_COUNT), "team": "team", "user": "admin"}
"""A page with another parameter, such as a job or a node, is left out. So is one that does not answer with 200."""


@dataclass(frozen=True)
class PageCluster:
    """A populated cluster, and the session of an administrator."""

    store: Store
    address: str
    token: str

    def get(self, connection: http.client.HTTPSConnection, path: str) -> int:
        headers = {"Host": DASHBOARD_HOST, "Cookie": f"__Host-session={self.token}", "Accept-Encoding": "gzip"}
        connection.request("GET", path, headers=headers)
        with connection.getresponse() as response:
            response.read()
            return response.status

    def status_of(self, path: str) -> int:
        with closing(connect(self.address)) as connection:
            return self.get(connection, path)

    def time_page_ms(self, path: str, loop: asyncio.AbstractEventLoop, *, writes_first: bool) -> float:
        """Return the median time of some requests. A write before each one outdates what the controller has cached."""
        durations_ms = []
        with closing(connect(self.address)) as connection:
            connection.connect()
            for _ in range(REQUESTS_PER_ROUND):
                if writes_first:
                    asyncio.run_coroutine_threadsafe(self.store.put("/bench", b""), loop).result()
                started_s = time.perf_counter()
                status = self.get(connection, path)
                durations_ms.append((time.perf_counter() - started_s) * 1000)
                assert status == 200, (path, status)
        return statistics.median(durations_ms)


async def store_history(store: Store, app: App, artifact: Artifact) -> None:
    """Store what remains of `ATTEMPT_COUNT` successful pushes to an app that is scaled to 0."""

    def put(table: Table[Any], name: str, record: object) -> Put:
        return Put(table.key(name), table.encode(record))

    queue = DeliveryQueue()
    writes = []
    for number in range(1, ATTEMPT_COUNT + 1):
        created_at = clock.now_s() - 60 * (ATTEMPT_COUNT - number)
        commit = os.urandom(20).hex()
        release = Release(
            id=new_id(),
            app_id=app.id,
            number=number,
            reason="deploy (git)",
            artifact_ids=(artifact.id,),
            env={f"VARIABLE_{index}": commit for index in range(5)},
            processes={"web": ProcessType(args=("serve",))},
            meta={"git.commit": commit, "source": "git"},
            created_at=created_at,
        )
        writes += [put(tables.RELEASES, f"{app.id}/{release.id}", release), outcome_put(app.id, release.id)]
        if number > ATTEMPT_COUNT - DEPLOYMENTS_KEPT:
            deployment = plan(app, release, (), NewDeployment(release_id=release.id), id=new_id(), now_s=created_at)
            deployment = replace(deployment, status="complete", finished_at=created_at)
            writes.append(put(tables.DEPLOYMENTS, deployment.id, deployment))
        details = AttemptDetails(
            commit_info=CommitInfo(message=f"Change number {number}", author="Alice"),
            change_id=new_id(),
            report=DeployReport(done=("roll out the new release", "verify it"), release_ids=(release.id,)),
        )
        attempt = Delivery(event="push", action="deploy", state="deployed", commit=commit, details=details)
        queue = enqueue(queue, replace(attempt, received_at=created_at), None)
        app = replace(app, release_id=release.id)

    source = StoredSource(git=GitBranch(url=f"https://git.example.test/{app.name}.git"), secret=new_id())
    writes += [
        put(tables.APPS, app.id, app),
        put(tables.RELEASE_NUMBERS, app.id, ATTEMPT_COUNT),
        put(tables.SOURCES, app.id, source),
        put(tables.WEBHOOK_QUEUES, app.id, queue),
    ]
    for start in range(0, len(writes), 100):  # A transaction has at most 128 operations.
        await store.txn([], writes[start : start + 100])


async def populate(store: Store, app_count: int) -> str:
    """Store the apps, and what a bootstrap would add for the dashboard. Return the token of a session."""
    records = ControllerStore(store)
    await cluster_version.advance(store, MAX_CLUSTER_VERSION)
    for name in ("blobstore", "controller", "dashboard", "gitreceive", "router"):
        await records.create_app(App(id=f"id-{name}", name=name, meta={"system": "true"}))
    route = Route(id="http/dashboard", kind="http", service="dashboard", owner="id-dashboard", domain=DASHBOARD_HOST)
    await Routes(store).add(route)
    await update_settings(store, lambda settings: replace(settings, domain=DOMAIN, dashboard_domain=DASHBOARD_HOST))
    layer = LayerRef(digest=f"sha256:{'0' * 64}", size_bytes=1)
    artifact = await records.create_artifact(Artifact(id=new_id(), kind="image", layers=(layer,)))
    for number in range(app_count):
        app = await AppProvisioner(records, Routes(store), DOMAIN).create_app(NewApp(name=f"app-{number}"))
        await store_history(store, app, artifact)

    directory = UserDirectory(records)
    user = User(id=new_id(), name=PATH_VALUES["user"], grants=(ROOT_GRANT,))
    await directory.add_team(PATH_VALUES["team"])
    await directory.add_user(user)
    return (await directory.create_token(user.id, "session"))[1]


@asynccontextmanager
async def idle_host(store: Store, address: str, socket: Path) -> AsyncIterator[None]:
    """Register a host that has no jobs. It answers any other request with an error."""

    async def no_jobs() -> AsyncIterator[JobEvent]:
        yield JobEvent(sequence=0, kind="current", timestamp=clock.now_s())
        await asyncio.Event().wait()

    async def events(request: RequestContext) -> Response:
        return await send_events(request, no_jobs())

    async def fence(request: RequestContext) -> list[object]:
        return []

    endpoints = [Endpoint("GET", "/events", events, "", kind="sse"), Endpoint("POST", "/fence", fence, "")]
    host = application("host", "0", endpoints, api_version=API_VERSION)
    async with listen_unix(host, socket), Services(address) as services:
        instance = Instance(id="one", service="hostd", host="127.0.0.1", port=1113, meta={"url": f"unix://{socket}"})
        await services.register(instance, lease=await store.lease_grant(3600))
        yield


@contextmanager
def running(module: str, *args: str, env: Mapping[str, str] = {}) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-m", module, *args], env=os.environ | dict(env)) as process:
        try:
            yield
        finally:
            process.kill()


@asynccontextmanager
async def running_cluster(app_count: int, assets_dir: Path) -> AsyncIterator[PageCluster]:
    async with AsyncExitStack() as stack, asyncio.timeout(START_TIMEOUT_S) as deadline:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-")))
        socket = directory / "d.sock"
        address = f"unix://{socket}"
        stack.enter_context(running("discovery.daemon", f"--state-dir={directory}", f"--socket={socket}"))
        while not socket.exists():
            await asyncio.sleep(0.1)
        store = await stack.enter_async_context(Store(address))
        token = await populate(store, app_count)
        await stack.enter_async_context(idle_host(store, address, directory / "host.sock"))

        controller_port, dashboard_port = free_ports(2)
        certificate = create_self_signed("dashboard", ["127.0.0.1"])
        (directory / "cert.pem").write_bytes(certificate.pem)
        (directory / "ca.pem").write_bytes(certificate.certificate_pem)
        common_env = {"DASHBOARD_KEY": new_id(), "BIND_ADDRESS": "127.0.0.1"}
        controller_env = {"PORT": str(controller_port), "CONTROLLER_KEY": new_id(), "DISCOVERD": address}
        dashboard_env = {
            "PORT": str(dashboard_port),
            "CONTROLLER_URL": f"http://127.0.0.1:{controller_port}",
            "TLS_DIR": str(directory),
            "ASSETS_DIR": str(assets_dir),
            "GUIDES_DIR": str(guides_dir()),
        }
        stack.enter_context(running("controller.daemon", env=common_env | controller_env))
        stack.enter_context(running("controller.web.daemon", env=common_env | dashboard_env))
        cluster = PageCluster(store, f"127.0.0.1:{dashboard_port}", token)
        while not await _is_ready(cluster):
            await asyncio.sleep(0.5)
        deadline.reschedule(None)
        yield cluster


async def _is_ready(cluster: PageCluster) -> bool:
    with suppress(OSError):
        return await asyncio.to_thread(cluster.status_of, "/") == 200
    return False


def page_paths() -> list[str]:
    """Return the path of each page that needs a session, and whose parameters have `PATH_VALUES`."""
    pages = [page for page in all_pages() if (page.method, page.kind) == ("GET", "page")]
    patterns = [page.path for page in pages if page.permission is not Permission.PUBLIC]
    known_patterns = [path for path in patterns if PATH_VALUES.keys() >= {*re.findall(r"\{(\w+)", path)}]
    return [path.format_map(PATH_VALUES) for path in known_patterns]


def compare(many: PageCluster, one: PageCluster, rounds: int, loop: asyncio.AbstractEventLoop) -> list[Row]:
    """Print the figures of each page. Return those of the page with the highest ratio, for each of the two rows."""
    paths = [path for path in page_paths() if one.status_of(path) == 200]
    print(f"Left out: {' '.join(path for path in page_paths() if path not in paths)}")
    worst_rows = []
    for name, writes_first in (("pages_100_apps", False), ("pages_100_apps_changing", True)):
        rows = []
        for path in paths:
            time_ms = partial(PageCluster.time_page_ms, path=path, loop=loop, writes_first=writes_first)
            samples = interleave({"many": partial(time_ms, many), "one": partial(time_ms, one)}, rounds)
            result = row(name, samples["many"], samples["one"], f"{path} with one app", "ms")
            print(f"{name:24} {path:32} {result.value:6.1f} ms {result.baseline_value:6.1f} ms {result.ratio:5.2f}")
            rows.append(result)
        worst_rows.append(max(rows, key=lambda result: result.ratio))
    return worst_rows


async def _measure(rounds: int, assets_dir: Path) -> list[Row]:
    async with running_cluster(APP_COUNT, assets_dir) as many, running_cluster(1, assets_dir) as one:
        return await asyncio.to_thread(compare, many, one, rounds, asyncio.get_running_loop())


def measure(rounds: int) -> list[Row]:
    """Return the rows `pages_100_apps` and `pages_100_apps_changing`."""
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-") as name:
        npm.install(npm.ASSETS_PROJECT_DIR, Path(name))
        return asyncio.run(_measure(rounds, Path(name, "node_modules")))
