"""The controller's client, with what its API offers and no daemon of ours asks for: people do, by `flynn`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING
from urllib.parse import quote

from controller.types import (
    ActualJob,
    App,
    AppChange,
    AppVolume,
    Artifact,
    Deployment,
    Event,
    Formation,
    Key,
    MoveVolume,
    NewApp,
    NewKey,
    NewRoute,
    Release,
    ReleaseRef,
    RouteChange,
    Scale,
)
from router.types import Route, RouteStatus

if TYPE_CHECKING:
    from discovery.wire.attach.websocket import WebSocket
from controller import client
from hostd.types import LogLine


class ControllerClient(client.ControllerClient):
    async def _tell(self, method: str, path: str) -> None:
        async with self._reached() as caller:
            await caller.request(method, path)

    async def apps(self) -> list[App]:
        return await self._ask("GET", "/apps", list[App])

    async def create_app(self, new: NewApp) -> App:
        """Create an app; with `id` given, the same request again answers with the same app. Raises `AppExists`."""
        return await self._ask("POST", "/apps", App, new)

    async def change_app(self, app: str, change: AppChange) -> App:
        return await self._ask("POST", f"/apps/{quote(app, safe='')}", App, change)

    async def volumes(self, app: str) -> list[AppVolume]:
        """List the volumes that hold an app's data."""
        return await self._ask("GET", f"/apps/{quote(app, safe='')}/volumes", list[AppVolume])

    async def reset_volume(self, app: str, name: str) -> None:
        await self._tell("POST", f"/apps/{app}/volumes/{name}/reset")

    async def move_volume(self, app: str, name: str, host_id: str) -> list[AppVolume]:
        return await self._ask("PUT", f"/apps/{app}/volumes/{name}/node", list[AppVolume], MoveVolume(host_id=host_id))

    async def artifact(self, id: str) -> Artifact:
        return await self._ask("GET", f"/artifacts/{id}", Artifact)

    async def releases(self, app: str) -> list[Release]:
        """List an app's releases, newest first."""
        return await self._ask("GET", f"/apps/{app}/releases", list[Release])

    async def release(self, app: str, release: str) -> Release:
        """Return a release by id or `vN`."""
        return await self._ask("GET", f"/apps/{app}/releases/{release}", Release)

    async def set_release(self, app: str, release_id: str) -> Release:
        """Make a release the current one without deploying it."""
        return await self._ask("PUT", f"/apps/{app}/release", Release, ReleaseRef(release_id=release_id))

    async def formations(self, app: str) -> list[Formation]:
        return await self._ask("GET", f"/apps/{app}/formations", list[Formation])

    async def scale(self, app: str, scale: Scale) -> Formation:
        """Set counts and return at once; follow `events` or `jobs` to see it happen.

        Raises:
            NoRelease: nothing was pushed. UnknownProcessType: the release has no such type.
            DeploymentInProgress: try again when it is done.
        """
        return await self._ask("PUT", f"/apps/{app}/scale", Formation, scale)

    async def deployments(self, app: str) -> list[Deployment]:
        """List the newest deployments of an app, newest first."""
        return await self._ask("GET", f"/apps/{app}/deployments", list[Deployment])

    async def job(self, app: str, job: str) -> ActualJob:
        return await self._ask("GET", f"/apps/{app}/jobs/{job}", ActualJob)

    @asynccontextmanager
    async def attach(self, app: str, job: str, *, has_logs: bool = False) -> AsyncIterator[WebSocket]:
        """Open the attach connection of a job; see `wire.attach` for its frames."""
        query = {"logs": "1"} if has_logs else {}
        async with self._reached() as caller, caller.websocket(f"/apps/{app}/jobs/{job}/attach", query) as websocket:
            yield websocket

    async def waiting(self, app: str) -> dict[str, str]:
        return await self._ask("GET", f"/apps/{app}/waiting", dict[str, str])

    def log(self, app: str, *, is_follow: bool = False, **query: object) -> AsyncIterator[LogLine]:
        asked = {name: str(value) for name, value in query.items()} | ({"follow": "1"} if is_follow else {})
        return self._follow(f"/apps/{app}/log", LogLine, **asked)

    async def all_routes(self) -> list[RouteStatus]:
        return await self._ask("GET", "/routes", list[RouteStatus])

    async def routes(self, app: str) -> list[RouteStatus]:
        return await self._ask("GET", f"/apps/{app}/routes", list[RouteStatus])

    async def add_route(self, app: str, new: NewRoute) -> Route:
        """Add a route to the app. Raises `router.errors.RouteExists`, `InvalidRoute`."""
        return await self._ask("POST", f"/apps/{app}/routes", Route, new)

    async def change_route(self, app: str, id: str, change: RouteChange) -> Route:
        return await self._ask("POST", f"/apps/{app}/routes/{quote(id, safe='')}", Route, change)

    async def remove_route(self, app: str, id: str) -> None:
        await self._tell("DELETE", f"/apps/{app}/routes/{quote(id, safe='')}")

    async def keys(self) -> list[Key]:
        return await self._ask("GET", "/keys", list[Key])

    async def add_key(self, new: NewKey) -> Key:
        """Register an SSH public key (`type base64 [comment]`). Raises `KeyExists`, `Invalid`."""
        return await self._ask("POST", "/keys", Key, new)

    async def remove_key(self, fingerprint: str) -> None:
        await self._tell("DELETE", f"/keys/{quote(fingerprint, safe='')}")

    def events(self, *, app: str = "", since: int | None = None) -> AsyncIterator[Event]:
        """Yield the kept events after `since` (none if `None`), one of kind `current`, then what happens."""
        query = {"app": app} if app else {}
        return self._follow("/events", Event, **query, **({} if since is None else {"since": str(since)}))
