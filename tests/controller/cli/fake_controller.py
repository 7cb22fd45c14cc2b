"""An in-memory controller that serves the paths and types of the real API."""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import hashlib
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
from starlette.requests import HTTPConnection

from controller.model.app_config import NO_RELEASE
from controller.model.apps import App, AppChange, AppDeleted, AppStatus, NewApp
from controller.model.changes import Change, ChangeEvent, ChangeLine, ChangeOutcome
from controller.model.cluster import ClusterInfo
from controller.model.config_patch import ConfigPatch
from controller.model.deployments import Deployment, DeploymentEvent, DeploymentStatus, NewDeployment
from controller.model.errors import (
    AppExists,
    AppNotFound,
    DeploymentRolledBack,
    NoRelease,
    ReleaseNotFound,
    SshKeyExists,
    SshKeyNotFound,
    UnknownProcessType,
)
from controller.model.formations import Formation, Scale
from controller.model.jobs import AppJob, JobState, NewJob
from controller.model.progress import deployment_lines
from controller.model.releases import NewRelease, ProcessType, Release, ReleaseRef
from controller.model.resources import NewResourceJob, ResourceInfo
from controller.model.routes import Maintenance, NewRoute, RouteChange, RouteUrl
from controller.model.ssh_keys import NewSshKey, SshKey
from controller.model.volumes import AppVolume
from controller.server.changes.kinds import edits
from controller.server.changes.kinds.single_app import deployment_result
from controller.server.changes.steps.rollout import rolled_back
from controller.state.admission import specs
from discovery import clock
from discovery.wire.attach import frames
from discovery.wire.errors import Unauthorized, Unavailable
from discovery.wire.http import server
from hostd.errors import JobNotFound
from hostd.types.images import ImageDefaults
from hostd.types.logs import LogLine
from router.errors import RouteExists, RouteNotFound
from router.types import Route, RouteStatus

KEY = "bb1fbd27bdc88fc897f286ed3646d522"
DOMAIN = "example.test"


