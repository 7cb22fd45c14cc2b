"""Declare the dashboard's pages, forms and streams.

Each module under `views/` has a `PageGroup` named `pages`:

    @pages.add("GET", "/apps/{app}/routes", Permission.ROUTE_READ)
    async def show_routes(request: PageRequest) -> Response: ...

A handler runs only after the host, origin, session and permission were checked. The controller checks each of the
handler's API calls again, and only that check is a security boundary.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal
from urllib.parse import quote, unquote

import jinja2
from starlette.datastructures import ImmutableMultiDict
from starlette.responses import HTMLResponse, RedirectResponse, Response

from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.auth import Team
from controller.model.endpoints.base import quote_segment
from controller.model.permissions import Permission
from controller.model.projects import is_source_app
from controller.model.remedies import access_target_of, concerns_resource, endpoint_of
from controller.web.drafts import AppDrafts
from controller.web.guides import GuideLibrary
from controller.web.security import local_url, read_cookie, set_cookie
from controller.web.viewer import Viewer
from discovery.wire.errors import Invalid, Remedy
from discovery.wire.http.server import RequestContext, send_events

FORM_MAX_BYTES = 64 * 1024
APP_TABS = {
    "Runtime": ("processes", "run", "cron", "terminal"),
    "Deploys": ("deploys", "review-apps"),
    "Monitoring": ("logs", "metrics"),
    "Data": ("databases", "volumes", "history"),
    "Configuration": ("variables", "routes", "source", "members", "settings"),
}
"""The groups of an app's pages, with the last segment of each page's path."""
_TABS_OF_JOBS = frozenset({"processes", "run", "cron", "terminal", "logs", "metrics", "databases", "volumes", "routes"})
"""The pages that mean nothing for the source app of a project, which runs no jobs."""
_NOTICE_COOKIE = "notice"


@dataclass(kw_only=True)
class PageRequest:
    """A browser's request. Templates receive it as `request`."""

    http: RequestContext
    api: ControllerClient
    templates: jinja2.Environment
    drafts: AppDrafts
    guides: GuideLibrary
    page_permissions: Mapping[str, Permission]
    """The permission of each page that can be opened, by path pattern."""
    origin: str = ""
    viewer: Viewer | None = None
    """The signed-in user. It is `None` on a public page."""
    target_app: App | None = None
    target_team: Team | None = None
    form: ImmutableMultiDict[str, str] = field(default_factory=ImmutableMultiDict)

    @property
    def app(self) -> App:
        """The app that `{app}` in the path names."""
        assert self.target_app is not None
        return self.target_app

    @property
    def url(self) -> str:
        """The path and query."""
        query = self.http.raw.scope["query_string"].decode("latin-1")
        return local_url(self.http.target + (f"?{query}" if query else ""))

    @property
    def is_htmx(self) -> bool:
        return "hx-request" in self.http.raw.headers

    @property
    def request_id(self) -> str:
        """The value of `ui.request_id()` in the form. The controller starts only one change for each such value."""
        return self.text("request_id")

    def can(self, permission: str, app: App | None = None) -> bool:
        """Return whether the user has a permission on `app`, or else on the page's app, team or cluster."""
        target = app or self.target_app or self.target_team
        return self.viewer is not None and self.viewer.can(Permission(permission), target)

    def can_run_remedy(self, remedy: Remedy, app: App | None = None) -> bool:
        """Return whether a remedy has a request that the user may send for `app`, or else for the page's app."""
        endpoint = endpoint_of(remedy.request) if remedy.request else None
        if endpoint is None or self.viewer is None:
            return False
        target = None if remedy.needs_cluster_role else access_target_of(endpoint, app or self.target_app)
        return self.viewer.can(endpoint.permission, target)

    def runnable_remedies(self, remedies: Iterable[Remedy], app: App | None = None) -> list[Remedy]:
        """Return the remedies for which `can_run_remedy` holds."""
        return [remedy for remedy in remedies if self.can_run_remedy(remedy, app)]

    def remedy_action(self, remedy: Remedy, app: App | None = None) -> str:
        """Return the path of the form handler in `views/remedies.py` for a remedy that `can_run_remedy`."""
        assert remedy.request is not None
        endpoint = endpoint_of(remedy.request)
        assert endpoint is not None
        path = f"/remedies/{endpoint.method.lower()}{remedy.request.path}"
        app = app or self.target_app
        return fill_path("/apps/{}", app.id) + path if app and concerns_resource(endpoint) else path

    def can_open(self, pattern: str, app: App | None = None) -> bool:
        """Return whether the user may open the page with this path pattern, of `app` or else of the page's app."""
        permission = self.page_permissions.get(pattern)
        target = (app or self.target_app) if "{app}" in pattern else None
        return permission is not None and self.viewer is not None and self.viewer.can(permission, target)

    def app_tabs(self) -> dict[str, list[str]]:
        """Return the part of `APP_TABS` that the user may open."""
        hidden = _TABS_OF_JOBS if is_source_app(self.app) else ()
        groups = {
            label: [name for name in names if name not in hidden and self.can_open(f"/apps/{{app}}/{name}")]
            for label, names in APP_TABS.items()
        }
        return {label: names for label, names in groups.items() if names}

    def text(self, name: str) -> str:
        """Return a form field without surrounding spaces, or an empty string. `form` has the exact value."""
        return self.form.get(name, "").strip()

    def integer(self, name: str, low: int, high: int) -> int:
        """Return a form field as a number from `low` (at least 0) to `high`. Raises `Invalid`."""
        text = self.text(name)
        if not (text.isdecimal() and len(text) < 20 and low <= int(text) <= high):
            raise Invalid(f"{name}: {text[:40]!r} is not allowed", hint=f"use a whole number from {low} to {high}")
        return int(text)

    def html(self, template: str, /, **values: Any) -> str:
        """Render a template, which also receives `request`, `me`, `app` and `can`."""
        me = self.viewer.me if self.viewer else None
        common = {"request": self, "me": me, "app": self.target_app, "can": self.can, "notice": ""}
        return self.templates.get_template(template).render(common | values)

    def render(self, template: str, /, *, status_code: int = 200, **values: Any) -> Response:
        """Respond with a page, which shows the notice of a preceding form, or with a fragment for htmx."""
        is_background = self.is_htmx or "x-live" in self.http.raw.headers
        notice = "" if is_background else unquote(read_cookie(self.http.raw, _NOTICE_COOKIE))
        response = HTMLResponse(self.html(template, **{"notice": notice} | values), status_code)
        if notice:
            set_cookie(response, _NOTICE_COOKIE, "")
        return response

    def redirect(self, url: str, notice: str = "") -> Response:
        """Send the browser to a path of the dashboard, where it shows `notice` once. Any other URL leads to `/`."""
        url = local_url(url)
        response = Response(None, 204, {"HX-Redirect": url}) if self.is_htmx else RedirectResponse(url, 303)
        if notice:
            set_cookie(response, _NOTICE_COOKIE, quote(notice[:300], safe=""), 30)
        return response

    async def stream(self, events: AsyncIterator[Any]) -> Response:
        """Send values as JSON to `dashboard.stream` in the browser."""
        return await send_events(self.http, events)


