"""Register the handlers of the endpoints that `controller.model.endpoints` defines.

mypy checks a handler's annotations against the definition. The first line of its docstring is the summary in the
OpenAPI document, and its name is the action in the audit log:

    @endpoints.add(CREATE_APP)
    async def create_app(request: ApiRequest[NewApp]) -> App: ...

A handler runs only after the request was authenticated, decoded and authorized.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import aclosing, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from types import NoneType
from typing import TYPE_CHECKING, Any, Generic, Literal, overload

import msgspec
from starlette.responses import Response

from controller.model.apps import App
from controller.model.auth import Principal, Team
from controller.model.changes import Submitter
from controller.model.client_limits import UnfinishedBodies
from controller.model.endpoints.base import (
    BodyT,
    EndpointDefinition,
    JsonEndpoint,
    ResultT,
    SegmentsT,
    StreamEndpoint,
    WebSocketEndpoint,
)
from controller.model.errors import BudgetExceeded
from controller.model.permissions import AccessTarget, Permission, is_allowed
from controller.server.api.changes import ChangeFeed
from controller.server.api.fairness import RequestFlow, RequestFlows
from controller.server.auth.authenticator import submitter_of, token_principal
from controller.server.auth.directory import DirectorySnapshot, UserDirectory, team_not_found
from controller.server.auth.signin.service import SigninService
from controller.server.certificates import CertificateService
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.kinds.compose.sandbox import ComposeSandbox
from controller.server.deployment_cache import DeploymentCache
from controller.server.metrics.service import MetricsService
from controller.server.status import AppStatusCache
from controller.server.tunnels import TunnelService
from controller.server.volume_backups import VolumeBackupService
from controller.state.admission.usage import APP_STORE_MAX_BYTES, APP_STORE_RESERVE_BYTES
from controller.state.alerts.channels import AlertChannels
from controller.state.app_lock import AppWork
from controller.state.audit.draft import AuditDraft
from controller.state.audit.recorder import AuditRecorder
from controller.state.builds import BuildClient
from controller.state.cron import ScheduleStore
from controller.state.deployments import DeploymentStore
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes
from controller.state.jobs.service import AppJobs
from controller.state.provisioning import AppProvisioner
from controller.state.resources.service import ResourceService
from controller.state.review_apps import ReviewApps
from controller.state.store import ControllerStore, app_not_found
from controller.state.trash import AppTrash
from controller.state.webhooks.attempts import DeployAttempts
from controller.state.webhooks.service import WebhookService
from discovery.kit.health import TaskHealth
from discovery.wire.errors import Conflict, NotFound
from discovery.wire.http.server import RequestContext, SentResponse, send_events
from hostd.problems import job_task_conditions
from hostd.types.limits import MIB
from router.routes import Routes

if TYPE_CHECKING:
    from controller.server.changes.kinds.catalog.service import TemplateCatalogs
    from controller.server.data_rollbacks import DataRollbacks
    from controller.state.forks import ForkService
    from controller.state.webhooks.transport import ForgeTransport


class ApiBackend:
    """The components and settings that handlers work with."""

    def __init__(
        self,
        store: ControllerStore,
        hosts: HostTracker,
        jobs: AppJobs,
        routes: Routes,
        *,
        builds: BuildClient,
        open_api: Callable[[Submitter], CallerApi],
        health: TaskHealth,
        controller_id: str,
        domain: str,
        git_address: str,
        digest_key: str,
        dashboard_keys: tuple[str, ...] = (),
        client_dir: Path | None = None,
    ) -> None:
        self.store = store
        self.hosts = hosts
        self.jobs = jobs
        self.admission = jobs.admission
        self.routes = routes
        self.builds = builds
        self.open_api = open_api
        self.health = health
        self.controller_id = controller_id
        self.failing_tasks = partial(job_task_conditions, health, "controller", controller_id)
        self.git_address = git_address
        self.client_dir = client_dir
        self.digest_key = digest_key
        self.dashboard_keys = dashboard_keys
        self.audit = AuditRecorder(store.raw)
        self.certificates = CertificateService(store.raw)
        self.statuses = AppStatusCache(store, hosts)
        self.changes = ChangeFeed(store.raw, hosts)
        self.compose = ComposeSandbox(store, hosts, jobs)
        self.deployments = DeploymentStore(store)
        self.deployment_cache = DeploymentCache(store)
        self.metrics = MetricsService(store, hosts, self.deployment_cache)
        self.directory = UserDirectory(store)
        self.provisioner = AppProvisioner(store, routes, domain)
        self.alert_channels = AlertChannels(store, self.provisioner)
        self.resources = ResourceService(store, hosts, jobs)
        self.records = self.admission.records
        self.review_apps = ReviewApps(store, lambda: self.forks)
        self.schedules = ScheduleStore(store)
        self.trash = AppTrash(store)
        self.signin = SigninService(store, self.directory)
        self.tunnels = TunnelService(store, hosts, jobs)
        self.flows = RequestFlows()
        self.unfinished_bodies = UnfinishedBodies()
        self.volumes = AppVolumes(store, hosts)
        self.volume_backups = VolumeBackupService(store, hosts)
        self.attempts = DeployAttempts(store.raw)
        self.webhooks = WebhookService(store, routes, self.provisioner, self.attempts)

    @cached_property
    def forge_transport(self) -> ForgeTransport:
        """It is loaded on first use, to save memory."""
        from controller.state.webhooks.transport import ForgeTransport

        return ForgeTransport(self.store.raw)

    @cached_property
    def catalogs(self) -> TemplateCatalogs:
        """It is loaded on first use, to save memory."""
        from controller.server.changes.kinds.catalog.service import TemplateCatalogs

        return TemplateCatalogs(self.compose)

    @cached_property
    def forks(self) -> ForkService:
        """It is loaded on first use, to save memory."""
        from controller.state.forks import ForkService

        return ForkService(self.store, self.hosts, self.jobs, self.resources, self.provisioner)

    @cached_property
    def data_rollbacks(self) -> DataRollbacks:
        """It is loaded on first use, to save memory."""
        from controller.server.data_rollbacks import DataRollbacks

        return DataRollbacks(self.store, self.hosts, self.jobs)


class SentEvents(SentResponse, Generic[ResultT]):
    """What the handler of a stream returns. It carries the type of the events, so that mypy can check it."""


@dataclass(frozen=True, kw_only=True)
class ApiRequest(Generic[BodyT]):
    """An authenticated request with its decoded body."""

    principal: Principal
    target: AccessTarget
    """The app or team that the permission is checked against, or `None` for a cluster-wide request."""
    body: BodyT
    http: RequestContext
    backend: ApiBackend
    audit: AuditDraft
    """The request's entry in the audit log. A handler may add details, and a public one names the actor."""
    flow: RequestFlow | None = None
    """For a stream, the share of its caller. Cluster admins and git-receive have none."""
    on_event: Callable[[Any], object] | None = None
    """For a stream within this process, the receiver of its events."""
    is_local: bool = False
    """Whether a change makes the request. That change already holds the locks of its apps."""
    built_artifact_ids: frozenset[str] = frozenset()
    """The artifacts that this change has built for the caller."""

    @property
    def submitter(self) -> Submitter:
        return submitter_of(self.principal, self.client_address)

    def as_caller(self) -> CallerApi:
        """Return the API with the caller's rights, for use during this request."""
        return self.backend.open_api(self.submitter)

    @property
    def client_address(self) -> str:
        """The client's IP address, which the client cannot forge."""
        return self.audit.address

    @property
    def is_masked(self) -> bool:
        """Whether the client asked to hide secrets even in job output (`controller.server.api.masking`)."""
        return "is_masked" in self.http.raw.scope

    @property
    def app(self) -> App:
        """Return the target app of an endpoint that always has one."""
        assert self.target_app is not None
        return self.target_app

    @property
    def target_app(self) -> App | None:
        return self.target if isinstance(self.target, App) else None

    def can(self, permission: Permission, target: AccessTarget = None) -> bool:
        """Return whether the caller holds a permission on an app, a team or the whole cluster."""
        return is_allowed(self.principal, permission, target)

    def can_write_routes(self, app: App) -> bool:
        """Return whether the caller may change an app's routes, which sharing a host name with that app requires."""
        return self.can(Permission.ROUTE_WRITE, app)

    def check_stored_bytes(self, *, is_listed: bool = False, is_recovery: bool = False) -> None:
        """Raise `BudgetExceeded` if the app may add no further records. Rollbacks and renewals have a reserve."""
        self.backend.admission.check_team_bytes(self.app.team_id or "", is_listed=is_listed, is_recovery=is_recovery)
        stored_bytes = self.backend.records.stored_bytes(self.app.id)
        if stored_bytes >= APP_STORE_MAX_BYTES + (APP_STORE_RESERVE_BYTES if is_recovery else 0):
            raise BudgetExceeded(
                f"the records of {self.app.name} have reached its budget of {APP_STORE_MAX_BYTES // MIB} MiB",
                hint="wait 20 minutes for old releases to be removed, or remove routes and certificates",
            )

    def confirm_caller(self, snapshot: DirectorySnapshot) -> None:
        """Raise `Unauthorized` or `Conflict` if the caller's access has changed since the request was authorized.

        A change that creates access calls this within its transaction. Otherwise it could undo a concurrent revocation.
        """
        if self.principal.token_id and token_principal(snapshot, self.principal.token_id) != self.principal:
            raise Conflict("your roles changed during this request", hint="try again")

    async def visible_apps(self) -> list[App]:
        """Return the apps that the caller may see, sorted by name."""
        return [app for app in await self.backend.store.apps() if self.can(Permission.APP_READ, app)]

    async def find_app(self, name: str) -> App:
        """Return an app by name or ID. Raises the same `AppNotFound` for a missing app and a hidden one."""
        app = await self.backend.store.app(name)
        self.check_visible([app], app_not_found(name))
        return app

    async def find_team(self, name: str) -> Team:
        """Return a team by name or ID. Raises the same `TeamNotFound` for a missing team and a hidden one."""
        team = (await self.backend.directory.read()).team(name)
        self.check_visible([team], team_not_found(name))
        return team

    def check_visible(self, owners: Iterable[AccessTarget], not_found: NotFound) -> None:
        """Raise the error for a missing object, unless the caller may see one of the object's owners."""
        if not any(self.can(Permission.APP_READ, owner) for owner in owners):
            self.audit.outcome = "refused"
            raise not_found

    def disclose_secrets(self) -> bool:
        """Return whether the response may contain the target's secrets. If so, the audit log records that it does."""
        is_redacted = self.is_masked or self.http.query_flag("redact")
        is_disclosed = self.can(Permission.SECRET_READ, self.target) and not is_redacted
        self.audit.discloses_secrets |= is_disclosed
        return is_disclosed

    async def send_events(self, events: AsyncIterator[ResultT]) -> SentEvents[ResultT]:
        """Respond with Server-Sent Events, until `events` ends or the client disconnects."""
        if self.on_event is None:
            await send_events(self.http, events)
        else:
            async with aclosing(events) if isinstance(events, AsyncGenerator) else nullcontext():
                async for event in events:
                    for item in event if isinstance(event, list) else [event]:
                        self.on_event(item)
        return SentEvents()


