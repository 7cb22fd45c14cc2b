"""The controller's API as a change sees it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from controller.model.apps import App, NewApp
from controller.model.endpoints.base import EndpointCall, JsonCall, ResultT, StreamCall
from controller.model.jobs import AppJob, NewJob
from controller.model.permissions import AccessTarget, Permission
from controller.model.releases import NewRelease
from controller.state.admission.forecast import PlanForecast
from controller.state.store import ControllerStore

if TYPE_CHECKING:
    from controller.state.forks import ForkService


@dataclass
class WriteCounter:
    """The number of calls so far that may have affected an app."""

    count: int = 0


class CallerApi(Protocol):
    """Calls endpoints with the rights that one credential has at that moment. Its methods raise `ServiceError`.

    A change writes only through this, so it is authorized, admitted and audited like the requests that it replaces.
    The `check` methods change nothing. Their `app` may be one that `check_new_app` has returned. Checks that
    share a `forecast` assume that the earlier ones have been carried out.
    """

    store: ControllerStore
    """For reads whose result does not reach the caller."""
    writes: WriteCounter
    """It is shared with the APIs that are derived from this one."""

    @property
    def forks(self) -> ForkService:
        """It checks no rights, because the caller of a rehearsal needs none to fork."""

    async def send(self, call: JsonCall[ResultT]) -> ResultT:
        """Call an endpoint."""

    async def follow(self, call: StreamCall[ResultT], on_event: Callable[[ResultT], object]) -> None:
        """Pass each event of a stream to `on_event`, until the stream ends."""

    async def start_script(self, app_id: str, job: NewJob) -> AppJob:
        """Start a release command or a postdeploy script. The right to deploy is enough."""

    def for_code(self, app_id: str) -> CallerApi:
        """Return the API in the caller's name, with the rights to deploy a build to one app, with any artifacts."""

    def on_fork(self, fork_id: str) -> CallerApi:
        """Return the API in the caller's name, with all rights on the change's temporary fork, and no others."""

    def for_undo(self) -> CallerApi:
        """Return the API in the caller's name, with all rights. It works even if the credential has been revoked."""

    def with_artifacts(self, artifact_ids: Collection[str]) -> CallerApi:
        """Return the API with the same rights, whose new releases may also use artifacts that the change has built."""

    async def can(self, permission: Permission, target: AccessTarget) -> bool:
        """Return whether the caller holds a permission."""

    async def charge(self, document: msgspec.Struct) -> None:
        """Charge the caller's share for work on a document, as if it were the body of a request."""

    async def team_id_of(self, new: NewApp) -> str:
        """Return the ID of the team that a new app would get, which is empty for none."""

    async def authorize(self, call: EndpointCall[Any], app: App | None) -> None:
        """Raise an error unless the caller may make a call."""

    async def check(self, call: EndpointCall[Any], app: App, forecast: PlanForecast | None = None) -> None:
        """Raise the error with which a call would be refused."""

    async def check_new_app(self, new: NewApp) -> App:
        """Check that an app can be created, and return it with a provisional ID."""

    async def check_release(
        self,
        app: App,
        new: NewRelease,
        counts: Mapping[str, int],
        autoscale_counts: Mapping[str, int] | None = None,
        forecast: PlanForecast | None = None,
    ) -> None:
        """Check that a release can be created, and can run with the app's counts as changed by `counts`."""

    async def wait_until(self, app_id: str, predicate: Callable[[], Awaitable[bool]], timeout_s: float | None) -> bool:
        """Call `predicate` now and after changes that may concern the app. Return `False` on timeout."""
