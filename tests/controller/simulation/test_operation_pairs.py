"""Run every ordered pair of operations on one app, overlapping, on virtual time. None may disturb a migration.

A new kind of change, or a new handler that takes the app's lock, fails the first test until it has a driver.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections import defaultdict
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import msgspec
import pytest

from controller import tables
from controller.client.compose.project import LocalProject
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.auth import NewTeam
from controller.model.compose import ComposeRequest
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.compose import DEPLOY_PROJECT, RESOLVE_PROJECT
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.endpoints.resources import RUN_RESOURCE_COMMAND
from controller.model.endpoints.shared_variables import EDIT_TEAM_ENV
from controller.model.endpoints.users import CREATE_TEAM
from controller.model.grants import GrantEdit
from controller.model.releases import Artifact, Release
from controller.model.resource_commands import AddResource, ResourceRequest
from controller.model.resources import ImageStatus, NewResource
from controller.model.routes import AppProbe, RouteUrl
from controller.model.shared_variables import SharedEnvEdit
from controller.server.api.app import ENDPOINTS
from controller.server.changes.steps import trial
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.wire.errors import ServiceError
from hostd.types.jobs import JobSpec
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, FakeBuilds, host  # noqa: F401 — a fixture
from tests.controller.conftest import PUSH_KEY
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.loops.volume_backups.support import BUCKET
from tests.controller.probes import ScriptedProbes
from tests.controller.simulation.app_operations import (
    OPERATIONS,
    PROCESS_ARGS,
    AppOperation,
    OperatedApp,
    SimulatedDatabases,
    push,
)
from tests.support.memory_store import MemoryDiscovery

MIGRATION_S = 10.0
COMPOSE_FILE = """
name: project-name
x-app: &app {image: 'shop:0', entrypoint: [serve], volumes: [shared:/shared]}
services:
  migrate: *app
  web: {<<: *app, ports: ['80:80'], depends_on: {migrate: {condition: service_completed_successfully}}}
