"""Serve the calls of a change within this process, through the same checks and handlers as a client's requests."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing, asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Any, cast

import msgspec
from starlette.requests import Request, empty_send

from controller.model.apps import App, AppChange, NewApp
from controller.model.auth import Principal, PrincipalKind, RoleGrant
from controller.model.builds import NewBuild
from controller.model.changes import Submitter
from controller.model.deployments import Deployment
from controller.model.endpoints.apps import CREATE_APP
from controller.model.endpoints.base import EndpointCall, JsonCall, ResultT, StreamCall
from controller.model.endpoints.jobs import RUN_JOB
from controller.model.endpoints.releases import CREATE_RELEASE
from controller.model.endpoints.resources import RESIZE_RESOURCE, RESTART_SERVER
from controller.model.endpoints.routes import REMOVE_ROUTE
from controller.model.grants import GrantEdit
from controller.model.jobs import AppJob, NewJob
from controller.model.permissions import ROOT_GRANT, AccessTarget, Permission, check_permission, is_allowed
from controller.model.releases import NewRelease
from controller.model.resources import ApplianceResize, NewAttachment, NewResource
from controller.model.routes import NewRoute
from controller.model.volumes import VolumeResize
from controller.server.api import auditing, fork_access, suspension
from controller.server.api.app import ENDPOINTS, call_endpoint, check_content, check_target, flow_name
from controller.server.api.endpoints import apps, grants, releases, resources
from controller.server.api.endpoints.edge import routes
from controller.server.api.fairness import RequestFlow
from controller.server.api.routing import ApiBackend, ApiEndpoint, ApiRequest
from controller.server.auth.authenticator import Authenticator
from controller.server.changes.engine.caller import WriteCounter
from controller.server.uploads import find_upload
from controller.state import validation
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.usage import AppFootprint
from controller.state.fleet.volume_sizes import VolumeSizes
from discovery.wire.errors import ServiceError
from discovery.wire.http.server import RequestContext

if TYPE_CHECKING:
    from controller.state.forks import ForkService

_ENDPOINTS_BY_PATH = {(endpoint.method, endpoint.path): endpoint for endpoint in ENDPOINTS}


class LocalApi:
    """The implementation of `controller.server.changes.engine.caller.CallerApi`.

    `has_seat` is set within a request. Its calls wait only for credit, because waiting for a seat could deadlock.
    """

    def __init__(
        self, backend: ApiBackend, authenticator: Authenticator, submitter: Submitter, *, has_seat: bool = False
    ) -> None:
        self.store = backend.store
        self.writes = WriteCounter()
        self._backend = backend
        self._authenticator = authenticator
        self._submitter = submitter
        self._has_seat = has_seat
        self._acting_as: tuple[PrincipalKind, RoleGrant] | None = None
        self._is_undo = False
        self._built_artifact_ids: frozenset[str] = frozenset()

    @property
    def forks(self) -> ForkService:
        return self._backend.forks

    def on_fork(self, fork_id: str) -> LocalApi:
        return self._with_all_rights(PrincipalKind.API_TOKEN, fork_id)

    def for_code(self, app_id: str) -> LocalApi:
        return self._with_all_rights(PrincipalKind.CODE_DEPLOY, app_id)

    def for_undo(self) -> LocalApi:
        api = copy.copy(self)
        api._acting_as = None
        api._is_undo = True
        return api

    def with_artifacts(self, artifact_ids: Collection[str]) -> LocalApi:
        api = copy.copy(self)
        api._built_artifact_ids = frozenset(artifact_ids)
        return api

    def _with_all_rights(self, kind: PrincipalKind, app_id: str) -> LocalApi:
        api = copy.copy(self)
        api._acting_as = kind, RoleGrant(app_id=app_id, role="admin", can_read_secrets=True)
        return api

    async def _caller(self) -> Principal:
        if self._is_undo:
            return Principal(PrincipalKind.CODE_DEPLOY, self._submitter.name, grants=(ROOT_GRANT,))
        return await self._authenticator.principal_of(self._submitter)

    async def _principal(self) -> Principal:
        caller = await self._caller()
        if self._acting_as is None:
            return caller
        kind, grant = self._acting_as
        return Principal(kind, caller.name, grants=(grant,))

    async def send(self, call: JsonCall[ResultT]) -> ResultT:
        return cast(ResultT, await self._serve(call, None))

    async def follow(self, call: StreamCall[ResultT], on_event: Callable[[ResultT], object]) -> None:
        await self._serve(call, on_event)

    async def start_script(self, app_id: str, job: NewJob) -> AppJob:
        endpoint, request = await self._new_request(RUN_JOB(app_id, body=job))
        async with request.audit.recorded(self._backend.audit), self._share():
            # The caller chooses nothing about the job, so the checks of an arbitrary job do not apply.
            request = await check_target(
                dataclasses.replace(endpoint, permission=Permission.DEPLOYMENT_CREATE), request
            )
            request = dataclasses.replace(request, body=job)
            request.audit.describe_body(job)
            await suspension.check_request(endpoint, request)
            await fork_access.check_request(endpoint, request)
            return cast(AppJob, await self._call(endpoint, request))

    async def can(self, permission: Permission, target: AccessTarget) -> bool:
        return is_allowed(await self._principal(), permission, target)

    @asynccontextmanager
    async def _share(self) -> AsyncIterator[RequestFlow | None]:
        """Wait until the caller has credit, and charge it for the block. One request can cause thousands of calls."""
        name = flow_name(await self._caller())
        with self._backend.flows.open(name) if name else nullcontext() as flow:
            if flow:
                await flow.repay()
            yield flow

    async def charge(self, document: msgspec.Struct) -> None:
        async with self._share() as flow:
            if flow:
                flow.charge_body(len(msgspec.json.encode(document)))

    async def _new_request(self, call: EndpointCall[Any]) -> tuple[ApiEndpoint, ApiRequest[Any]]:
        endpoint, submitter = _ENDPOINTS_BY_PATH[call.method, call.endpoint.path.template], self._submitter
        raw = Request({"type": "http", "method": call.method, "path": call.path, "headers": []})
        http = RequestContext(call.segments, call.query, None, raw, empty_send)
        audit = auditing.new_draft(endpoint, http, submitter.address)
        audit.actor, audit.credential = submitter.name.partition("/")[0], submitter.token_id
        principal = await self._principal()
        return endpoint, ApiRequest(
            principal=principal,
            target=None,
            body=None,
            http=http,
            backend=self._backend,
            audit=audit,
            is_local=True,
            built_artifact_ids=self._built_artifact_ids,
        )

    async def _serve(self, call: EndpointCall[Any], on_event: Callable[[Any], object] | None) -> object:
        endpoint, request = await self._new_request(call)
        async with request.audit.recorded(self._backend.audit), self._share() as flow:
            async with flow.seat() if flow and not self._has_seat else nullcontext():
                principal = await self._principal()  # The wait may have been long.
                request = await check_target(endpoint, dataclasses.replace(request, principal=principal))
                request = await check_content(endpoint, request, msgspec.json.encode(call.body))
                if on_event is None:
                    return await self._call(endpoint, request)
            return await self._call(endpoint, dataclasses.replace(request, on_event=on_event, flow=flow))

    async def _call(self, endpoint: ApiEndpoint, request: ApiRequest[Any]) -> object:
        # A release has no effect until it is deployed.
        is_write = endpoint.method != "GET" and endpoint.permission is not Permission.RELEASE_CREATE
        self.writes.count += is_write
        try:
            return await call_endpoint(endpoint, request)
        except ServiceError as error:
            if endpoint.kind == "json" and error.http_status < 500:
                self.writes.count -= is_write
            raise

    async def _authorized(self, call: EndpointCall[Any], app: App | None) -> ApiRequest[Any]:
        """Authorize a call without serving it. `app` is not looked up, because it may not exist yet."""
        endpoint, request = await self._new_request(call)
        if "app" in call.segments:
            check_permission(request.principal, endpoint.permission, app)
            request = dataclasses.replace(request, target=app)
        else:
            request = await check_target(endpoint, request)
        return await check_content(endpoint, request, msgspec.json.encode(call.body))

    async def authorize(self, call: EndpointCall[Any], app: App | None) -> None:
        request = await self._authorized(call, app)
        if call.endpoint in (RESIZE_RESOURCE, RESTART_SERVER):  # Their changes lock the apps of every team.
            await resources.check_server_access(request)

    async def check(self, call: EndpointCall[Any], app: App, forecast: PlanForecast | None = None) -> None:
        async with self._share():
            await self._admit(await self._authorized(call, app), app, forecast or PlanForecast())
            if forecast and call.endpoint is REMOVE_ROUTE:
                claims = await self._backend.provisioner.predicted_routes(forecast)
                forecast.routes = [route for route in claims if route.id != call.segments["route"]]

    async def _admit(self, request: ApiRequest[Any], app: App, forecast: PlanForecast) -> None:
        match request.body:
            case AppChange():
                apply_change = await apps.admit_app_change(request)
                apply_change(app)
            case GrantEdit():
                await grants.admit_grants(request)
            case NewBuild() if request.body.upload_id:
                await find_upload(self.store.raw, request.principal, request.body.upload_id)
            case NewRoute():
                new = await routes.admit_route(request, forecast)
                await self._backend.provisioner.check_route(app, new, request.can_write_routes, forecast)
            case NewResource():
                await self._backend.resources.check_addition(app, request.body, forecast)
            case NewAttachment():
                name = request.http.path["resource"]
                await self._backend.resources.check_attachment(app, name, request.body, forecast)
            case VolumeResize():
                sizes = VolumeSizes(self.store, self._backend.hosts)
                await sizes.check_resize(app, request.http.path["volume"], request.body.size_bytes)
            case ApplianceResize():
                await resources.check_server_access(request)
                await self._backend.resources.check_resize(request.http.path["resource"], request.body, forecast)

    async def team_id_of(self, new: NewApp) -> str:
        return await apps.admit_app(await self._authorized(CREATE_APP(body=new), None))

    async def check_new_app(self, new: NewApp) -> App:
        async with self._share():
            team_id = await self.team_id_of(new)
            return await self._backend.provisioner.create_app(new, team_id=team_id, is_dry_run=True)

    async def check_release(
        self,
        app: App,
        new: NewRelease,
        counts: Mapping[str, int],
        autoscale_counts: Mapping[str, int] | None = None,
        forecast: PlanForecast | None = None,
    ) -> None:
        async with self._share():
            request = await self._authorized(CREATE_RELEASE(app.id, body=new), app)
            release = await releases.admit_release(request, forecast)

        def deployed(old: AppFootprint) -> AppFootprint:
            formations, old_id = dict(old.counts), old.app.release_id
            old_counts = formations.pop(old_id, {})
            if old.deployment:  # The change will wait for it, and then start from its result.
                old_counts = old.deployment.old_processes | old.deployment.processes
                formations.pop(old.deployment.new_release_id, None)
            wanted = {**old_counts, **counts}
            processes = {
                type: min(wanted[type], validation.process_count_max(process))
                for type, process in release.processes.items()
                if wanted.get(type)
            }
            deployment = Deployment(
                id="",
                app_id=app.id,
                old_release_id=old_id,
                new_release_id=release.id,
                status="pending",
                timeout_s=0,
                processes=processes,
            )
            return dataclasses.replace(
                old,
                counts=formations,
                deployment=deployment,
                autoscale_counts=old.autoscale_counts if autoscale_counts is None else autoscale_counts,
                is_deleted=False,
            )

        async with self._backend.admission.changing(app, deployed, release, forecast):
            pass

    async def wait_until(self, app_id: str, predicate: Callable[[], Awaitable[bool]], timeout_s: float | None) -> bool:
        try:
            async with asyncio.timeout(timeout_s), aclosing(self._backend.changes.notices(app_id)) as notices:
                await anext(notices)
                while not await predicate():
                    await anext(notices)
        except TimeoutError:
            return False
        return True