PageHandler = Callable[[PageRequest], Awaitable[Response]]
PageKind = Literal["page", "stream", "websocket"]


@dataclass(frozen=True)
class WebPage:
    """One route of the dashboard, and the permission that it requires."""

    method: str
    path: str
    permission: Permission
    handler: PageHandler
    kind: PageKind = "page"
    form_max_bytes: int = FORM_MAX_BYTES
    """With 0, the body is not a form, and the handler reads it."""
    allows_inline_styles: bool = False


class PageGroup(list[WebPage]):
    """The routes of one view module."""

    def add(
        self,
        method: Literal["GET", "POST"],
        path: str,
        permission: Permission,
        *,
        kind: PageKind = "page",
        form_max_bytes: int = FORM_MAX_BYTES,
        allows_inline_styles: bool = False,
    ) -> Callable[[PageHandler], PageHandler]:
        """Return a decorator that registers a handler. Any site can link to a GET page, so it must change nothing."""

        def register(handler: PageHandler) -> PageHandler:
            self.append(WebPage(method, path, permission, handler, kind, form_max_bytes, allows_inline_styles))
            return handler

        return register


def fill_path(template: str, *segments: object) -> str:
    """Replace each `{}` in the path of a page with one quoted segment. Raises `Invalid`."""
    return template.format(*map(quote_segment, segments))
