"""The controller's HTTP API: a table of endpoints, and handlers that check, call one verb and answer.

Refuses callers without a key (but for `/ping` and `/openapi.json`), and what `admit` refuses. Streams
are Server-Sent Events. Called by `daemon`; people reach it with `flynn`, other daemons with `client`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import TypeVar

import msgspec
from starlette.responses import Response

from controller.api.push_access import PushAccess
from controller.apps import logs, rollout
from controller.apps.cron import Schedules
from controller.apps.jobs import Jobs
from controller.apps.reviews import Reviews
from controller.errors import AppHasVolumes, AppNotFound, NoRelease
from controller.scheduler.hosts import Hosts
from controller.scheduler.translate import actual_job
from controller.scheduler.volumes import Volumes
from controller.state import ownership, release_history, validation
from controller.state.deployments import Deployments
from controller.state.store import ControllerStore, event_put, new_id
from controller.types import (
    DEPLOY_TIMEOUT_MAX_S,
    ActualJob,
    App,
    AppChange,
    AppDeleted,
    AppVolume,
    Artifact,
    ClusterInfo,
    Deployment,
    DeploymentEvent,
    Event,
    Formation,
    Key,
    MoveVolume,
    NewApp,
    NewArtifact,
    NewDeployment,
    NewJob,
    NewKey,
    NewRelease,
    NewReview,
    NewRoute,
    NewSchedule,
    Release,
    ReleaseRef,
    RouteChange,
    Scale,
    Schedule,
)
from discovery.wire import clock
from discovery.wire.errors import AlreadyExists, Conflict, Invalid
from discovery.wire.http.server import (
    SENT,
    Application,
    Authorize,
    Endpoint,
    RequestContext,
    application,
    open_websocket,
    send_events,
)
from discovery.wire.version import VERSION
from hostd.client import Nodes
from hostd.types import LogLine
from router.client import Routes
from router.errors import InvalidRoute, RouteExists, RouteNotFound
from router.types import Route, RouteStatus

AnyRoute = TypeVar("AnyRoute", bound=Route)

_get, _put, _post, _delete = (partial(Endpoint, method) for method in ("GET", "PUT", "POST", "DELETE"))
_sse = partial(Endpoint, "GET", kind="sse")

_GIT_HOST_KEY = "/bootstrap/gitreceive-key"
"""Where the manifest's step of that name stores git-receive's host key."""


class Api:
    """Answers the API of one controller."""

    def __init__(
        self, store: ControllerStore, hosts: Hosts, jobs: Jobs, routes: Routes, *, domain: str, git_address: str
    ) -> None:
        self.store = store
        self.deployments = Deployments(store)
        self.schedules = Schedules(store)
        self.reviews = Reviews(store, self._create)
        self.volumes = Volumes(store, hosts)
        self.hosts = hosts
        self.jobs = jobs
        self.routes = routes
        self.domain = domain
        self.git_address = git_address

    def application(self, authorize: Authorize) -> Application:
        access = PushAccess(self.store, self.jobs)
        return application("controller", VERSION, [access.guard(each) for each in self.endpoints()], authorize)

    async def _app(self, call: RequestContext) -> App:
        return await self.store.app(call.path["app"])

    async def _changeable(self, call: RequestContext) -> App:
        """Return the app, for a request that changes it or acts with its rights. Raises `AppProtected`."""
        app = await self._app(call)
        validation.check_changeable(app)
        return app

    # the cluster and its apps

    async def cluster(self, _: RequestContext) -> ClusterInfo:
        nodes = await Nodes(self.store.raw).list()
        host_key = await self.store.get(_GIT_HOST_KEY, dict[str, str])
        return ClusterInfo(
            version=VERSION,
            domain=self.domain,
            git_address=self.git_address,
            host_count=len(self.hosts.all) + len(self.hosts.down_nodes()),
            member_count=len(nodes),
            addresses=tuple(node.endpoint.rpartition(":")[0] or node.address for node in nodes),
            git_host_keys=tuple(host_key[0]["public_key"].splitlines()) if host_key else (),
        )

    async def list_apps(self, _: RequestContext) -> list[App]:
        return await self.store.apps()

    async def create_app(self, call: RequestContext) -> App:
        return await self._create(call.body)

    async def _create(self, new: NewApp) -> App:
        app = validation.app(new, clock.now_s())
        # the route first: it costs nothing without an app, and the sweep removes it should we end here
        route = await self._default_route(app) if self.domain else None
        try:
            return await self.store.create_app(app)
        except AlreadyExists:
            if route is not None:
                await self.routes.remove(route.id)
            raise

    async def _default_route(self, app: App) -> Route | None:
        """Route APP.CLUSTER_DOMAIN to the app's web jobs; `None`: an app of that name has it.

        Raises:
            RouteExists: an app of another name has it.
        """
        try:
            return await self._route(app, NewRoute(domain=f"{app.name}.{self.domain}"), is_default=True)
        except RouteExists as error:
            if error.detail.get("app") == app.name:
                return None
            raise

    async def _route(self, app: App, new: NewRoute, *, is_default: bool = False) -> Route:
        """Add a route for an app. Raises `RouteExists`, with the name of the app that has it."""
        try:
            return await self.routes.add(validation.route(new, app, clock.now_s()), is_default=is_default)
        except RouteExists as error:
            if not error.detail["owner"]:
                raise
            holder = await self._find(error.detail["owner"])
            name = holder.name if holder else "an app that is being removed"
            raise RouteExists(f"{error.message}, to {name}", hint=error.hint, app=name) from error

    async def _find(self, app: str) -> App | None:
        try:
            return await self.store.app(app)
        except AppNotFound:
            return None

    async def change_app(self, call: RequestContext) -> App:
        change: AppChange = call.body
        app = await self._changeable(call)
        if change.meta is not None:
            validation.check_app_meta(change.meta)
        if change.deploy_timeout_s is not None and not 1 <= change.deploy_timeout_s <= DEPLOY_TIMEOUT_MAX_S:
            raise Invalid(f"deploy_timeout_s={change.deploy_timeout_s:g}", hint=f"1 to {DEPLOY_TIMEOUT_MAX_S:g}")

        def changed(app: App) -> App:
            meta = app.meta if change.meta is None else change.meta
            timeout_s = app.deploy_timeout_s if change.deploy_timeout_s is None else change.deploy_timeout_s
            return msgspec.structs.replace(app, meta=meta, deploy_timeout_s=timeout_s)

        return await self.store.change_app(app.id, changed)

    async def delete_app(self, call: RequestContext) -> AppDeleted:
        app = await self._changeable(call)
        volumes = [each for each in (await self.store.volumes(app.id)).values() if each.has_data]
        if volumes and not call.query_flag("volumes"):
            raise AppHasVolumes(
                f"{app.name} has volumes with data: {', '.join(volume.name for volume in volumes)}",
                hint="flynn delete --with-volumes removes them, too",
            )
        for review in await self.reviews.of_app(app):  # first, so that an interruption leaves none without its parent
            await self.store.delete_app(review)
            await self.routes.remove_owned(review.id)
        releases = await self.store.delete_app(app)
        routes = await self.routes.remove_owned(app.id)
        return AppDeleted(app_id=app.id, routes=routes, releases=releases, volumes=len(volumes))

    async def list_volumes(self, call: RequestContext) -> list[AppVolume]:
        await self.jobs.ready()
        return await self.volumes.of_app(await self._app(call))

    async def reset_volume(self, call: RequestContext) -> None:
        app = await self._changeable(call)
        await self.jobs.ready()
        await self.volumes.reset(app, call.path["volume"])

    async def move_volume(self, call: RequestContext) -> list[AppVolume]:
        app = await self._changeable(call)
        await self.jobs.ready()
        return await self.volumes.move(app, call.path["volume"], call.body.host_id)

    async def reset_repository(self, call: RequestContext) -> None:
        await self.store.reset_repository(await self._changeable(call))

    async def list_reviews(self, call: RequestContext) -> list[App]:
        return await self.reviews.of_app(await self._app(call))

    async def ensure_review(self, call: RequestContext) -> App:
        return await self.reviews.ensure(await self._changeable(call), call.body.branch)

    # artifacts, releases, formations

    async def create_artifact(self, call: RequestContext) -> Artifact:
        return await self.store.create_artifact(validation.artifact(call.body, clock.now_s()))

    async def list_artifacts(self, _: RequestContext) -> list[Artifact]:
        return await self.store.all_artifacts()

    async def get_artifact(self, call: RequestContext) -> Artifact:
        return await self.store.artifact(call.path["artifact"])

    async def list_releases(self, call: RequestContext) -> list[Release]:
        app = await self._app(call)
        return [validation.public_release(release, app) for release in await self.store.history(app.id)]

    async def create_release(self, call: RequestContext) -> Release:
        app = await self._changeable(call)
        release = validation.release(call.body, app, clock.now_s())
        await self.store.artifacts(release.artifact_ids)
        await self.store.check_services(app, ownership.services_of([release]))
        processes = {
            type: msgspec.structs.replace(process, volumes=self.store.own_volumes(app.id, process.volumes))
            for type, process in release.processes.items()
        }
        release = msgspec.structs.replace(release, processes=processes)
        await self.volumes.check_release(app, release)
        reason = release_history.reason(release, await self._current(app) if app.release_id else None)
        return await self.store.create_release(msgspec.structs.replace(release, reason=reason))

    async def _with_app_settings(self, app: App, ref: ReleaseRef) -> Release:
        """Return the release to make current. An earlier one is copied, with the app's present volumes and limits.

        Raises `Conflict` if that earlier release failed, `ReleaseOutdated`, or `Invalid` (a volume would be empty).
        """
        release = await self.store.release(app.id, ref.release_id)
        current = await self._current(app) if app.release_id else None
        if current is None or release.number == current.number or not release.artifact_ids:
            return release
        if release.number > current.number:
            await self.volumes.check_release(app, release)  # a volume may have got data since it was created
            return release
        validation.check_base(ref, app)
        for each in await self.store.history(app.id):
            if each.id == release.id and each.outcome == "failed":
                raise Conflict(f"v{each.number} never served: {each.error}", hint="flynn release lists those that did")
        copy = msgspec.structs.replace(
            release,
            id=new_id(),
            processes=release_history.processes(release, current),
            reason=f"rollback to v{release.number}",
            rollback_to=release.rollback_to or release.number,
            created_at=clock.now_s(),
        )
        await self.volumes.check_release(app, copy)
        return await self.store.create_release(copy)

    async def get_release(self, call: RequestContext) -> Release:
        app = await self._app(call)
        return validation.public_release(await self.store.release(app.id, call.path["release"]), app)

    async def current_release(self, call: RequestContext) -> Release:
        app = await self._app(call)
        return validation.public_release(await self._current(app), app)

    async def _current(self, app: App) -> Release:
        if not app.release_id:
            raise NoRelease(f"{app.name} has no release yet", hint="git push flynn main makes one")
        return await self.store.release(app.id, app.release_id)

    async def set_release(self, call: RequestContext) -> Release:
        ref: ReleaseRef = call.body
        app = await self._changeable(call)
        release = await self._with_app_settings(app, ref)

        def changed(app: App) -> App:
            validation.check_base(ref, app)
            return msgspec.structs.replace(app, release_id=release.id)

        await self.store.change_app(app.id, changed, is_between_deployments=True)
        return release

    async def list_formations(self, call: RequestContext) -> list[Formation]:
        return await self.store.formations((await self._app(call)).id)

    async def scale(self, call: RequestContext) -> Formation:
        scale: Scale = call.body
        app = await self._app(call)
        release = await self.store.release(app.id, scale.release_id) if scale.release_id else await self._current(app)
        return await self.store.set_formation(
            app.id, release.id, lambda before: validation.counts(scale, release, app, before)
        )

    # deployments

    async def list_deployments(self, call: RequestContext) -> list[Deployment]:
        return await self.deployments.of_app((await self._app(call)).id)

    async def create_deployment(self, call: RequestContext) -> Deployment:
        new: NewDeployment = call.body
        app = await self._changeable(call)
        if not 0 <= new.timeout_s <= DEPLOY_TIMEOUT_MAX_S:
            raise Invalid(f"timeout_s={new.timeout_s:g}", hint=f"0 (the app's) to {DEPLOY_TIMEOUT_MAX_S:g}")
        release = await self._with_app_settings(app, new)
        if release.id != new.release_id:  # its settings are valid only on top of the release that they came from
            new = msgspec.structs.replace(new, release_id=release.id, base_id=app.release_id)
        if not release.artifact_ids:
            raise Invalid(f"release v{release.number} has nothing to run", hint="git push flynn main makes one")
        validation.counts(Scale(processes=new.processes), release, app, {})
        await self.volumes.check_deployable(app, release, new.processes)
        return await rollout.begin(self.store, app, release, new)

    async def get_deployment(self, call: RequestContext) -> Deployment:
        return await self.deployments.get(call.path["deployment"])

    async def deployment_events(self, call: RequestContext) -> Response:
        deployment = await self.deployments.get(call.path["deployment"])
        return await send_events(call, self.deployments.steps(deployment.id))

    # jobs

    async def list_jobs(self, call: RequestContext) -> list[ActualJob]:
        return await self.jobs.of_app(await self._app(call), is_all=call.query_flag("all"))

    async def waiting(self, call: RequestContext) -> dict[str, str]:
        return await self.store.waiting((await self._app(call)).id)

    async def run_job(self, call: RequestContext) -> ActualJob:
        return await self.jobs.run(await self._changeable(call), call.body)

    async def get_job(self, call: RequestContext) -> ActualJob:
        return actual_job(await self.jobs.find(await self._app(call), call.path["job"]))

    async def stop_job(self, call: RequestContext) -> None:
        await self.jobs.stop(await self._changeable(call), call.path["job"])

    async def wait_job(self, call: RequestContext) -> Response:
        app, job = await self._app(call), call.path["job"]
        await self.jobs.find(app, job)
        return await send_events(call, self.jobs.wait(app, job))

    async def attach(self, call: RequestContext) -> Response:
        app = await self._changeable(call)
        job = await self.jobs.find(app, call.path["job"])
        async with open_websocket(call) as websocket:
            await self.jobs.attach(app, job, websocket, has_logs=call.query_flag("logs"))
        return SENT

    # schedules

    async def list_schedules(self, call: RequestContext) -> list[Schedule]:
        return await self.schedules.of_app(await self._app(call))

    async def add_schedule(self, call: RequestContext) -> Schedule:
        return await self.schedules.add(await self._changeable(call), call.body)

    async def remove_schedule(self, call: RequestContext) -> None:
        await self.schedules.remove(await self._changeable(call), call.path["schedule"])

    # logs

    async def log(self, call: RequestContext) -> Response:
        app = await self._app(call)
        job_id, is_following = call.query.get("job", ""), call.query_flag("follow")
        lines = call.query_int("lines", -1, low=-1, high=1_000_000)
        wanted = None if lines < 0 else lines
        if job_id:
            job = await self.jobs.find(app, job_id)
            client = self.hosts.host_of(job.spec.id).client
            return await send_events(call, client.log(job.spec.id, is_following=is_following, lines=wanted))
        labels = {"app": app.id} | {name: value for name, value in call.query.items() if name == "type"}
        if is_following:
            async with logs.following(self.hosts, labels, wanted) as stream:
                return await send_events(call, stream)
        return await send_events(call, _each(await logs.history(self.hosts, labels, wanted)))

    # routes

    async def list_routes(self, call: RequestContext) -> list[RouteStatus]:
        owner = (await self._app(call)).id if "app" in call.path else ""
        return [public_route(route) for route in await self.routes.statuses(owner)]

    async def add_route(self, call: RequestContext) -> Route:
        new: NewRoute = call.body
        app = await self._changeable(call)
        await self.store.check_services(app, {new.service} - {""})
        if new.kind == "tcp" and (new.port in ownership.SYSTEM_PORTS or new.port >= ownership.JOB_PORTS_LOW):
            raise InvalidRoute(f"port {new.port} is the host's own", hint="give no port to have a free one chosen")
        below, _, rest = f".{new.domain.lower().rstrip('.')}".rpartition(f".{self.domain}")
        name = below.rpartition(".")[2]  # also of a.APP.DOMAIN
        if not rest and name not in ("", app.name) and (holder := await self._find(name)) and holder.name == name:
            raise RouteExists(f"{new.domain} belongs to the app {name}", hint="it is in that app's default domain")
        return await self._announce("route", await self._route(app, new))

    async def _announce(self, kind: str, route: Route) -> Route:
        """Record what has happened to a route, and return it as it may be shown."""
        shown = public_route(route)
        await self.store.add_events([event_put(kind, route.owner, route.id, shown)])
        return shown

    async def _own_route(self, app: App, call: RequestContext) -> Route:
        route = await self.routes.get(call.path["route"])
        if route.owner != app.id:
            raise RouteNotFound(f"{app.name} has no route {route.id}", hint="flynn route lists them")
        return route

    async def change_route(self, call: RequestContext) -> Route:
        change: RouteChange = call.body
        app = await self._changeable(call)
        route = await self._own_route(app, call)
        fields = {name: value for name, value in msgspec.structs.asdict(change).items() if value is not None}
        if route.kind == "tcp" and fields.keys() - {"service"}:
            raise InvalidRoute("a TCP route has no certificate and no cookie", hint="only its service can change")
        if change.service is not None:
            await self.store.check_services(app, {change.service})
        return await self._announce("route", await self.routes.change(route.id, **fields))

    async def remove_route(self, call: RequestContext) -> None:
        app = await self._changeable(call)
        route = await self._own_route(app, call)
        await self.routes.remove(route.id)
        await self._announce("route_deleted", route)

    # SSH keys

    async def list_keys(self, _: RequestContext) -> list[Key]:
        return await self.store.ssh_keys()

    async def add_key(self, call: RequestContext) -> Key:
        new: NewKey = call.body
        apps = {(await self.store.app(app)).id: None for app in new.apps}
        key = validation.ssh_key(new.public_key, clock.now_s())
        return await self.store.add_ssh_key(msgspec.structs.replace(key, apps=tuple(apps)))

    async def get_key(self, call: RequestContext) -> Key:
        return await self.store.ssh_key(call.path["fingerprint"])

    async def remove_key(self, call: RequestContext) -> None:
        await self.store.remove_ssh_key(call.path["fingerprint"])

    # events

    async def events(self, call: RequestContext) -> Response:
        app_id = (await self.store.app(call.query["app"])).id if call.query.get("app") else ""
        since = call.query_int("since", -1, low=-1)
        return await send_events(call, self.store.events(app_id=app_id, since=None if since < 0 else since))

    def endpoints(self) -> list[Endpoint]:
        """Return the whole API, one line an endpoint."""
        app = "/apps/{app}"
        volume = app + "/volumes/{volume}"
        attach = "Attach to a job (frames: discovery.wire.attach.frames)"
        logs = {"logs": "begin with what the job wrote so far"}
        lines = {"follow": "go on with what comes", "lines": "only the last so many of what is kept"}
        lines |= {"type": "only this process type", "job": "only this job"}
        events = "Follow events: those kept after `since`, one `current`, then new ones"
        since = {"app": "only this app's", "since": "an event id; 0 for all that are kept"}
        volumes = {"volumes": "its volumes with their data, too; without it an app that has some is refused"}
        return [
            _get("/cluster", self.cluster, "What cluster this is", ClusterInfo),
            _get("/apps", self.list_apps, "List apps by name", list[App]),
            _post("/apps", self.create_app, "Create an app", App, request=NewApp),
            _get(app, self._app, "One app, by name or id", App),
            _post(app, self.change_app, "Change an app's meta or deploy timeout", App, request=AppChange),
            _delete(app, self.delete_app, "Remove an app and all that belongs to it", AppDeleted, query=volumes),
            _get(app + "/volumes", self.list_volumes, "List the volumes that hold its data", list[AppVolume]),
            _delete(app + "/repository", self.reset_repository, "Empty its git repository"),
            _post(volume + "/reset", self.reset_volume, "Replace a volume with an empty one"),
            _put(volume + "/node", self.move_volume, "Begin to move a volume", list[AppVolume], request=MoveVolume),
            _get(app + "/reviews", self.list_reviews, "List its review apps", list[App]),
            _put(app + "/reviews", self.ensure_review, "Have a review app for a branch", App, request=NewReview),
            _get("/artifacts", self.list_artifacts, "List images and slugs", list[Artifact]),
            _post("/artifacts", self.create_artifact, "Register an image or a slug", Artifact, request=NewArtifact),
            _get("/artifacts/{artifact}", self.get_artifact, "One artifact", Artifact),
            _get(app + "/releases", self.list_releases, "List releases, newest first", list[Release]),
            _post(app + "/releases", self.create_release, "Add a release", Release, request=NewRelease),
            _get(app + "/releases/{release}", self.get_release, "One release, by id or vN", Release),
            _get(app + "/release", self.current_release, "The current release", Release),
            _put(app + "/release", self.set_release, "Set the current one, undeployed", Release, request=ReleaseRef),
            _get(app + "/formations", self.list_formations, "What should run", list[Formation]),
            _put(app + "/scale", self.scale, "Set how many of each type should run", Formation, request=Scale),
            _get(app + "/deployments", self.list_deployments, "List deployments, newest first", list[Deployment]),
            _post(app + "/deployments", self.create_deployment, "Deploy a release", Deployment, request=NewDeployment),
            _get("/deployments/{deployment}", self.get_deployment, "One deployment", Deployment),
            _sse("/deployments/{deployment}/events", self.deployment_events, "Follow until done", DeploymentEvent),
            _get(app + "/jobs", self.list_jobs, "List jobs", list[ActualJob], query={"all": "ended ones, too"}),
            _get(app + "/waiting", self.waiting, "Why jobs wait for a node, by process type", dict[str, str]),
            _post(app + "/jobs", self.run_job, "Start a one-off job", ActualJob, request=NewJob),
            _get(app + "/jobs/{job}", self.get_job, "One job", ActualJob),
            _delete(app + "/jobs/{job}", self.stop_job, "Stop a job"),
            _get(app + "/jobs/{job}/attach", self.attach, attach, kind="websocket", query=logs),
            _sse(app + "/jobs/{job}/wait", self.wait_job, "Follow a job until it has ended", ActualJob),
            _get(app + "/schedules", self.list_schedules, "List schedules, with their last runs", list[Schedule]),
            _post(app + "/schedules", self.add_schedule, "Run a command at set times", Schedule, request=NewSchedule),
            _delete(app + "/schedules/{schedule}", self.remove_schedule, "Remove a schedule"),
            _sse(app + "/log", self.log, "Read an app's log", LogLine, query=lines),
            _get(app + "/routes", self.list_routes, "List the app's routes", list[RouteStatus]),
            _post(app + "/routes", self.add_route, "Add a route", Route, request=NewRoute),
            _post(app + "/routes/{route}", self.change_route, "Change a route", Route, request=RouteChange),
            _delete(app + "/routes/{route}", self.remove_route, "Remove a route"),
            _get("/routes", self.list_routes, "List all routes", list[RouteStatus]),
            _get("/keys", self.list_keys, "List SSH keys", list[Key]),
            _post("/keys", self.add_key, "Register an SSH public key", Key, request=NewKey),
            _get("/keys/{fingerprint}", self.get_key, "One SSH key, by MD5 or SHA256 fingerprint", Key),
            _delete("/keys/{fingerprint}", self.remove_key, "Remove an SSH key"),
            _sse("/events", self.events, events, Event, query=since),
        ]


def public_route(route: AnyRoute) -> AnyRoute:
    """Return the route as it may be shown: without its secrets."""
    return msgspec.structs.replace(route, private_key="", proxy_token="")


async def _each(items: list[LogLine]) -> AsyncIterator[LogLine]:
    for item in items:
        yield item
