"""One driver for each operation on an app, and simulated servers for them to act on."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.appliances import store_keys
from controller.client.asynchronous import ControllerClient
from controller.model.app_config import AppConfig, ApplyRequest
from controller.model.apps import App, NewApp
from controller.model.builds import BuiltCode, NewBuild, NewCodeDeploy, SourceRequest
from controller.model.changes import AppHold, Change
from controller.model.compose import ComposeDownRequest, ComposeRequest
from controller.model.config_patch import ConfigPatch, EnvEdit, Rollback
from controller.model.deployments import AppRename, Deployment, NewDeployment, NewRestart
from controller.model.endpoints import resources, volumes
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.apps import RENAME_APP
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.builds import DEPLOY_CODE, DEPLOY_SOURCE
from controller.model.endpoints.changes import PATCH_CONFIG, WATCH_CHANGE
from controller.model.endpoints.compose import DEPLOY_PROJECT, STOP_PROJECT
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, RESTART_JOBS, WATCH_DEPLOYMENT
from controller.model.endpoints.forks import CREATE_FORK
from controller.model.endpoints.jobs import WATCH_JOB
from controller.model.endpoints.rehearsals import CREATE_REHEARSAL
from controller.model.endpoints.releases import PROMOTE_RELEASE, ROLL_BACK_DATA, SET_CURRENT_RELEASE
from controller.model.endpoints.shared_variables import EDIT_TEAM_ENV
from controller.model.errors import LOCK_HOLDER_DETAIL, ChangeFailed, DeploymentInProgress
from controller.model.extensions import NewExtensions
from controller.model.forks import NewFork
from controller.model.jobs import AppJob
from controller.model.promotion import NewPromotion
from controller.model.rehearsals import NewRehearsal
from controller.model.releases import NewArtifact, NewRelease, ProcessType, Release, ReleaseRef
from controller.model.resource_commands import RemoveResource, ResourceRequest, RestartResource, RotateResource
from controller.model.resources import (
    Appliance,
    ApplianceResize,
    BackupHistory,
    DatabaseStatus,
    MemberReport,
    NewAttachment,
    NewResourceJob,
    Resource,
    SeedReport,
    StoredBackup,
    WalPosition,
    database_digest,
)
from controller.model.restore_points import NewDataRollback
from controller.model.shared_variables import SharedEnvEdit
from controller.model.volume_backups import NewVolumeRestore
from controller.model.volumes import MoveVolume, VolumeResize
from controller.state.app_lock import hold_app_lock
from controller.state.resources.inventory import InventoryStore
from discovery import clock
from discovery.client import Store
from discovery.wire.errors import ServiceError
from hostd.types.limits import MIB
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import LAYERS, FakeHost

PROCESS_ARGS = {"web": ("serve",), "release": ("/bin/sh", "-c", "migrate")}
_UNIQUE_NAMES = (f"name-{number}" for number in itertools.count())


@dataclass
class OperatedApp:
    """An app, as the user of one operation sees it. `output` collects what that user is shown."""

    client: FullControllerClient
    push_client: ControllerClient
    store: Store
    app: App
    first_release_id: str
    resource: str
    compose_request: Callable[[], ComposeRequest]
    output: list[str] = field(default_factory=list)
    is_accepted: asyncio.Event = field(default_factory=asyncio.Event)

    async def send(self, call: JsonCall[Any], client: ControllerClient | None = None) -> None:
        """Send a request as `flynn` does, and wait for its change, deployment or job. Raises `ServiceError`."""
        while True:
            try:
                result = await (client or self.client).send(call)
                break
            except DeploymentInProgress as error:
                self.output.append(f"Waiting for {error.detail[LOCK_HOLDER_DETAIL]}")
                await asyncio.sleep(2)
        self.is_accepted.set()
        if isinstance(result, Deployment):
            *_, last = [event async for event in self.client.stream(WATCH_DEPLOYMENT(result.id))]
            if last.status != "complete":
                raise ChangeFailed(f"the deployment is {last.status}: {last.error}")
        elif isinstance(result, AppJob):
            *_, job = [job async for job in self.client.stream(WATCH_JOB(self.app.id, result.id))]
            assert job.exit_status == 0, job
        elif isinstance(result, Change):
            async for event in self.client.stream(WATCH_CHANGE(result.id)):
                self.output += [line.text for line in event.lines]
                if event.outcome and event.outcome.error:
                    raise ServiceError.from_body(event.outcome.error)

    async def new_slug(self) -> str:
        return (await self.client.create_artifact(NewArtifact(kind="slug", layers=LAYERS))).id

    async def new_release(self, app: App) -> Release:
        processes = {type: ProcessType(args=args) for type, args in PROCESS_ARGS.items()}
        new = NewRelease(artifact_ids=(await self.new_slug(),), processes=processes)
        return await self.client.create_release(app.id, new)


@dataclass(frozen=True)
class AppOperation:
    """`covers` names its kind of change, and its handler if that takes the lock.

    Attributes:
        migrates: Whether it runs the release command on the app, or imports a dump.
        keeps_lock: False for an operation that waits for the lock, and then only reads the app.
        is_refused: Whether this cluster lacks what it needs. It still takes the lock before it finds that out.
    """

    run: Callable[[OperatedApp], Awaitable[None]]
    covers: str
    migrates: bool = False
    needs_database: bool = False
    keeps_lock: bool = True
    is_refused: bool = False


def _request(covers: str, call: Callable[[OperatedApp], JsonCall[Any]], **options: bool) -> AppOperation:
    return AppOperation(lambda user: user.send(call(user)), covers, **options)


def _on_database(covers: str, call: Callable[[OperatedApp], JsonCall[Any]]) -> AppOperation:
    return _request(covers, call, needs_database=True)


async def push(user: OperatedApp) -> None:
    code = BuiltCode(artifact_ids=(await user.new_slug(),), process_args=PROCESS_ARGS, meta={"git": "true"})
    await user.send(DEPLOY_CODE(user.app.id, body=NewCodeDeploy(code=code, commit="", requester="")), user.push_client)


async def _promote(user: OperatedApp) -> None:
    source = await user.client.create_app(NewApp(name=f"stage-{(await user.new_slug())[:8]}"))
    new = NewPromotion(source=source.id, release_id=(await user.new_release(source)).id)
    await user.send(PROMOTE_RELEASE(user.app.id, body=new))


async def _apply(user: OperatedApp) -> None:
    config = {"name": user.app.name, "source": {"image": f"shop:{(await user.new_slug())[:8]}"}}
    await user.send(APPLY_CONFIG(body=ApplyRequest(config=msgspec.convert(config, AppConfig))))


async def _rehearse(user: OperatedApp) -> None:
    await user.send(CREATE_REHEARSAL(user.app.id, body=NewRehearsal(release_id=(await user.new_release(user.app)).id)))


async def _fork(user: OperatedApp) -> None:
    await user.send(CREATE_FORK(user.app.id, body=NewFork(name=f"fork-{(await user.new_slug())[:8]}")))


async def _import_dump(user: OperatedApp) -> None:
    await user.send(resources.RUN_RESOURCE_JOB(user.app.id, user.resource, body=NewResourceJob(operation="load")))


async def _hold_as_root(user: OperatedApp) -> None:
    """Do what `hostd restore --app` does to the jobs, under the lock that it and `hostd rebase` take."""
    hold = AppHold(app_ids=(user.app.id,), description="`hostd restore`")
    async with hold_app_lock(user.store, hold, timeout_s=600, report=user.output.append):
        user.is_accepted.set()
        await asyncio.sleep(10)
        for job in await user.client.jobs(user.app.id):
            await user.client.stop_job(user.app.id, job.id)
        await asyncio.sleep(5)


def _patch(user: OperatedApp, **edits: Any) -> JsonCall[Change]:
    return PATCH_CONFIG(user.app.id, body=ConfigPatch(**edits))


def _command(command: Any) -> JsonCall[Change]:
    return resources.RUN_RESOURCE_COMMAND(body=ResourceRequest(command=command))


def _take_down(user: OperatedApp) -> JsonCall[Change]:
    name = user.compose_request().project.name
    return STOP_PROJECT(body=ComposeDownRequest(name=name, app_ids=(user.app.id,)))


_IMAGE = SourceRequest(build=NewBuild(image_reference="shop:new"))
_RESIZE = ApplianceResize(memory_bytes=900 * MIB)
OPERATIONS = {
    "push": AppOperation(push, "code", migrates=True),
    "promote": AppOperation(_promote, "promotion", migrates=True),
    "apply": AppOperation(_apply, "apply", migrates=True),
    "image": _request("source", lambda user: DEPLOY_SOURCE(user.app.id, body=_IMAGE), migrates=True),
    "compose-up": _request("compose-up", lambda user: DEPLOY_PROJECT(body=user.compose_request()), migrates=True),
    "compose-down": _request("compose-down", _take_down),
    "variable": _request("config", lambda user: _patch(user, env=EnvEdit(values={"A": next(_UNIQUE_NAMES)}))),
    "rollback": _request("config", lambda user: _patch(user, rollback=Rollback(release_id=user.first_release_id))),
    "shared-variable": _request(
        "shared-env",
        lambda user: EDIT_TEAM_ENV(user.app.team_id or "", body=SharedEnvEdit(values={"S": next(_UNIQUE_NAMES)})),
    ),
    "data-rollback": _on_database("data-rollback", lambda user: ROLL_BACK_DATA(user.app.id, body=NewDataRollback())),
    "fork": AppOperation(_fork, "fork create_fork", keeps_lock=False),
    "rehearsal": AppOperation(_rehearse, "rehearsal create_rehearsal", keeps_lock=False),
    "root": AppOperation(_hold_as_root, "hold"),
    "rotate": _on_database("resource", lambda user: _command(RotateResource(resource=user.resource))),
    "remove": _on_database("resource", lambda user: _command(RemoveResource(app=user.app.id, resource=user.resource))),
    "restart-database": _on_database("resource", lambda user: _command(RestartResource(resource=user.resource))),
    "import": AppOperation(_import_dump, "run_resource_job", migrates=True, needs_database=True),
    "restart": _request("restart_jobs", lambda user: RESTART_JOBS(user.app.id, body=NewRestart())),
    "rename": _request("rename_app", lambda user: RENAME_APP(user.app.id, body=AppRename(name=next(_UNIQUE_NAMES)))),
    "delete": _request("delete_app", lambda user: DELETE_APP(user.app.id, query={"volumes": ""})),
    "api-deployment": _request(
        "create_deployment",
        lambda user: CREATE_DEPLOYMENT(user.app.id, body=NewDeployment(release_id=user.first_release_id)),
    ),
    "api-release": _request(
        "set_current_release",
        lambda user: SET_CURRENT_RELEASE(user.app.id, body=ReleaseRef(release_id=user.app.release_id)),
    ),
    "api-attach": _on_database(
        "attach_resource",
        lambda user: resources.ATTACH_RESOURCE(user.app.id, user.resource, body=NewAttachment(variable="B_URL")),
    ),
    "api-detach": _on_database("detach_resource", lambda user: resources.DETACH_RESOURCE(user.app.id, user.resource)),
    "api-resize": _on_database("resize_resource", lambda user: resources.RESIZE_RESOURCE(user.resource, body=_RESIZE)),
    "api-restart": _on_database("restart_server", lambda user: resources.RESTART_SERVER(user.resource)),
    "api-extensions": _on_database(
        "add_extensions", lambda user: resources.ADD_EXTENSIONS(user.resource, body=NewExtensions(names=()))
    ),
    "api-login": _on_database("add_login", lambda user: resources.ADD_LOGIN(user.resource)),
    "api-revoke": _on_database("revoke_old_login", lambda user: resources.REVOKE_OLD_LOGIN(user.resource)),
    "volume-reset": _request("reset_volume", lambda user: volumes.RESET_VOLUME(user.app.id, "data"), is_refused=True),
    "volume-move": _request(
        "move_volume",
        lambda user: volumes.MOVE_VOLUME(user.app.id, "data", body=MoveVolume(host_id="two")),
        is_refused=True,
    ),
    "volume-resize": _request(
        "resize_volume",
        lambda user: volumes.RESIZE_VOLUME(user.app.id, "data", body=VolumeResize(size_bytes=900 * MIB)),
        is_refused=True,
    ),
    "volume-restore": _request(
        "request_volume_restore",
        lambda user: volumes.REQUEST_VOLUME_RESTORE(user.app.id, "data", body=NewVolumeRestore()),
        is_refused=True,
    ),
}


class SimulatedDatabases:
    """Writes what the agents of PostgreSQL servers would report."""

    def __init__(self, store: Store, host: FakeHost) -> None:
        self._store, self._host = store, host
        self._reported: dict[str, object] = {}

    async def run(self) -> None:
        while True:
            inventory = await InventoryStore(self._store).read()
            specs = [job.spec for job in self._host.up_jobs() if job.spec.labels.get("type")]
            job_ids = {spec.labels["app"]: spec.id for spec in specs}
            for server in inventory.appliances.values():
                state = server, inventory.resources_in(server), job_ids.get(server.id)
                if server.id in job_ids and self._reported.get(server.id) != state:
                    self._reported[server.id] = state
                    await self._report(server, state[1], job_ids[server.id])
            for name, request in (await tables.POSITION_REQUESTS.list(self._store)).readable.items():
                if not request.is_answered:
                    position = WalPosition(lsn=1, marker="0" * 16, created_at=clock.now_s())
                    await tables.POSITION_REQUESTS.put(self._store, name, replace(request, position=position))
            await asyncio.sleep(2)

    async def _report(self, server: Appliance, tenants: list[Resource], job_id: str) -> None:
        store = self._store
        if server.seed:
            await tables.SEED_REPORTS.put(store, f"{server.id}/seed", SeedReport(is_done=True))
            return
        report = MemberReport(job_id=job_id, role="primary")
        await store.put(store_keys.heartbeat_key(server.id, 1), msgspec.json.encode(report))
        statuses = {item.database.name: DatabaseStatus(digest=database_digest(item.database)) for item in tenants}
        await tables.DATABASE_STATUSES.put(store, f"{server.id}/databases", statuses)
        backup = StoredBackup(id="1", kind="full", finished_at=1000.0)
        history = BackupHistory(backups=(backup,), repository=server.repository, request=server.backup_request)
        await tables.BACKUP_HISTORIES.put(store, f"{server.id}/backups", history)
