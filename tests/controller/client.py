"""A controller client for tests. It adds the endpoints that only the `flynn` CLI uses."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING
from urllib.parse import quote

from controller import client
from controller.model.apps import App, AppChange, NewApp
from controller.model.deployments import AppRename, Deployment, NewRestart
from controller.model.events import Event
from controller.model.formations import Formation, Scale
from controller.model.jobs import AppJob
from controller.model.releases import Artifact, Release, ReleaseRef
from controller.model.routes import CertificateInfo, NewCertificate, NewRoute, RouteChange, RouteUrl
from controller.model.ssh_keys import NewSshKey, SshKey
from controller.model.volumes import AppVolume, MoveVolume
from hostd.types import LogLine
from router.types import Route, RouteStatus

if TYPE_CHECKING:
    from discovery.wire.attach.websocket import ClientWebSocket


class FullControllerClient(client.ControllerClient):
    async def _send(self, method: str, path: str) -> None:
        async with self._connection() as http:
            await http.request(method, path)

    async def certificates(self, app: str) -> dict[str, CertificateInfo]:
        return {
            info.name: info for info in await self._request("GET", f"/apps/{app}/certificates", list[CertificateInfo])
        }

    async def add_certificate(self, app: str, new: NewCertificate) -> list[str]:
        """Add a certificate, which is shared if `app` is empty. Return its names."""
        path = f"/apps/{app}/certificates" if app else "/certificates"
        return [info.name for info in await self._request("POST", path, list[CertificateInfo], new)]

    async def remove_certificate(self, app: str, name: str) -> None:
        await self._send("DELETE", f"/apps/{app}/certificates/{name}" if app else f"/certificates/{name}")

    async def restart(self, app: str, target: str = "") -> Deployment:
        return await self._request("POST", f"/apps/{app}/restart", Deployment, NewRestart(target=target))

    async def rename(self, app: str, name: str) -> Deployment:
        return await self._request("POST", f"/apps/{app}/rename", Deployment, AppRename(name=name))

    async def apps(self) -> list[App]:
        return await self._request("GET", "/apps", list[App])

    async def create_app(self, new: NewApp) -> App:
        """Create an app. The request is idempotent if it sets `id`. Raises `AppExists`."""
        return await self._request("POST", "/apps", App, new)

    async def change_app(self, app: str, change: AppChange) -> App:
        return await self._request("POST", f"/apps/{quote(app, safe='')}", App, change)

    async def volumes(self, app: str) -> list[AppVolume]:
        """List the volumes that hold an app's data."""
        return await self._request("GET", f"/apps/{quote(app, safe='')}/volumes", list[AppVolume])

    async def reset_volume(self, app: str, name: str) -> None:
        await self._send("POST", f"/apps/{app}/volumes/{name}/reset")

    async def move_volume(self, app: str, name: str, host_id: str) -> list[AppVolume]:
        return await self._request(
            "PUT", f"/apps/{app}/volumes/{name}/node", list[AppVolume], MoveVolume(host_id=host_id)
        )

    async def artifact(self, id: str) -> Artifact:
        return await self._request("GET", f"/artifacts/{id}", Artifact)

    async def releases(self, app: str) -> list[Release]:
        """List an app's releases, newest first."""
        return await self._request("GET", f"/apps/{app}/releases", list[Release])

    async def release(self, app: str, release: str) -> Release:
        """Return a release by ID or `vN`."""
        return await self._request("GET", f"/apps/{app}/releases/{release}", Release)

    async def set_release(self, app: str, release_id: str) -> Release:
        """Make a release the current one without deploying it."""
        return await self._request("PUT", f"/apps/{app}/release", Release, ReleaseRef(release_id=release_id))

    async def formations(self, app: str) -> list[Formation]:
        return await self._request("GET", f"/apps/{app}/formations", list[Formation])

    async def scale(self, app: str, scale: Scale) -> Formation:
        """Set the desired counts, without waiting for jobs to start or stop.

        Raises:
            NoRelease: The app has no release.
            UnknownProcessType: The release has no such process type.
            DeploymentInProgress: The app is being deployed.
        """
        return await self._request("PUT", f"/apps/{app}/scale", Formation, scale)

    async def deployments(self, app: str) -> list[Deployment]:
        """List an app's recent deployments, newest first."""
        return await self._request("GET", f"/apps/{app}/deployments", list[Deployment])

    async def job(self, app: str, job: str) -> AppJob:
        return await self._request("GET", f"/apps/{app}/jobs/{job}", AppJob)

    @asynccontextmanager
    async def attach(self, app: str, job: str, *, has_logs: bool = False) -> AsyncIterator[ClientWebSocket]:
        """Attach to a job. `discovery.wire.attach.frames` defines the protocol."""
        query = {"logs": "1"} if has_logs else {}
        async with self._connection() as http, http.websocket(f"/apps/{app}/jobs/{job}/attach", query) as websocket:
            yield websocket

    async def wait_reasons(self, app: str) -> dict[str, str]:
        return await self._request("GET", f"/apps/{app}/waiting-reasons", dict[str, str])

    def log(self, app: str, *, is_following: bool = False, **query: object) -> AsyncIterator[LogLine]:
        params = {name: str(value) for name, value in query.items()} | ({"follow": "1"} if is_following else {})
        return self._stream(f"/apps/{app}/log", LogLine, **params)

    async def all_routes(self) -> list[RouteStatus]:
        return await self._request("GET", "/routes", list[RouteStatus])

    async def routes(self, app: str) -> list[RouteStatus]:
        return await self._request("GET", f"/apps/{app}/routes", list[RouteStatus])

    async def add_route(self, app: str, new: NewRoute) -> Route:
        """Add a route to the app. Raises `router.errors.RouteExists`, `InvalidRoute`."""
        return await self._request("POST", f"/apps/{app}/routes", Route, new)

    async def change_route(self, app: str, id: str, change: RouteChange) -> Route:
        return await self._request("POST", f"/apps/{app}/routes/{quote(id, safe='')}", Route, change)

    async def remove_route(self, app: str, id: str) -> None:
        await self._send("DELETE", f"/apps/{app}/routes/{quote(id, safe='')}")

    async def keys(self) -> list[SshKey]:
        return await self._request("GET", "/keys", list[SshKey])

    async def add_key(self, new: NewSshKey) -> SshKey:
        """Register an SSH public key (`type base64 [comment]`). Raises `SshKeyExists`, `Invalid`."""
        return await self._request("POST", "/keys", SshKey, new)

    async def remove_key(self, fingerprint: str) -> None:
        await self._send("DELETE", f"/keys/{quote(fingerprint, safe='')}")

    def events(self, *, app: str = "", since: int | None = None) -> AsyncIterator[Event]:
        """Yield the stored events after `since` (none if `None`), then a `current` marker, then new events."""
        query = {"app": app} if app else {}
        return self._stream("/events", Event, **query, **({} if since is None else {"since": str(since)}))

    async def urls(self, app: str) -> list[RouteUrl]:
        return await self._request("GET", f"/apps/{app}/urls", list[RouteUrl])
