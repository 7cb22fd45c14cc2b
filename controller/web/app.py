"""Assemble the dashboard, and check the host, origin, session and permission of every request in one place."""

from __future__ import annotations

import asyncio
import base64
import gzip
import importlib
import logging
import pkgutil
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from urllib.parse import parse_qsl, urlencode

from starlette.datastructures import ImmutableMultiDict
from starlette.requests import HTTPConnection, Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import BaseRoute, Route
from starlette.websockets import WebSocketDisconnect

from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.auth import Team
from controller.model.client_limits import UnfinishedBodies, network_of
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.deletion import LIST_DELETED_APPS
from controller.model.endpoints.users import LIST_TEAMS
from controller.model.permissions import Permission
from controller.web import security, views
from controller.web.assets import StaticAssets
from controller.web.drafts import AppDrafts
from controller.web.guides import GuideLibrary
from controller.web.pacing import UpdatePacer
from controller.web.pages import PageRequest, WebPage
from controller.web.rendering import create_templates
from controller.web.viewer import Viewer
from discovery.wire.errors import DeadlineExceeded, Internal, Invalid, NotFound, ServiceError, Unauthorized
from discovery.wire.http.forwarded import client_address
from discovery.wire.http.server import (
    BODY_TIMEOUT_S,
    RESPONSE_SENT,
    Application,
    Endpoint,
    RequestContext,
    error_response,
    iter_body,
    routes_of,
)

log = logging.getLogger(__name__)

FORM_FIELDS_MAX = 4000
COMPRESSED_MIN_BYTES = 1024


def all_pages() -> list[WebPage]:
    """Return the `pages` of every module under `views/`. Literal path segments sort before parameters."""
    modules = [
        importlib.import_module(info.name) for info in pkgutil.walk_packages(views.__path__, f"{views.__name__}.")
    ]
    return sorted(
        {page for module in modules for page in getattr(module, "pages", ())}, key=lambda page: (page.path, page.method)
    )


class WebFrontend:
    """The dashboard's request pipeline. `key` only entitles it to state the browser's address to the controller."""

    def __init__(self, controller: ControllerClient, key: str, assets_dir: Path, guides_dir: Path) -> None:
        self._controller = controller
        self._key = key
        self._assets = StaticAssets(assets_dir)
        self._guides = GuideLibrary(guides_dir)
        self._templates = create_templates(self._assets)
        self._origins = security.KnownOrigins(controller)
        self._pacer = UpdatePacer()
        self.drafts = AppDrafts()
        self._unfinished_forms = UnfinishedBodies()
        self._pages = all_pages()
        self._permissions = {page.path: page.permission for page in self._pages if page.method == "GET"}

    def application(self) -> Application:
        routes: list[BaseRoute] = [Route("/ping", _ping), Route("/static/{name:path}", self._assets.respond)]
        for page in [*self._pages, WebPage("GET", "/{path:path}", Permission.PUBLIC, _not_found)]:
            kind = "websocket" if page.kind == "websocket" else "bytes"
            routes += routes_of(Endpoint(page.method, page.path, partial(self._dispatch, page), "", kind=kind))
        application = Application(routes)
        application.headers += security.RESPONSE_HEADERS
        return application

    async def _dispatch(self, page: WebPage, http: RequestContext) -> Response:
        request = PageRequest(
            http=http,
            api=self._api(http.raw),
            templates=self._templates,
            page_permissions=self._permissions,
            drafts=self.drafts,
            guides=self._guides,
        )
        try:
            request.origin = await self._origins.origin_of(http.raw)
            security.check_origin(http.raw, request.origin)
            token = security.read_cookie(http.raw, security.SESSION_COOKIE)
            handle = partial(self._handle, page, request, token)
            is_update = http.method == "GET" and page.kind == "page" and "x-live" in http.raw.headers
            response = await (self._pacer.update(token, request.url, handle) if is_update else handle())
        except (ConnectionError, WebSocketDisconnect):
            raise
        except Exception as error:  # noqa: BLE001 — `_reportable` logs unexpected errors
            response = _error_page(page, request, _reportable(page, error))
        return response if response is RESPONSE_SENT else _finish(page, http.raw, response)

    async def _handle(self, page: WebPage, request: PageRequest, token: str) -> Response:
        """Authenticate and authorize a request, read its form, and call the handler."""
        http = request.http
        if page.permission is not Permission.PUBLIC:
            if not token:
                raise Unauthorized("you are not signed in")
            request.viewer = await Viewer.load(request.api)
            if "deleted_app" in http.path:
                request.target_app = await _find_deleted_app(request.api, http.path["deleted_app"])
            if "app" in http.path:
                request.target_app = await request.api.send(GET_APP(http.path["app"]))
            elif "team" in http.path:
                request.target_team = await _find_team(request.api, http.path["team"])
            await request.viewer.require(request.api, page.permission, request.target_app or request.target_team)
        if page.kind == "websocket" and isinstance(http.raw, Request):
            raise Invalid("this address requires a WebSocket")  # A link must not reach the handler.
        if page.method == "POST" and page.form_max_bytes:
            with self._unfinished_forms.count(network_of(client_address(http.raw))):
                request.form = await _read_form(http, page.form_max_bytes)
        with self._pacer.open_stream(token) if request.viewer and page.kind != "page" else nullcontext():
            return await page.handler(request)

    def _api(self, connection: HTTPConnection) -> ControllerClient:
        headers = {"X-Dashboard-Key": self._key, "X-Client-Address": client_address(connection)}
        if token := security.read_cookie(connection, security.SESSION_COOKIE):
            headers["Authorization"] = "Basic " + base64.b64encode(f":{token}".encode()).decode()
        return self._controller.with_headers(headers)


