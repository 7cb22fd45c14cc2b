"""A controller client for tests. It adds shorthands for frequent requests."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from controller.client.asynchronous import ControllerClient
from controller.model.apps import (
    App,
    AppChange,
    AppDeleted,
    AppSetup,
    AppSetupResult,
    NewApp,
    NewReviewApp,
    ReviewResource,
)
from controller.model.builds import GitAccess
from controller.model.cluster import ClusterInfo
from controller.model.deployments import AppRename, Deployment, DeploymentEvent, NewDeployment, NewRestart
from controller.model.endpoints.apps import CREATE_APP, GET_APP, LIST_APPS, RENAME_APP, SET_UP_APP, UPDATE_APP
from controller.model.endpoints.artifacts import CREATE_ARTIFACT, GET_ARTIFACT, LIST_ARTIFACTS
from controller.model.endpoints.audit import REPORT_GIT_ACCESS
from controller.model.endpoints.certificates import (
    ADD_CERTIFICATE,
    ADD_SHARED_CERTIFICATE,
    LIST_CERTIFICATES,
    REMOVE_CERTIFICATE,
    REMOVE_SHARED_CERTIFICATE,
)
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.deployments import (
    CREATE_DEPLOYMENT,
    GET_DEPLOYMENT,
    LIST_DEPLOYMENTS,
    RESTART_JOBS,
    WATCH_DEPLOYMENT,
)
from controller.model.endpoints.events import STREAM_EVENTS
from controller.model.endpoints.formations import GET_WAITING_REASONS, LIST_FORMATIONS, SCALE_APP
from controller.model.endpoints.jobs import ATTACH_JOB, GET_JOB, LIST_JOBS, RUN_JOB, STOP_JOB, WATCH_JOB
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.endpoints.releases import (
    CREATE_RELEASE,
    GET_CURRENT_RELEASE,
    GET_RELEASE,
    LIST_RELEASES,
    SET_CURRENT_RELEASE,
)
from controller.model.endpoints.review_apps import ENSURE_REVIEW_APP, LIST_REVIEW_APPS, LIST_REVIEW_RESOURCES
from controller.model.endpoints.routes import (
    ADD_ROUTE,
    LIST_ALL_ROUTES,
    LIST_ROUTES,
    LIST_URLS,
    PROBE_APP,
    REMOVE_ROUTE,
    UPDATE_ROUTE,
)
from controller.model.endpoints.ssh_keys import ADD_KEY, GET_KEY, GET_REPOSITORY_ACCESS, LIST_KEYS, REMOVE_KEY
from controller.model.endpoints.volumes import LIST_VOLUMES, MOVE_VOLUME, RESET_VOLUME
from controller.model.events import Event
from controller.model.formations import Formation, Scale
from controller.model.jobs import AppJob, NewJob
from controller.model.releases import Artifact, NewArtifact, NewRelease, Release, ReleaseRef
from controller.model.routes import AppProbe, CertificateInfo, NewCertificate, NewRoute, RouteChange, RouteUrl
from controller.model.ssh_keys import GitPermissions, NewSshKey, SshKey
from controller.model.volumes import AppVolume, MoveVolume
from hostd.types.logs import LogLine
from router.types import Route, RouteStatus

if TYPE_CHECKING:
    from discovery.wire.attach.websocket import ClientWebSocket


class FullControllerClient(ControllerClient):
    """Unlike the product's clients, it does not wait for a busy app, so that a test sees the refusal."""

    def __init__(self, address: str, key: str = "", **options: Any) -> None:
        super().__init__(address, key, lock_timeout_s=0, **options)

    async def app(self, app: str) -> App:
        """Return an app by name or ID. Raises `AppNotFound`."""
        return await self.send(GET_APP(app))

    async def cluster(self) -> ClusterInfo:
        return await self.send(GET_CLUSTER())

    async def probe(self, app: str) -> AppProbe:
        """Check that an app's processes are up, and request its URL."""
        return await self.send(PROBE_APP(app))

    async def delete_app(self, app: str, *, with_volumes: bool = False, purges: bool = False) -> AppDeleted:
        """Stop and delete an app. It can be restored, unless it is a review app or `purges` is set.

        Raises:
            AppProtected: It is a system app.
            AppHasVolumes: It has volumes with data, and `with_volumes` is not set.
        """
        query = {"volumes": str(with_volumes), "purge": str(purges)}
        return await self.send(DELETE_APP(app, query=query))

    async def report_git_access(self, access: GitAccess) -> None:
        """Add an entry to the audit log."""
        await self.send(REPORT_GIT_ACCESS(body=access.shortened()))

    async def review_apps(self, app: str) -> list[App]:
        """List an app's review apps."""
        return await self.send(LIST_REVIEW_APPS(app))

    async def ensure_review_app(self, app: str, branch: str) -> App:
        """Return the review app of a branch, creating it if necessary. Raises `Conflict`."""
        return await self.send(ENSURE_REVIEW_APP(app, body=NewReviewApp(branch=branch)))

    async def review_resources(self, review_app: str) -> list[ReviewResource]:
        """Return the progress of a review app's resources."""
        return await self.send(LIST_REVIEW_RESOURCES(review_app))

    async def create_artifact(self, new: NewArtifact) -> Artifact:
        return await self.send(CREATE_ARTIFACT(body=new))

    async def artifacts(self) -> list[Artifact]:
        return await self.send(LIST_ARTIFACTS())

    async def create_release(self, app: str, new: NewRelease) -> Release:
        """Create a release without deploying it. Raises `ArtifactNotFound` or `InvalidName`."""
        return await self.send(CREATE_RELEASE(app, body=new))

    async def current_release(self, app: str) -> Release:
        """Return the app's current release. Raises `NoRelease` if it has none."""
        return await self.send(GET_CURRENT_RELEASE(app))

    async def staged_release(self, app: str, id: str) -> Release:
        """Return a release that is staged on the app's current one. Raises `ReleaseOutdated`."""
        return await self.send(GET_CURRENT_RELEASE(app, query={"staged": id}))

    async def set_up_app(self, app: str, setup: AppSetup) -> AppSetupResult:
        """Apply an app.json. Raises `Invalid`, or `Conflict` if the app has been deployed."""
        return await self.send(SET_UP_APP(app, body=setup))

    async def create_deployment(self, app: str, new: NewDeployment) -> Deployment:
        """Start deploying a release. Raises `DeploymentInProgress`."""
        return await self.send(CREATE_DEPLOYMENT(app, body=new))

    async def deployment(self, id: str) -> Deployment:
        return await self.send(GET_DEPLOYMENT(id))

    def deployment_events(self, id: str) -> AsyncIterator[DeploymentEvent]:
        """Yield all events of a deployment, up to the one with the status `complete` or `failed`."""
        return self.stream(WATCH_DEPLOYMENT(id))

    async def jobs(self, app: str, *, include_ended: bool = False) -> list[AppJob]:
        """List an app's active jobs. With `include_ended`, add the ended jobs that hosts still have records of."""
        return await self.send(LIST_JOBS(app, query={"all": "1"} if include_ended else {}))

    async def run_job(self, app: str, new: NewJob) -> AppJob:
        """Start a one-off job."""
        return await self.send(RUN_JOB(app, body=new))

    async def stop_job(self, app: str, job: str) -> None:
        """Stop a job. The scheduler replaces it if it belongs to a formation."""
        await self.send(STOP_JOB(app, job))

    def wait_job(self, app: str, job: str) -> AsyncIterator[AppJob]:
        """Yield the job's current state and each change, until the job has ended."""
        return self.stream(WATCH_JOB(app, job))

    def job_log(self, app: str, job: str, *, is_following: bool) -> AsyncIterator[LogLine]:
        """Yield the stored lines of a job's log. With `is_following`, continue with new lines."""
        return self.log(app, is_following=is_following, job=job)

    async def repository_access(self, key: SshKey, app: App) -> GitPermissions:
        """Return what the roles of a key's owner allow. Raises `SshKeyNotFound` or `AppNotFound`."""
        return await self.send(GET_REPOSITORY_ACCESS(key.sha256, app.id))

    async def ssh_key(self, fingerprint: str) -> SshKey:
        """Return an SSH key by its MD5 (`15:2d:…`) or `SHA256:…` fingerprint. Raises `SshKeyNotFound`."""
        return await self.send(GET_KEY(fingerprint))

    async def certificates(self, app: str) -> dict[str, CertificateInfo]:
        return {info.name: info for info in await self.send(LIST_CERTIFICATES(app))}

    async def add_certificate(self, app: str, new: NewCertificate) -> list[str]:
        """Add a certificate, which is shared if `app` is empty. Return its names."""
        call = ADD_CERTIFICATE(app, body=new) if app else ADD_SHARED_CERTIFICATE(body=new)
        return [info.name for info in await self.send(call)]

    async def remove_certificate(self, app: str, name: str) -> None:
        await self.send(REMOVE_CERTIFICATE(app, name) if app else REMOVE_SHARED_CERTIFICATE(name))

    async def restart(self, app: str, target: str = "") -> Deployment:
        return await self.send(RESTART_JOBS(app, body=NewRestart(target=target)))

    async def rename(self, app: str, name: str) -> Deployment:
        return await self.send(RENAME_APP(app, body=AppRename(name=name)))

    async def apps(self) -> list[App]:
        return await self.send(LIST_APPS())

    async def create_app(self, new: NewApp) -> App:
        """Create an app. The request is idempotent if it sets `id`. Raises `AppExists`."""
        return await self.send(CREATE_APP(body=new))

    async def change_app(self, app: str, change: AppChange) -> App:
        return await self.send(UPDATE_APP(app, body=change))

    async def volumes(self, app: str) -> list[AppVolume]:
        """List the volumes that hold an app's data."""
        return await self.send(LIST_VOLUMES(app))

    async def reset_volume(self, app: str, name: str) -> None:
        await self.send(RESET_VOLUME(app, name))

    async def move_volume(self, app: str, name: str, host_id: str) -> list[AppVolume]:
        return await self.send(MOVE_VOLUME(app, name, body=MoveVolume(host_id=host_id)))

    async def artifact(self, id: str) -> Artifact:
        return await self.send(GET_ARTIFACT(id))

    async def releases(self, app: str) -> list[Release]:
        """List an app's releases, newest first."""
        return await self.send(LIST_RELEASES(app))

    async def release(self, app: str, release: str) -> Release:
        """Return a release by ID or `vN`."""
        return await self.send(GET_RELEASE(app, release))

    async def set_release(self, app: str, release_id: str) -> Release:
        """Make a release the current one without deploying it."""
        return await self.send(SET_CURRENT_RELEASE(app, body=ReleaseRef(release_id=release_id)))

    async def formations(self, app: str) -> list[Formation]:
        return await self.send(LIST_FORMATIONS(app))

    async def scale(self, app: str, scale: Scale) -> Formation:
        """Set the desired counts, without waiting for jobs to start or stop.

        Raises:
            NoRelease: The app has no release.
            UnknownProcessType: The release has no such process type.
            DeploymentInProgress: The app is being deployed.
        """
        return await self.send(SCALE_APP(app, body=scale))

    async def deployments(self, app: str) -> list[Deployment]:
        """List an app's recent deployments, newest first."""
        return await self.send(LIST_DEPLOYMENTS(app))

    async def job(self, app: str, job: str) -> AppJob:
        return await self.send(GET_JOB(app, job))

    @asynccontextmanager
    async def attach(self, app: str, job: str, *, has_logs: bool = False) -> AsyncIterator[ClientWebSocket]:
        """Attach to a job. `discovery.wire.attach.frames` defines the protocol."""
        query = {"logs": "1"} if has_logs else {}
        async with self.websocket(ATTACH_JOB(app, job, query=query)) as websocket:
            yield websocket

    async def wait_reasons(self, app: str) -> dict[str, str]:
        return await self.send(GET_WAITING_REASONS(app))

    def log(self, app: str, *, is_following: bool = False, **query: object) -> AsyncIterator[LogLine]:
        params = {name: str(value) for name, value in query.items()} | ({"follow": "1"} if is_following else {})
        return self.stream(STREAM_LOG(app, query=params))

    async def all_routes(self) -> list[RouteStatus]:
        return await self.send(LIST_ALL_ROUTES())

    async def routes(self, app: str) -> list[RouteStatus]:
        return await self.send(LIST_ROUTES(app))

    async def add_route(self, app: str, new: NewRoute) -> Route:
        """Add a route to the app. Raises `router.errors.RouteExists`, `InvalidRoute`."""
        return await self.send(ADD_ROUTE(app, body=new))

    async def change_route(self, app: str, id: str, change: RouteChange) -> Route:
        return await self.send(UPDATE_ROUTE(app, id, body=change))

    async def remove_route(self, app: str, id: str) -> None:
        await self.send(REMOVE_ROUTE(app, id))

    async def keys(self) -> list[SshKey]:
        return await self.send(LIST_KEYS())

    async def add_key(self, new: NewSshKey) -> SshKey:
        """Register an SSH public key (`type base64 [comment]`). Raises `SshKeyExists`, `Invalid`."""
        return await self.send(ADD_KEY(body=new))

    async def remove_key(self, fingerprint: str) -> None:
        await self.send(REMOVE_KEY(fingerprint))

    def events(self, *, app: str = "", since: int | None = None) -> AsyncIterator[Event]:
        """Yield the stored events after `since` (none if `None`), then a `current` marker, then new events."""
        query = {"app": app} if app else {}
        return self.stream(STREAM_EVENTS(query=query if since is None else query | {"since": str(since)}))

    async def urls(self, app: str) -> list[RouteUrl]:
        return await self.send(LIST_URLS(app))