TypedHandler = Callable[[ApiRequest[BodyT]], Awaitable[ResultT]]
HandlerDecorator = Callable[[TypedHandler[BodyT, ResultT]], TypedHandler[BodyT, ResultT]]
ApiHandler = TypedHandler[Any, object]


LockCondition = bool | Callable[[ApiRequest[Any]], bool]


@dataclass(frozen=True, kw_only=True)
class ApiEndpoint:
    """An endpoint together with its handler."""

    method: str
    path: str
    permission: Permission
    handler: ApiHandler
    summary: str
    kind: Literal["json", "sse", "websocket"]
    query: dict[str, str]
    body_type: type[msgspec.Struct] | None
    response_type: object
    takes_app_lock: LockCondition = False
    despite: Collection[AppWork] = ()


class EndpointGroup(list[ApiEndpoint]):
    """The endpoints of one resource."""

    @overload
    def add(self, definition: WebSocketEndpoint[*SegmentsT]) -> HandlerDecorator[None, Response]: ...
    @overload
    def add(
        self, definition: StreamEndpoint[BodyT, ResultT, *SegmentsT]
    ) -> HandlerDecorator[BodyT, SentEvents[ResultT]]: ...
    @overload
    def add(self, definition: JsonEndpoint[BodyT, bytes, *SegmentsT]) -> HandlerDecorator[BodyT, Response]: ...  # type: ignore[overload-overlap]
    @overload
    def add(
        self,
        definition: JsonEndpoint[BodyT, ResultT, *SegmentsT],
        *,
        takes_app_lock: LockCondition = False,
        despite: Collection[AppWork] = (),
    ) -> HandlerDecorator[BodyT, ResultT]: ...

    def add(
        self,
        definition: EndpointDefinition[*tuple[Any, ...]],
        *,
        takes_app_lock: LockCondition = False,
        despite: Collection[AppWork] = (),
    ) -> HandlerDecorator[Any, Any]:
        """Return a decorator that registers a handler.

        One that could disturb a deploy needs `takes_app_lock`, which may be a function that decides for each request.
        One that ends or repairs unfinished work on the app names that work in `despite`, and does not wait for it.
        """

        def register(handler: ApiHandler) -> ApiHandler:
            endpoint = ApiEndpoint(
                method=definition.method,
                path=definition.path.template,
                permission=definition.permission,
                handler=handler,
                summary=(handler.__doc__ or "").partition("\n")[0].removesuffix("."),
                kind=definition.kind,
                query=dict(definition.query),
                body_type=definition.body_type,
                response_type=None if definition.result_type in (NoneType, bytes) else definition.result_type,
                takes_app_lock=takes_app_lock,
                despite=despite,
            )
            self.append(endpoint)
            return handler

        return register