async def _ping(request: Request) -> Response:
    return PlainTextResponse("ok\n")


async def _not_found(request: PageRequest) -> Response:
    raise NotFound("There is no page at this address.")


async def _find_deleted_app(api: ControllerClient, app_id: str) -> App:
    for deleted in await api.send(LIST_DELETED_APPS()):
        if deleted.app.id == app_id:
            return deleted.app
    raise NotFound("There is no such deleted app.", hint="It may have been restored or purged.")


async def _find_team(api: ControllerClient, name: str) -> Team:
    for team in await api.send(LIST_TEAMS()):
        if team.name == name:
            return team
    raise NotFound(f"team {name[:64]!r} not found", hint="the Teams page lists your teams")


async def _read_form(http: RequestContext, max_bytes: int) -> ImmutableMultiDict[str, str]:
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            async for part in iter_body(http):
                body += part
                if len(body) > max_bytes:
                    raise Invalid(f"the form is larger than {max_bytes // 1024} KiB", hint="shorten its longest field")
        if body and not http.raw.headers.get("content-type", "").startswith("application/x-www-form-urlencoded"):
            raise Invalid("the form is not URL-encoded")
        return ImmutableMultiDict(
            parse_qsl(body.decode(), keep_blank_values=True, errors="strict", max_num_fields=FORM_FIELDS_MAX)
        )
    except TimeoutError:
        raise DeadlineExceeded(f"the form did not arrive within {BODY_TIMEOUT_S:g} s") from None
    except ValueError:
        raise Invalid(f"the form is not UTF-8, or has more than {FORM_FIELDS_MAX} fields") from None


def _reportable(page: WebPage, error: Exception) -> ServiceError:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, ServiceError):
        return error
    log.error("%s %s failed", page.method, page.path, exc_info=error)
    return Internal("The dashboard failed to handle this request.", hint="See `flynn -a dashboard log` for the cause.")


def _error_page(page: WebPage, request: PageRequest, error: ServiceError) -> Response:
    if page.kind != "page" or request.http.raw.headers.get("accept") == "application/json":
        return error_response(error)
    if isinstance(error, Unauthorized) and page.permission is not Permission.PUBLIC and request.viewer is None:
        current_url = request.http.raw.headers.get("hx-current-url", "").removeprefix(request.origin)
        next_url = request.url if page.method == "GET" and not current_url else security.local_url(current_url)
        return request.redirect("/signin" if next_url == "/" else "/signin?" + urlencode({"next": next_url}))
    template = "error_message.html" if request.is_htmx else "error.html"
    return request.render(template, status_code=error.http_status, error=error)


def _finish(page: WebPage, connection: HTTPConnection, response: Response) -> Response:
    """Add the security headers, and compress the body."""
    response.headers["Cache-Control"] = "no-store"
    response.headers["Content-Security-Policy"] = security.content_security_policy(
        allows_inline_styles=page.allows_inline_styles
    )
    if (
        len(getattr(response, "body", b"")) >= COMPRESSED_MIN_BYTES
        and "gzip" in connection.headers.get("accept-encoding", "")
        # The compressed size could reveal a secret to a site that chooses part of the page (BREACH).
        and not security.is_from_other_origin(connection)
    ):
        response.body = gzip.compress(response.body, 3)
        response.headers.update({"Content-Encoding": "gzip", "Content-Length": str(len(response.body))})
    return response
