"""An app's routes and their certificates."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.permissions import Permission
from controller.model.routes import CertificateInfo, NewRoute, RouteUrl
from controller.web.api import fill_path
from controller.web.pages import PageGroup, PageRequest
from discovery import clock
from router.types import RouteStatus

pages = PageGroup()


@pages.add("GET", "/apps/{app}/routes", Permission.ROUTE_READ)
async def show_routes(request: PageRequest) -> Response:
    api, app = request.api, request.app
    certificates = await api.get("/apps/{}/certificates", app.id, into=list[CertificateInfo])
    return request.render(
        "app/routes.html",
        routes=await api.get("/apps/{}/routes", app.id, into=list[RouteStatus]),
        urls={url.route_id: url for url in await api.get("/apps/{}/urls", app.id, into=list[RouteUrl])},
        certificates={info.name: info for info in certificates},
        now_s=clock.now_s(),
    )


@pages.add("POST", "/apps/{app}/routes", Permission.ROUTE_WRITE)
async def add_domain(request: PageRequest) -> Response:
    domain, _, path = request.text("location").removeprefix("https://").removeprefix("http://").partition("/")
    new = NewRoute(
        domain=domain.lower(),
        path=f"/{path.strip('/')}/" if path.strip("/") else "/",
        service=request.text("service"),
        redirect_host=request.text("redirect_host").lower(),
    )
    await request.api.send("POST", "/apps/{}/routes", request.app.id, body=new)
    return _back(request, "Route added.")


@pages.add("POST", "/apps/{app}/routes/ports", Permission.ROUTE_WRITE)
async def add_port(request: PageRequest) -> Response:
    port = request.integer("port", 1, 65535) if request.text("port") else 0
    new = {"kind": request.text("kind"), "port": port, "service": request.text("service")}
    route = await request.api.call("POST", "/apps/{}/routes", request.app.id, into=RouteStatus, body=new)
    return _back(request, f"Route added for {route.kind.upper()} port {route.port}.")


@pages.add("POST", "/apps/{app}/routes/{route}/remove", Permission.ROUTE_WRITE)
async def remove_route(request: PageRequest) -> Response:
    await request.api.send("DELETE", "/apps/{}/routes/{}", request.app.id, request.http.path["route"])
    return _back(request, "Route removed.")


def _back(request: PageRequest, notice: str) -> Response:
    return request.redirect(fill_path("/apps/{}/routes", request.app.name), notice)
