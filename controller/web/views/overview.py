"""The overview, the app finder, and the streams that keep pages current."""

from __future__ import annotations

from starlette.responses import Response

from controller.auth.permissions import Permission
from controller.types import AppStatus, ChangeNotice
from controller.web.pages import PageGroup, PageRequest

pages = PageGroup()


@pages.add("GET", "/", Permission.APP_LIST)
async def show_overview(request: PageRequest) -> Response:
    return request.render("overview.html", apps=await request.api.get("/app-statuses", into=list[AppStatus]))


@pages.add("GET", "/changes", Permission.APP_LIST, kind="stream")
async def stream_changes(request: PageRequest) -> Response:
    return await request.stream(request.api.events("/changes", into=ChangeNotice))


@pages.add("GET", "/apps/{app}/changes", Permission.EVENT_READ, kind="stream")
async def stream_app_changes(request: PageRequest) -> Response:
    return await request.stream(request.api.events("/apps/{}/changes", request.app.id, into=ChangeNotice))


@pages.add("GET", "/find", Permission.APP_LIST)
async def list_apps_to_find(request: PageRequest) -> Response:
    apps = await request.api.get("/app-statuses", into=list[AppStatus], query={"host_names": "1"})
    return request.render("find.html", apps=apps)
