"""Asks the controller: a method for each endpoint of its HTTP API that git-receive or bootstrap needs.

Refuses nothing itself: whatever the controller raises is raised here. Commands use `wire.blocking`
on the same paths instead, because they must start fast. `address` may be `https://NAME.discoverd`:
then an instance is looked up (SRV) for each request, and gets the key only if its certificate names the service.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Self, TypeVar
from urllib.parse import quote, urlsplit

from controller.types import (
    ActualJob,
    App,
    AppDeleted,
    Artifact,
    ClusterInfo,
    Deployment,
    DeploymentEvent,
    Key,
    NewArtifact,
    NewDeployment,
    NewJob,
    NewRelease,
    NewReview,
    Release,
)
from discovery.client import resolve
from discovery.wire import clock
from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer
from hostd.types import LogLine

T = TypeVar("T")
SERVICE_DOMAIN = ".discoverd"
PATIENCE_S = 30.0
PING_S = 3.0
RETRY_S = 0.1


def service_of(address: str) -> str:
    """Return the service that an address such as `https://controller.discoverd` names, or ``""``."""
    parts = urlsplit(address)
    host = parts.hostname or ""
    return host.removesuffix(SERVICE_DOMAIN) if host.endswith(SERVICE_DOMAIN) and not parts.port else ""


def _part(text: str) -> str:
    """Quote text as one segment of a URL path."""
    return quote(text, safe="")


class ControllerClient:
    """Speaks to the controller at `address` with one of its keys; safe for many tasks."""

    def __init__(self, address: str, key: str, *, peer: ServicePeer | None = None) -> None:
        self._peer = peer
        self.address = address
        self._key = key
        self._service = service_of(address)
        self._callers: dict[str, HttpClient] = {}
        self._last = ""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for caller in self._callers.values():
            await caller.close()

    async def _locate(self) -> str:
        """Return an address where the controller is: the last one, while an instance is there. Raises `Unavailable`."""
        if not self._service:
            return self.address
        places = [f"{urlsplit(self.address).scheme}://{host}:{port}" for host, port in await resolve(self._service)]
        if not places:
            raise Unavailable(f"service {self._service} has no instance", hint="the controller may be starting")
        return self._last if self._last in places else random.choice(places)  # noqa: S311 — spreads load

    @asynccontextmanager
    async def _reached(self) -> AsyncIterator[HttpClient]:
        """Yield a connection to an instance; the next request looks for another if this one cannot be reached."""
        caller = await self._connect()
        try:
            yield caller
        except Unavailable:
            self._last = ""
            raise

    async def _connect(self) -> HttpClient:
        """Return a connection to an instance that answers: one whose node was lost stays registered for some 15 s."""
        deadline_s = clock.monotonic_s() + PATIENCE_S
        while True:
            address = self._last = await self._locate()
            caller = self._callers.setdefault(address, HttpClient(address, key=self._key, peer=self._peer))
            try:
                if self._service:
                    await caller.exchange("GET", "/ping", timeout_s=PING_S)
                return caller
            except Unavailable:
                self._last = ""
                if clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_S)

    async def _ask(self, method: str, path: str, into: type[T], body: Any = None, **query: str) -> T:
        async with self._reached() as caller:
            return await caller.request(method, path, into=into, body=body, query=query)

    async def _follow(self, path: str, into: type[T], **query: str) -> AsyncIterator[T]:
        async with self._reached() as caller:
            async for item in caller.events(path, into, query):
                yield item

    async def app(self, app: str) -> App:
        """Return an app by id or name. Raises `AppNotFound`."""
        return await self._ask("GET", f"/apps/{_part(app)}", App)

    async def cluster(self) -> ClusterInfo:
        return await self._ask("GET", "/cluster", ClusterInfo)

    async def delete_app(self, app: str, *, has_volumes: bool = False) -> AppDeleted:
        """Stop and remove an app and all that belongs to it.

        Raises:
            AppProtected: it is the platform's own. AppHasVolumes: with data, and `has_volumes` is not set.
        """
        query = "?volumes" if has_volumes else ""
        return await self._ask("DELETE", f"/apps/{_part(app)}{query}", AppDeleted)

    async def reviews(self, app: str) -> list[App]:
        """List an app's review apps."""
        return await self._ask("GET", f"/apps/{_part(app)}/reviews", list[App])

    async def ensure_review(self, app: str, branch: str) -> App:
        """Return a branch's review app, made if there is none. Raises `Conflict`."""
        return await self._ask("PUT", f"/apps/{_part(app)}/reviews", App, NewReview(branch=branch))

    async def create_artifact(self, new: NewArtifact) -> Artifact:
        return await self._ask("POST", "/artifacts", Artifact, new)

    async def artifacts(self) -> list[Artifact]:
        return await self._ask("GET", "/artifacts", list[Artifact])

    async def create_release(self, app: str, new: NewRelease) -> Release:
        """Add a release; it runs once deployed (or set). Raises `ArtifactNotFound`, `InvalidName`."""
        return await self._ask("POST", f"/apps/{_part(app)}/releases", Release, new)

    async def current_release(self, app: str) -> Release:
        """Return the app's current release. Raises `NoRelease` before the first."""
        return await self._ask("GET", f"/apps/{_part(app)}/release", Release)

    async def create_deployment(self, app: str, new: NewDeployment) -> Deployment:
        """Start to move the app to a release. Raises `DeploymentInProgress`."""
        return await self._ask("POST", f"/apps/{_part(app)}/deployments", Deployment, new)

    async def deployment(self, id: str) -> Deployment:
        return await self._ask("GET", f"/deployments/{_part(id)}", Deployment)

    def deployment_events(self, id: str) -> AsyncIterator[DeploymentEvent]:
        """Yield every step from the first; ends after the one with status `complete` or `failed`."""
        return self._follow(f"/deployments/{_part(id)}/events", DeploymentEvent)

    async def jobs(self, app: str, *, is_all: bool = False) -> list[ActualJob]:
        """List an app's living jobs, or with `is_all` also the ended ones that hosts remember."""
        return await self._ask("GET", f"/apps/{_part(app)}/jobs", list[ActualJob], **({"all": "1"} if is_all else {}))

    async def run_job(self, app: str, new: NewJob) -> ActualJob:
        """Start a one-off job."""
        return await self._ask("POST", f"/apps/{_part(app)}/jobs", ActualJob, new)

    async def stop_job(self, app: str, job: str) -> None:
        """Stop a job; one of a formation is replaced by the scheduler."""
        async with self._reached() as caller:
            await caller.request("DELETE", f"/apps/{_part(app)}/jobs/{_part(job)}")

    def wait_job(self, app: str, job: str) -> AsyncIterator[ActualJob]:
        """Yield the job now and after each change; ends once it has ended."""
        return self._follow(f"/apps/{_part(app)}/jobs/{_part(job)}/wait", ActualJob)

    def job_log(self, app: str, job: str, *, is_follow: bool) -> AsyncIterator[LogLine]:
        """Yield what is kept of a job's log, then with `is_follow` what comes."""
        return self._follow(f"/apps/{_part(app)}/log", LogLine, job=job, **({"follow": "1"} if is_follow else {}))

    async def key(self, fingerprint: str) -> Key:
        """Return a key by fingerprint, MD5 (`15:2d:…`) or `SHA256:…`. Raises `KeyNotFound`."""
        return await self._ask("GET", f"/keys/{_part(fingerprint)}", Key)
