"""An app's routes, with their DNS records and certificates."""

from __future__ import annotations

from typing import cast

from starlette.responses import Response

from controller.model.endpoints.certificates import LIST_CERTIFICATES
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.routes import ADD_ROUTE, GET_DOMAIN_SETUP, LIST_ROUTES, LIST_URLS, REMOVE_ROUTE
from controller.model.permissions import Permission
from controller.model.route_targets import routable_services, service_labels
from controller.model.routes import NewRoute
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery import clock
from discovery.wire.errors import NotFound
from router.types import RATE_LIMIT_MAX_PER_MIN, RouteKind, RouteStatus

CHECK_INTERVAL_S = 10

pages = PageGroup()


@pages.add("GET", "/apps/{app}/routes", Permission.ROUTE_READ)
async def show_routes(request: PageRequest) -> Response:
    api, app = request.api, request.app
    certificates = await api.send(LIST_CERTIFICATES(app.id))
    release = await api.send(GET_CURRENT_RELEASE(app.id, query={"redact": "1"})) if app.release_id else None
    return request.render(
        "app/routes.html",
        routes=await api.send(LIST_ROUTES(app.id)),
        urls={url.route_id: url for url in await api.send(LIST_URLS(app.id))},
        certificates={info.name: info for info in certificates},
        tcp_services=routable_services(app.name, release, "tcp") if release else [],
        udp_services=routable_services(app.name, release, "udp") if release else [],
        service_labels=service_labels(app.name, release) if release else {},
        now_s=clock.now_s(),
    )


@pages.add("GET", "/apps/{app}/routes/{route}", Permission.ROUTE_READ)
async def show_domain(request: PageRequest) -> Response:
    route = await _find_route(request)
    setup = await request.api.send(GET_DOMAIN_SETUP(request.app.id, route.id))
    return request.render("app/domain.html", route=route, setup=setup)


@pages.add("GET", "/apps/{app}/routes/{route}/status", Permission.ROUTE_READ)
async def show_domain_status(request: PageRequest) -> Response:
    """Render a fragment that polls instead of being live, because a DNS lookup is slow and announces no change."""
    route = await _find_route(request)
    setup = await request.api.send(GET_DOMAIN_SETUP(request.app.id, route.id, query={"check": "1"}))
    certificates = await request.api.send(LIST_CERTIFICATES(request.app.id))
    certificate = next((info for info in certificates if info.name == route.domain), None)
    is_valid = certificate and certificate.source in ("acme", "custom") and certificate.expires_at > clock.now_s()
    return request.render(
        "app/domain_status.html", setup=setup, certificate=certificate, is_valid=is_valid, interval_s=CHECK_INTERVAL_S
    )


async def _find_route(request: PageRequest) -> RouteStatus:
    for route in await request.api.send(LIST_ROUTES(request.app.id)):
        if route.id == request.http.path["route"]:
            return route
    raise NotFound(f"{request.app.name} has no such route", hint="It may have been removed.")


@pages.add("POST", "/apps/{app}/routes", Permission.ROUTE_WRITE)
async def add_domain(request: PageRequest) -> Response:
    domain, _, path = request.text("location").removeprefix("https://").removeprefix("http://").partition("/")
    new = NewRoute(
        domain=domain.lower(),
        path=f"/{path.strip('/')}/" if path.strip("/") else "/",
        service=request.text("service"),
        redirect_host=request.text("redirect_host").lower(),
        is_compressed=bool(request.text("is_compressed")),
        rate_limit_per_min=request.integer("rate_limit", 1, RATE_LIMIT_MAX_PER_MIN)
        if request.text("rate_limit")
        else 0,
    )
    route = await request.api.send(ADD_ROUTE(request.app.id, body=new))
    return request.redirect(fill_path("/apps/{}/routes/{}", request.app.name, route.id), "Route added.")


@pages.add("POST", "/apps/{app}/routes/ports", Permission.ROUTE_WRITE)
async def add_port(request: PageRequest) -> Response:
    port = request.integer("port", 1, 65535) if request.text("port") else 0
    kind = cast(RouteKind, request.text("kind"))  # The controller validates it.
    new = NewRoute(kind=kind, port=port, service=request.text("service"))
    route = await request.api.send(ADD_ROUTE(request.app.id, body=new))
    return _back(request, f"Route added for {route.kind.upper()} port {route.port}.")


@pages.add("POST", "/apps/{app}/routes/{route}/remove", Permission.ROUTE_WRITE)
async def remove_route(request: PageRequest) -> Response:
    await request.api.send(REMOVE_ROUTE(request.app.id, request.http.path["route"]))
    return _back(request, "Route removed.")


def _back(request: PageRequest, notice: str) -> Response:
    return request.redirect(fill_path("/apps/{}/routes", request.app.name), notice)