volumes: {shared: {}}
"""
"""The two services share a volume, so they are one app."""


class MigrationMonitor:
    """Runs each release command and import for `MIGRATION_S`, and records whatever disturbs it."""

    def __init__(self, store: ControllerStore, fake_host: FakeHost) -> None:
        self._store, self._host = store, fake_host
        self.started: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self.counts: dict[str, int] = defaultdict(int)
        self.violations: dict[str, list[str]] = defaultdict(list)

    async def run(self, spec: JobSpec) -> None:
        app_id = spec.labels["app"]
        before = await self._observe(app_id)
        self.started[app_id].set()
        self.counts[app_id] += 1
        await asyncio.sleep(MIGRATION_S)
        after = await self._observe(app_id)
        self.violations[app_id] += [f"{name} changed" for name in before if before[name] != after[name]]

    async def _observe(self, app_id: str) -> dict[str, object]:
        app, inventory = await tables.APPS.get(self._store.raw, app_id), await InventoryStore(self._store.raw).read()
        used = [item for item in inventory.resources.values() if app_id in item.attachments]
        owners = {app_id, *(inventory.appliances[item.appliance].id for item in used)}
        jobs = [job.spec for job in self._host.up_jobs() if job.spec.labels.get("app") in owners]
        return {
            "the app": app and (app.name, app.release_id),
            "its databases": [(item.name, item.attachments, item.database) for item in used],
            "its jobs": {spec.id for spec in jobs if spec.labels["type"]},
        }


@dataclasses.dataclass
class PairCluster:
    client: FullControllerClient
    push_client: FullControllerClient
    store: ControllerStore
    monitor: MigrationMonitor
    compose: ComposeRequest

    def _compose_request(self, name: str, versions: itertools.count[int]) -> ComposeRequest:
        text = msgspec.json.encode(self.compose.project).replace(b"project-name", name.encode())
        text = text.replace(b"shop:0", b"shop:%d" % next(versions))
        return ComposeRequest(project=msgspec.json.decode(text, type=type(self.compose.project)), team=name)

    async def set_up(self, name: str, operations: list[AppOperation]) -> OperatedApp:
        """Create an app with the releases, database and shared variable that these operations need."""
        client, compose_request = self.client, partial(self._compose_request, name, itertools.count(1))
        await client.send(CREATE_TEAM(body=NewTeam(name=name)))
        user = OperatedApp(client, self.push_client, self.store.raw, App(id="", name=""), "", "", compose_request)
        if any(operation.covers.startswith("compose") for operation in operations):
            await user.send(DEPLOY_PROJECT(body=compose_request()))
            user.app = await client.app(f"{name}-web")
        else:
            user.app = await client.create_app(NewApp(name=f"{name}-web", team=name))
            await push(user)
        user.first_release_id = (await client.app(user.app.id)).release_id
        if any(operation.needs_database for operation in operations):
            command = AddResource(app=user.app.id, new=NewResource(provider="postgres", is_dedicated=True))
            await user.send(RUN_RESOURCE_COMMAND(body=ResourceRequest(command=command)))
            user.resource = f"{user.app.name}-postgres"
        if any(operation.covers == "data-rollback" for operation in operations):
            await push(user)
        if any(operation.covers in ("shared-env", "config", "create_deployment") for operation in operations):
            await user.send(EDIT_TEAM_ENV(name, body=SharedEnvEdit(values={"S": "0"})))
            await user.send(EDIT_GRANTS(user.app.id, body=GrantEdit(add=("S",))))
            await user.send(PATCH_CONFIG(user.app.id, body=ConfigPatch(env=EnvEdit(values={"S": "${{shared.S}}"}))))
        user.app = await client.app(user.app.id)
        return user

    async def overlap(self, name: str, first_name: str, second_name: str) -> list[str]:
        """Start the second operation during the first one's migration, or else as soon as the first is accepted."""
        first, second = OPERATIONS[first_name], OPERATIONS[second_name]
        user = await self.set_up(name, [first, second])
        users = [dataclasses.replace(user, output=[], is_accepted=asyncio.Event()) for _ in range(2)]
        app_id, monitor = user.app.id, self.monitor
        monitor.started[app_id].clear()
        monitor.counts[app_id] = 0
        first_task = asyncio.ensure_future(_error_of(first, users[0]))
        overlap = asyncio.ensure_future((monitor.started[app_id] if first.migrates else users[0].is_accepted).wait())
        await asyncio.wait([first_task, overlap], return_when=asyncio.FIRST_COMPLETED)
        overlap.cancel()
        second_error, first_error = await _error_of(second, users[1]), await first_task
        faults = monitor.violations[app_id]
        if first_error and not _may_fail(first_name, second_name, is_first=True):
            faults.append(f"the first failed: {first_error}")
        is_outdated = second_error.endswith("cannot be rehearsed")  # The first one has deployed a newer release.
        if second_error and not (is_outdated or _may_fail(second_name, first_name, is_first=False)):
            faults.append(f"the second failed: {second_error}")
        is_second_migrated = second.migrates and not second_error and first_name != "delete"  # That is a new app.
        migration_count = (first.migrates and not first_error) + is_second_migrated
        if monitor.counts[app_id] != migration_count:
            faults.append(f"{monitor.counts[app_id]} migrations ran instead of {migration_count}")
        has_named_holder = any(
            line.startswith(("Waiting for change", "Waiting for the migration")) for line in users[1].output
        )
        if first.migrates and not first_error and not (has_named_holder or second_error):
            faults.append(f"the second did not say whom it waited for: {users[1].output}")
        return [f"{first_name}, then {second_name}: {fault}" for fault in faults]


