"""Async client for the parts of the controller's API that git-receive and bootstrap use.

Errors from the controller are raised as the same class. An address of the form `https://NAME.discoverd` is resolved
through SRV records for each request. The key is sent only to an instance whose certificate names that service.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Self, TypeVar
from urllib.parse import quote, urlsplit

from controller.model.apps import App, AppDeleted, AppSetup, AppSetupResult, NewReviewApp, ReviewResource
from controller.model.builds import GitAccess
from controller.model.cluster import ClusterInfo
from controller.model.deployments import Deployment, DeploymentEvent, NewDeployment
from controller.model.jobs import AppJob, NewJob
from controller.model.releases import Artifact, NewArtifact, NewRelease, Release
from controller.model.routes import AppProbe
from controller.model.ssh_keys import GitPermissions, SshKey
from discovery import clock
from discovery.client import resolve
from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer
from hostd.types import LogLine

T = TypeVar("T")
SERVICE_DOMAIN = ".discoverd"
CONNECT_TIMEOUT_S = 30.0
PING_TIMEOUT_S = 3.0
RETRY_DELAY_S = 0.1


def service_of(address: str) -> str:
    """Return the service name in an address such as `https://controller.discoverd`, or an empty string."""
    parts = urlsplit(address)
    host = parts.hostname or ""
    return host.removesuffix(SERVICE_DOMAIN) if host.endswith(SERVICE_DOMAIN) and not parts.port else ""


def _quote_segment(text: str) -> str:
    """Quote text as one segment of a URL path."""
    return quote(text, safe="")


class ControllerClient:
    """A client of the controller at `address`. It can be shared between tasks."""

    def __init__(self, address: str, key: str, *, peer: ServicePeer | None = None) -> None:
        self._peer = peer
        self.address = address
        self._key = key
        self._service = service_of(address)
        self._clients: dict[str, HttpClient] = {}
        self._last_address = ""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for http in self._clients.values():
            await http.close()

    async def _resolve_address(self) -> str:
        """Return the address of a controller, preferring the last one used. Raises `Unavailable` if there is none."""
        if not self._service:
            return self.address
        addresses = [f"{urlsplit(self.address).scheme}://{host}:{port}" for host, port in await resolve(self._service)]
        if not addresses:
            raise Unavailable(f"service {self._service} has no instance", hint="retry once the controller has started")
        return self._last_address if self._last_address in addresses else random.choice(addresses)  # noqa: S311 — load balancing

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[HttpClient]:
        """Yield a client for one instance. If that instance turns out to be unreachable, stop preferring it."""
        http = await self._connect()
        try:
            yield http
        except Unavailable:
            self._last_address = ""
            raise

    async def _connect(self) -> HttpClient:
        """Return a client for an instance that responds to a ping.

        The ping is needed because an instance on a failed node stays registered for about 15 seconds.
        """
        deadline_s = clock.monotonic_s() + CONNECT_TIMEOUT_S
        while True:
            address = self._last_address = await self._resolve_address()
            http = self._clients.setdefault(address, HttpClient(address, key=self._key, peer=self._peer))
            try:
                if self._service:
                    await http.exchange("GET", "/ping", timeout_s=PING_TIMEOUT_S)
                return http
            except Unavailable:
                self._last_address = ""
                if clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_DELAY_S)

    async def _request(self, method: str, path: str, into: type[T], body: Any = None, **query: str) -> T:
        async with self._connection() as http:
            return await http.request(method, path, into=into, body=body, query=query)

    async def _stream(self, path: str, into: type[T], **query: str) -> AsyncIterator[T]:
        async with self._connection() as http:
            async for item in http.events(path, into, query):
                yield item

    async def app(self, app: str) -> App:
        """Return an app by name or ID. Raises `AppNotFound`."""
        return await self._request("GET", f"/apps/{_quote_segment(app)}", App)

    async def cluster(self) -> ClusterInfo:
        return await self._request("GET", "/cluster", ClusterInfo)

    async def probe(self, app: str) -> AppProbe:
        """Check that an app's processes are up, and request its URL."""
        return await self._request("GET", f"/apps/{_quote_segment(app)}/probe", AppProbe)

    async def delete_app(self, app: str, *, with_volumes: bool = False, purges: bool = False) -> AppDeleted:
        """Stop and delete an app. It can be restored, unless it is a review app or `purges` is set.

        Raises:
            AppProtected: It is a system app.
            AppHasVolumes: It has volumes with data, and `with_volumes` is not set.
        """
        query = {"volumes": str(with_volumes), "purge": str(purges)}
        return await self._request("DELETE", f"/apps/{_quote_segment(app)}", AppDeleted, **query)

    async def report_git_access(self, access: GitAccess) -> None:
        """Add an entry to the audit log."""
        async with self._connection() as http:
            await http.request("POST", "/audit/git", body=access.shortened())

    async def review_apps(self, app: str) -> list[App]:
        """List an app's review apps."""
        return await self._request("GET", f"/apps/{_quote_segment(app)}/review-apps", list[App])

    async def ensure_review_app(self, app: str, branch: str) -> App:
        """Return the review app of a branch, creating it if necessary. Raises `Conflict`."""
        return await self._request("PUT", f"/apps/{_quote_segment(app)}/review-apps", App, NewReviewApp(branch=branch))

    async def review_resources(self, review_app: str) -> list[ReviewResource]:
        """Return the progress of a review app's resources."""
        return await self._request("GET", f"/apps/{_quote_segment(review_app)}/review-resources", list[ReviewResource])

    async def create_artifact(self, new: NewArtifact) -> Artifact:
        return await self._request("POST", "/artifacts", Artifact, new)

    async def artifacts(self) -> list[Artifact]:
        return await self._request("GET", "/artifacts", list[Artifact])

    async def create_release(self, app: str, new: NewRelease) -> Release:
        """Create a release without deploying it. Raises `ArtifactNotFound` or `InvalidName`."""
        return await self._request("POST", f"/apps/{_quote_segment(app)}/releases", Release, new)

    async def current_release(self, app: str) -> Release:
        """Return the app's current release. Raises `NoRelease` if it has none."""
        return await self._request("GET", f"/apps/{_quote_segment(app)}/release", Release)

    async def staged_release(self, app: str, id: str) -> Release:
        """Return a release that is staged on the app's current one. Raises `ReleaseOutdated`."""
        return await self._request("GET", f"/apps/{_quote_segment(app)}/release", Release, staged=id)

    async def set_up_app(self, app: str, setup: AppSetup) -> AppSetupResult:
        """Apply an app.json. Raises `Invalid`, or `Conflict` if the app has been deployed."""
        return await self._request("PUT", f"/apps/{_quote_segment(app)}/setup", AppSetupResult, setup)

    async def create_deployment(self, app: str, new: NewDeployment) -> Deployment:
        """Start deploying a release. Raises `DeploymentInProgress`."""
        return await self._request("POST", f"/apps/{_quote_segment(app)}/deployments", Deployment, new)

    async def deployment(self, id: str) -> Deployment:
        return await self._request("GET", f"/deployments/{_quote_segment(id)}", Deployment)

    def deployment_events(self, id: str) -> AsyncIterator[DeploymentEvent]:
        """Yield all events of a deployment, up to the one with the status `complete` or `failed`."""
        return self._stream(f"/deployments/{_quote_segment(id)}/events", DeploymentEvent)

    async def jobs(self, app: str, *, include_ended: bool = False) -> list[AppJob]:
        """List an app's active jobs. With `include_ended`, add the ended jobs that hosts still have records of."""
        return await self._request(
            "GET", f"/apps/{_quote_segment(app)}/jobs", list[AppJob], **({"all": "1"} if include_ended else {})
        )

    async def run_job(self, app: str, new: NewJob) -> AppJob:
        """Start a one-off job."""
        return await self._request("POST", f"/apps/{_quote_segment(app)}/jobs", AppJob, new)

    async def stop_job(self, app: str, job: str) -> None:
        """Stop a job. The scheduler replaces it if it belongs to a formation."""
        async with self._connection() as http:
            await http.request("DELETE", f"/apps/{_quote_segment(app)}/jobs/{_quote_segment(job)}")

    def wait_job(self, app: str, job: str) -> AsyncIterator[AppJob]:
        """Yield the job's current state and each change, until the job has ended."""
        return self._stream(f"/apps/{_quote_segment(app)}/jobs/{_quote_segment(job)}/wait", AppJob)

    def job_log(self, app: str, job: str, *, is_following: bool) -> AsyncIterator[LogLine]:
        """Yield the stored lines of a job's log. With `is_following`, continue with new lines."""
        return self._stream(
            f"/apps/{_quote_segment(app)}/log", LogLine, job=job, **({"follow": "1"} if is_following else {})
        )

    async def repository_access(self, key: SshKey, app: App) -> GitPermissions:
        """Return what the roles of a key's owner allow. Raises `SshKeyNotFound` or `AppNotFound`."""
        return await self._request("GET", f"/keys/{_quote_segment(key.sha256)}/access/{app.id}", GitPermissions)

    async def ssh_key(self, fingerprint: str) -> SshKey:
        """Return an SSH key by its MD5 (`15:2d:…`) or `SHA256:…` fingerprint. Raises `SshKeyNotFound`."""
        return await self._request("GET", f"/keys/{_quote_segment(fingerprint)}", SshKey)