class FakeControllerApi:
    """An in-memory controller. `faults` names the failures to inject, and `delay_s` delays every response."""

    def __init__(self) -> None:
        self.host_count = 1
        self.apps: dict[str, App] = {}
        self.releases: dict[str, list[Release]] = {}
        self.process_counts: dict[str, dict[str, int]] = {}
        self.deploys_jobs = True
        self.jobs: dict[str, AppJob] = {}
        self.deployments: list[Deployment] = []
        self.change_progress: dict[str, tuple[list[ChangeLine], ChangeOutcome]] = {}
        self.routes: list[Route] = []
        self.volumes: dict[str, list[AppVolume]] = {}
        self.resources: dict[str, ResourceInfo] = {}
        self.resource_env: dict[str, str] = {}
        self.resource_job_script = "true"
        self.route_problems: dict[str, str] = {}
        self.waiting_reasons: dict[str, str] = {}
        self.keys: list[SshKey] = []
        self.log_lines: list[LogLine] = []
        self.new_jobs: list[NewJob] = []
        self.requests: list[str] = []
        self.frames: list[frames.Frame] = []
        self.faults: set[str] = set()
        self.delay_s = 0.0
        self.id_count = 0

    def new_id(self, kind: str) -> str:
        self.id_count += 1
        return f"{kind}{self.id_count:04d}"

    # Test setup

    def add_app(self, name: str) -> App:
        app = App(id=self.new_id("app"), name=name, created_at=clock.now_s())
        self.apps[app.id] = app
        self.releases[app.id] = []
        self.process_counts[app.id] = {}
        return app

    def add_release(self, name: str, **fields: Any) -> Release:
        app = self.find_app(name)
        defaults: dict[str, Any] = {
            "artifact_ids": ("slug1",),
            "processes": {
                "web": ProcessType(args=("start", "web")),
                "worker": ProcessType(args=("start", "worker")),
            },
        }
        release = Release(
            id=self.new_id("release"),
            app_id=app.id,
            number=len(self.releases[app.id]) + 1,
            created_at=clock.now_s() - 300,
            **(defaults | fields),
        )
        self.releases[app.id].append(release)
        self.apps[app.id] = msgspec.structs.replace(app, release_id=release.id)
        return release

    def add_job(self, name: str, type: str = "web", state: JobState = "up", **fields: Any) -> AppJob:
        app = self.find_app(name)
        job = AppJob(
            id=self.new_id("job"),
            app_id=app.id,
            release_id=app.release_id,
            type=type,
            host_id="host1",
            state=state,
            created_at=clock.now_s() - 120,
            **fields,
        )
        self.jobs[job.id] = job
        return job

    def add_resource(self, name: str, provider: str, attachments: dict[str, str]) -> None:
        self.resources[name] = ResourceInfo(
            name=name,
            provider=provider,
            state="ready",
            appliance=provider,
            is_dedicated=False,
            attachments=attachments,
            memory_bytes=1 << 30,
            volume_bytes=10 << 30,
        )

    def find_app(self, name: str) -> App:
        for app in self.apps.values():
            if name in (app.id, app.name):
                return app
        raise AppNotFound(f"no app {name!r}", hint="flynn apps")

    # Request handlers

    async def cluster(self, request: server.RequestContext) -> ClusterInfo:
        return ClusterInfo(version="1", domain=DOMAIN, git_address="git.example.test:2222", host_count=self.host_count)

    async def list_apps(self, request: server.RequestContext) -> list[App]:
        return list(self.apps.values())

    async def list_app_statuses(self, request: server.RequestContext) -> list[AppStatus]:
        return [AppStatus(**msgspec.structs.asdict(app), state="new") for app in await self.list_apps(request)]

    async def create_app(self, request: server.RequestContext) -> App:
        name = request.body.name or self.new_id("generated-")
        if any(app.name == name for app in self.apps.values()):
            raise AppExists(f"an app named {name!r} already exists")
        app = self.add_app(name)
        self.routes.append(
            Route(id=self.new_id("r"), kind="http", service=f"{name}-web", owner=app.id, domain=f"{name}.{DOMAIN}")
        )
        return app

    async def get_app(self, request: server.RequestContext) -> App:
        return self.find_app(request.path["app"])

    async def change_app(self, request: server.RequestContext) -> App:
        app = msgspec.structs.replace(
            self.find_app(request.path["app"]), deploy_timeout_s=request.body.deploy_timeout_s
        )
        self.apps[app.id] = app
        return app

    async def list_volumes(self, request: server.RequestContext) -> list[AppVolume]:
        return self.volumes.get(self.find_app(request.path["app"]).id, [])

    async def list_resources(self, request: server.RequestContext) -> list[ResourceInfo]:
        app = self.find_app(request.path["app"])
        return [resource for resource in self.resources.values() if app.name in resource.attachments]

    async def get_resource(self, request: server.RequestContext) -> ResourceInfo:
        return self.resources[request.path["resource"]]

    async def get_resource_env(self, _: object) -> dict[str, str]:
        return self.resource_env

    async def create_resource_job(self, request: server.RequestContext) -> AppJob:
        return self.add_job(request.path["app"], "", "starting", args=("sh", "-c", self.resource_job_script))

    async def delete_app(self, request: server.RequestContext) -> AppDeleted:
        app = self.find_app(request.path["app"])
        del self.apps[app.id]
        removed_routes = [route for route in self.routes if route.owner == app.id]
        self.routes = [route for route in self.routes if route.owner != app.id]
        volume_count = len(self.volumes.pop(app.id, [])) if request.query_flag("volumes") else 0
        return AppDeleted(
            app_id=app.id,
            route_count=len(removed_routes),
            release_count=len(self.releases[app.id]),
            volume_count=volume_count,
        )

    async def get_image(self, request: server.RequestContext) -> ImageDefaults:
        return ImageDefaults()

    async def list_releases(self, request: server.RequestContext) -> list[Release]:
        return self.releases[self.find_app(request.path["app"]).id][::-1]

    async def create_release(self, request: server.RequestContext) -> Release:
        app = self.find_app(request.path["app"])
        specs.validate_settings(request.body, app, clock.now_s())
        release = Release(
            id=self.new_id("release"),
            app_id=app.id,
            number=len(self.releases[app.id]) + 1,
            created_at=clock.now_s(),
            **{name: value for name, value in msgspec.structs.asdict(request.body).items() if name != "id"},
        )
        self.releases[app.id].append(release)
        return release

    async def get_release(self, request: server.RequestContext) -> Release:
        reference = request.path["release"]
        for release in self.releases[self.find_app(request.path["app"]).id]:
            if reference in (release.id, f"v{release.number}"):
                return release
        raise ReleaseNotFound(f"no release {reference!r}")

    async def current_release(self, request: server.RequestContext) -> Release:
        app = self.find_app(request.path["app"])
        if not app.release_id:
            raise NoRelease(f"{app.name} has no release yet", hint="git push flynn main")
        return next(release for release in self.releases[app.id] if release.id == app.release_id)

    async def set_current_release(self, request: server.RequestContext) -> Release:
        app = self.find_app(request.path["app"])
        self.apps[app.id] = msgspec.structs.replace(app, release_id=request.body.release_id)
        return await self.current_release(request)

    async def formations(self, request: server.RequestContext) -> list[Formation]:
        app = self.find_app(request.path["app"])
        return [Formation(app_id=app.id, release_id=app.release_id, processes=self.process_counts[app.id])]

    async def scale(self, request: server.RequestContext) -> Formation:
        release = await self.current_release(request)
        for process_type in request.body.processes:
            if process_type not in release.processes:
                raise UnknownProcessType(
                    f"release v{release.number} has no process type {process_type!r}", hint="it has: web, worker"
                )
        counts = self.process_counts[release.app_id] | request.body.processes
        self.process_counts[release.app_id] = counts
        if "restart_after_scale" in self.faults:
            self.faults |= {"job_list_unavailable", "waiting_reasons_unavailable"}
        return Formation(app_id=release.app_id, release_id=release.id, processes=counts)

    async def list_jobs(self, request: server.RequestContext) -> list[AppJob]:
        if "job_list_unavailable" in self.faults:
            self.faults.discard("job_list_unavailable")
            raise Unavailable("the controller is starting")
        app = self.find_app(request.path["app"])
        self._advance_jobs(app)
        jobs = [job for job in self.jobs.values() if job.app_id == app.id]
        return (
            jobs
            if request.query_flag("all")
            else [job for job in jobs if job.state not in ("down", "crashed", "failed")]
        )

    async def list_waiting_reasons(self, _: server.RequestContext) -> dict[str, str]:
        if "waiting_reasons_unavailable" in self.faults:
            self.faults.discard("waiting_reasons_unavailable")
            raise Unavailable("the controller is starting")
        return self.waiting_reasons

    async def list_empty(self, _: object) -> list[object]:
        return []

    def _advance_jobs(self, app: App) -> None:
        """Advance every job by one state, and start or stop jobs to match the formation."""
        if "jobs_never_start" in self.faults:
            return
        next_states: dict[str, JobState] = {"pending": "starting", "starting": "up", "stopping": "down"}
        if "jobs_crash" in self.faults:
            next_states["starting"] = "crashed"
        for process_type, count in self.process_counts[app.id].items():
            jobs = [job for job in self.jobs.values() if job.app_id == app.id and job.type == process_type]
            for job in jobs:
                state = next_states.get(job.state, job.state)
                status = 1 if state == "crashed" else None
                self.jobs[job.id] = msgspec.structs.replace(job, state=state, exit_status=status)
            active_jobs = [
                self.jobs[job.id] for job in jobs if self.jobs[job.id].state in ("pending", "starting", "up")
            ]
            for _ in range(count - len(active_jobs)):
                self.add_job(app.name, process_type, "pending")
            for job in active_jobs[count:]:
                self.jobs[job.id] = msgspec.structs.replace(job, state="stopping")

    async def create_job(self, request: server.RequestContext) -> AppJob:
        self.new_jobs.append(request.body)
        return self.add_job(request.path["app"], "", "starting", args=request.body.args)

    async def stop_job(self, request: server.RequestContext) -> None:
        if request.path["job"] not in self.jobs:
            raise JobNotFound(f"no job {request.path['job']!r}", hint="flynn ps")
        job = self.jobs[request.path["job"]]
        self.jobs[job.id] = msgspec.structs.replace(job, state="down")

    async def attach_job(self, request: server.RequestContext) -> Any:
        """Run the job's command locally, with pipes."""
        job = self.jobs[request.path["job"]]
        async with server.open_websocket(request) as websocket:
            process = await asyncio.create_subprocess_exec(
                *job.args,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )
            assert process.stdin is not None
            async for frame in server.iter_frames(websocket):
                self.frames.append(frame)
                if isinstance(frame, frames.DataFrame) and not frame.payload:
                    break
                if isinstance(frame, frames.DataFrame):
                    process.stdin.write(frame.payload)
                if isinstance(frame, frames.ResizeFrame):
                    break  # A terminal never closes stdin.
            process.stdin.close()
            out, err = await process.communicate()
            for stream, data in ((frames.STDOUT, out), (frames.STDERR, err)):
                if data:
                    await websocket.send_bytes(frames.encode(frames.DataFrame(stream, data)))
            await websocket.send_bytes(frames.encode(frames.ExitFrame(process.returncode or 0)))
        return server.RESPONSE_SENT

    async def create_deployment(self, request: server.RequestContext) -> Deployment:
        app = self.find_app(request.path["app"])
        status: DeploymentStatus = "failed" if "deployment_fails" in self.faults else "complete"
        error = "web job0099 crashed with exit status 1" if status == "failed" else ""
        now_s = clock.now_s()
        deployment = Deployment(
            processes={"web": 1} if self.deploys_jobs else {},
            old_processes={"web": 1} if self.deploys_jobs else {},
            id=self.new_id("deployment"),
            app_id=app.id,
            old_release_id=app.release_id,
            new_release_id=request.body.release_id,
            status=status,
            timeout_s=120,
            error=error,
            created_at=now_s - 2.5,
            finished_at=now_s,
        )
        self.deployments.append(deployment)
        if status == "complete":
            self.apps[app.id] = msgspec.structs.replace(app, release_id=request.body.release_id)
        return deployment

    async def list_deployments(self, request: server.RequestContext) -> list[Deployment]:
        return self.deployments[::-1]

    async def get_deployment(self, request: server.RequestContext) -> Deployment:
        return next(deployment for deployment in self.deployments if deployment.id == request.path["id"])

    async def deployment_events(self, request: server.RequestContext) -> Any:
        return await server.send_events(request, self._with_faults(_events_of(await self.get_deployment(request))))

    async def _with_faults(self, events: list[Any]) -> AsyncIterator[Any]:
        for index, event in enumerate(events):
            if index == 2 and "stream_disconnects" in self.faults:
                self.faults.discard("stream_disconnects")
                raise Unavailable("the controller is shutting down")
            if index == 2 and "stream_hangs" in self.faults:
                self.faults.discard("stream_hangs")
                await asyncio.Event().wait()
            yield event

    async def patch_config(self, request: server.RequestContext) -> Change:
        """Apply a patch at once, with the real controller's edits and messages."""
        app, patch = self.find_app(request.path["app"]), request.body
        change = Change(id=self.new_id("change"), kind="config", summary=edits.describe(patch), actor="admin")
        lines, outcome = [], ChangeOutcome()
        try:
            async for line in self._apply_patch(request, app, patch):
                lines.append(line)
            lines += map(ChangeLine, edits.closing_lines(app, patch))
        except DeploymentRolledBack as error:
            outcome = ChangeOutcome(error=error.to_body(), unchanged=(change.summary,))
        self.change_progress[change.id] = lines, outcome
        return change

    async def _apply_patch(
        self, request: server.RequestContext, app: App, patch: ConfigPatch
    ) -> AsyncIterator[ChangeLine]:
        current = await self.current_release(request) if app.release_id else NO_RELEASE
        if patch.rollback:
            release = next(item for item in self.releases[app.id] if item.id == patch.rollback.release_id)
        elif new := edits.edited_release(app, current, self.resource_env, patch):
            release = await self.create_release(dataclasses.replace(request, body=new))
            yield ChangeLine(f"Created release v{release.number}")
        else:
            if not patch.redeploy:
                yield ChangeLine("nothing to change")
            return
        request = dataclasses.replace(request, body=ReleaseRef(release_id=release.id))
        if not release.artifact_ids:
            await self.set_current_release(request)
            return
        deployment = await self.create_deployment(request)
        for event in _events_of(deployment):
            for text in deployment_lines(event):
                yield ChangeLine(text, timestamp=event.timestamp)
        if deployment.status != "complete":
            raise rolled_back(deployment, deployment.app_id, release.number)
        yield ChangeLine(deployment_result(deployment, release.number))

    async def watch_change(self, request: server.RequestContext) -> Any:
        lines, outcome = self.change_progress[request.path["change"]]
        events = [ChangeEvent(number=number, lines=(line,)) for number, line in enumerate(lines, 1)]
        events.append(ChangeEvent(number=len(lines) + 1, outcome=outcome))
        return await server.send_events(request, self._with_faults(events[request.query_int("after", 0) :]))

    async def log(self, request: server.RequestContext) -> Any:
        async def lines() -> AsyncIterator[LogLine]:
            matching_lines = [
                line
                for line in self.log_lines
                if request.query.get("type", line.labels["type"]) == line.labels["type"]
                and request.query.get("job", line.job_id) == line.job_id
            ]
            for index, line in enumerate(matching_lines[-request.query_int("lines", 0) :]):
                if index == 1 and "stream_disconnects" in self.faults:
                    self.faults.discard("stream_disconnects")
                    await asyncio.sleep(self.delay_s)
                    raise Unavailable("the controller is shutting down")
                yield line

        return await server.send_events(request, lines())

    async def list_routes(self, request: server.RequestContext) -> list[RouteStatus]:
        app = self.find_app(request.path["app"])
        return [
            RouteStatus(**msgspec.structs.asdict(route), problem=self.route_problems.get(route.id, ""))
            for route in self.routes
            if route.owner == app.id
        ]

    async def add_route(self, request: server.RequestContext) -> Route:
        app = self.find_app(request.path["app"])
        new_route: NewRoute = request.body
        if new_route.kind == "http" and (new_route.domain, new_route.path) in {
            (route.domain, route.path) for route in self.routes
        }:
            raise RouteExists(f"a route for {new_route.domain} already exists", hint="flynn route")
        fields: dict[str, Any] = msgspec.structs.asdict(new_route) | {
            "service": new_route.service or f"{app.name}-web",
            "port": new_route.port or 3000,
            "basic_auth": (),
        }
        if new_route.kind == "http":
            fields["port"] = 0
        self.routes.append(Route(id=self.new_id("route"), owner=app.id, **fields))
        return self.routes[-1]

    async def change_route(self, request: server.RequestContext) -> Route:
        (index,) = (n for n, route in enumerate(self.routes) if route.id == request.path["route"])
        fields = {name: value for name, value in msgspec.structs.asdict(request.body).items() if value is not None}
        self.routes[index] = msgspec.structs.replace(self.routes[index], **fields)
        return self.routes[index]

    async def remove_route(self, request: server.RequestContext) -> None:
        matches = [route for route in self.routes if route.id == request.path["route"]]
        if not matches:
            raise RouteNotFound("no such route")
        self.routes.remove(matches[0])

    async def list_urls(self, request: server.RequestContext) -> list[RouteUrl]:
        routes = [route for route in await self.list_routes(request) if route.kind == "http"]
        return [RouteUrl(route_id=route.id, url=f"http://{route.domain}") for route in routes]

    async def get_maintenance(self, request: server.RequestContext) -> Maintenance:
        return Maintenance(is_enabled=False)

    async def list_keys(self, request: server.RequestContext) -> list[SshKey]:
        return self.keys

    async def add_key(self, request: server.RequestContext) -> SshKey:
        kind, blob, *comment = request.body.public_key.split(" ", 2)
        raw = base64.b64decode(blob)
        digest = hashlib.md5(raw).hexdigest()
        key = SshKey(
            fingerprint=":".join(digest[i : i + 2] for i in range(0, 32, 2)),
            sha256="SHA256:" + base64.b64encode(hashlib.sha256(raw).digest()).decode().rstrip("="),
            public_key=f"{kind} {blob}",
            comment=comment[0] if comment else "",
            apps=tuple(self.find_app(app).id for app in request.body.apps),
        )
        if any(existing.fingerprint == key.fingerprint for existing in self.keys):
            raise SshKeyExists(f"key {key.sha256} is already registered")
        self.keys.append(key)
        return key

    async def remove_key(self, request: server.RequestContext) -> None:
        matches = [key for key in self.keys if key.fingerprint == request.path["fingerprint"]]
        if not matches:
            raise SshKeyNotFound("no such key")
        self.keys.remove(matches[0])

    async def authorize(self, request: HTTPConnection) -> str:
        query = request.scope["query_string"].decode()
        self.requests.append(
            f"{request.scope.get('method', 'GET')} {request.scope['path']}" + (f"?{query}" if query else "")
        )
        await asyncio.sleep(self.delay_s)
        expected_header = "Basic " + base64.b64encode(f":{KEY}".encode()).decode()
        if request.headers.get("Authorization") != expected_header:
            raise Unauthorized("the key is wrong", hint="flynn cluster add")
        if "internal_error" in self.faults:
            raise RuntimeError("a bug")
        return "admin"

    def application(self) -> server.Application:
        """Build the ASGI application."""
        table: list[tuple[str, str, Any, Any]] = [
            ("GET", "/cluster", self.cluster, None),
            ("GET", "/apps", self.list_apps, None),
            ("GET", "/app-statuses", self.list_app_statuses, None),
            ("POST", "/apps", self.create_app, NewApp),
            ("GET", "/apps/{app}", self.get_app, None),
            ("POST", "/apps/{app}", self.change_app, AppChange),
            ("DELETE", "/apps/{app}", self.delete_app, None),
            ("GET", "/apps/{app}/volumes", self.list_volumes, None),
            ("GET", "/apps/{app}/resources", self.list_resources, None),
            ("GET", "/apps/{app}/resource-env", self.get_resource_env, None),
            ("POST", "/apps/{app}/resources/{resource}/jobs", self.create_resource_job, NewResourceJob),
            ("GET", "/resources/{resource}", self.get_resource, None),
            ("GET", "/apps/{app}/image", self.get_image, None),
            ("GET", "/apps/{app}/releases", self.list_releases, None),
            ("POST", "/apps/{app}/releases", self.create_release, NewRelease),
            ("GET", "/apps/{app}/releases/{release}", self.get_release, None),
            ("GET", "/apps/{app}/release", self.current_release, None),
            ("PUT", "/apps/{app}/release", self.set_current_release, ReleaseRef),
            ("PATCH", "/apps/{app}/config", self.patch_config, ConfigPatch),
            ("GET", "/changes/{change}/events", self.watch_change, None),
            ("GET", "/apps/{app}/formations", self.formations, None),
            ("PUT", "/apps/{app}/scale", self.scale, Scale),
            ("GET", "/apps/{app}/deployments", self.list_deployments, None),
            ("POST", "/apps/{app}/deployments", self.create_deployment, NewDeployment),
            ("GET", "/deployments/{id}", self.get_deployment, None),
            ("GET", "/deployments/{id}/events", self.deployment_events, None),
            ("GET", "/apps/{app}/jobs", self.list_jobs, None),
            ("GET", "/apps/{app}/waiting-reasons", self.list_waiting_reasons, None),
            ("POST", "/apps/{app}/jobs", self.create_job, NewJob),
            ("DELETE", "/apps/{app}/jobs/{job}", self.stop_job, None),
            ("GET", "/apps/{app}/jobs/{job}/attach", self.attach_job, None),
            ("GET", "/apps/{app}/log", self.log, None),
            ("GET", "/apps/{app}/routes", self.list_routes, None),
            ("GET", "/apps/{app}/urls", self.list_urls, None),
            ("GET", "/apps/{app}/maintenance", self.get_maintenance, None),
            ("POST", "/apps/{app}/routes", self.add_route, NewRoute),
            ("POST", "/apps/{app}/routes/{route}", self.change_route, RouteChange),
            ("DELETE", "/apps/{app}/routes/{route}", self.remove_route, None),
            ("GET", "/apps/{app}/forks", self.list_empty, None),
            ("GET", "/apps/{app}/review-apps", self.list_empty, None),
            ("GET", "/apps/{app}/schedules", self.list_empty, None),
            ("GET", "/keys", self.list_keys, None),
            ("POST", "/keys", self.add_key, NewSshKey),
            ("DELETE", "/keys/{fingerprint}", self.remove_key, None),
        ]
        endpoints = [
            server.Endpoint(
                method=method,
                path=path,
                handler=handler,
                summary=path,
                request=body,
                kind="websocket" if path.endswith("/attach") else "json",
            )
            for method, path, handler, body in table
        ]
        return server.application("fake", "1", endpoints, self.authorize)


def _events_of(deployment: Deployment) -> list[DeploymentEvent]:
    event = DeploymentEvent(deployment_id=deployment.id, status="running", timestamp=1700000000.0)
    replace = msgspec.structs.replace
    return [
        *(replace(event, job_type="web", job_id="job0099", job_state=state) for state in ("starting", "up")),
        *([replace(event, error=deployment.error)] if deployment.error else []),
        replace(event, status=deployment.status, error=deployment.error),
    ]


@contextmanager
def serving(controller: FakeControllerApi) -> Iterator[str]:
    """Serve the API on a loopback port from a thread, and yield its URL."""
    loop = asyncio.new_event_loop()
    ready_event, stop_event = threading.Event(), asyncio.Event()
    port: list[int] = []

    async def main() -> None:
        async with server.listen_tcp(controller.application(), "127.0.0.1", 0) as number:
            port.append(number)
            ready_event.set()
            await stop_event.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(main(),))
    thread.start()
    try:
        assert ready_event.wait(10)
        yield f"http://127.0.0.1:{port[0]}"
    finally:
        loop.call_soon_threadsafe(stop_event.set)
        thread.join(10)
        loop.close()