def _may_fail(name: str, other: str, *, is_first: bool) -> bool:
    """Return whether an operation lacks its subject, in this cluster or once the other one has run."""
    operation = OPERATIONS[name]
    if operation.is_refused or (name in ("promote", "apply") and other.startswith("compose")):
        return True
    if other in ("delete", "rename", "remove", "api-detach") and not operation.keeps_lock:
        return True
    if is_first:  # A deletion ends a deployment that no change is following.
        return other == "delete" and name in ("restart", "rename", "api-deployment")
    return (
        other == "delete"
        or (other == "rename" and name in ("apply", "compose-up"))  # They name the app.
        or (other == "compose-down" and name == "restart")
        or (other in ("remove", "api-detach", "data-rollback") and operation.needs_database)
        or (other in ("api-resize", "api-restart") and name in ("fork", "import", "api-login"))  # The server restarts.
        or name == "data-rollback"  # Its plan is valid only for the release that was current.
    )


async def _error_of(operation: AppOperation, user: OperatedApp) -> str:
    try:
        async with asyncio.timeout(900):
            await operation.run(user)
    except ServiceError as error:
        return error.message
    return ""


@pytest.fixture
async def cluster(
    *,
    client: FullControllerClient,
    store: ControllerStore,
    discovery: MemoryDiscovery,
    host: ComposeHost,  # noqa: F811
    probes: ScriptedProbes,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[PairCluster]:
    await store.raw.put(tables.BUCKET.key(), msgspec.json.encode({"access": msgspec.json.encode(BUCKET).decode()}))
    await store.create_app(App(id="platform", name="controller", release_id="platform", meta={"system": "true"}))
    await store.create_artifact(Artifact(id="platform", kind="image", layers=LAYERS))
    await store.create_release(Release(id="platform", app_id="platform", number=0, artifact_ids=("platform",)))
    await InventoryStore(store.raw).set_image("postgres", ImageStatus(artifact_id="platform"))
    monkeypatch.chdir(tmp_path)
    Path("compose.yaml").write_text(COMPOSE_FILE)
    project = (await client.send(RESOLVE_PROJECT(body=LocalProject().inputs))).project
    probes.answers = [AppProbe(url=RouteUrl(route_id="", url="http://shop.test"), path="/", status=200)]
    monkeypatch.setattr(trial, "probe_release", probes)
    monitor = MigrationMonitor(store, host)
    host.on_migration = monitor.run
    async with (
        FakeBuilds(client, host, PROCESS_ARGS).serve(discovery),
        FullControllerClient(client.address, PUSH_KEY) as push_client,
        asyncio.TaskGroup() as tasks,
    ):
        agents = tasks.create_task(SimulatedDatabases(store.raw, host).run())
        yield PairCluster(client, push_client, store, monitor, ComposeRequest(project=project))
        agents.cancel()


async def test_every_kind_of_operation_has_a_driver(controller: ControllerDaemon) -> None:
    handlers = {endpoint.handler.__name__ for endpoint in ENDPOINTS if endpoint.takes_app_lock}
    assert {name for operation in OPERATIONS.values() for name in operation.covers.split()} == {
        *controller.change_functions(),
        *handlers,
        "hold",
    }


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "first",
    [
        pytest.param(name, marks=[] if name == "promote" else [pytest.mark.slow, pytest.mark.campaign])
        for name in OPERATIONS
    ],
)
async def test_no_operation_disturbs_the_migration_of_another(cluster: PairCluster, first: str) -> None:
    """Each pair has an app of its own. A few share the virtual time, whose cost grows with the open connections."""
    slots = asyncio.Semaphore(5)

    async def overlap(index: int, second: str) -> list[str]:
        async with slots:
            return await cluster.overlap(f"p{index}", first, second)

    faults = await asyncio.gather(*itertools.starmap(overlap, enumerate(OPERATIONS)))
    assert not (lines := list(itertools.chain(*faults))), "\n".join(lines)
    assert not (await cluster.store.raw.range(tables.APP_HOLDS.prefix)).items
