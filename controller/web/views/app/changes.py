"""The progress and the result of one change of an app. A form that starts a change leads here."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.endpoints.changes import GET_CHANGE
from controller.model.permissions import Permission
from controller.web.changes import output_of, stream_change
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.security import local_url

pages = PageGroup()


@pages.add("GET", "/apps/{app}/changes/{change}", Permission.CHANGE_MANAGE)
async def show_change(request: PageRequest) -> Response:
    change = await request.api.send(GET_CHANGE(request.http.path["change"]))
    next_url = request.http.query.get("next") or fill_path("/apps/{}", request.app.name)
    output = await output_of(request, change)
    return request.render("app/change.html", change=change, output=output, next_url=local_url(next_url))


@pages.add("GET", "/apps/{app}/changes/{change}/output", Permission.CHANGE_MANAGE, kind="stream")
async def stream_output(request: PageRequest) -> Response:
    return await stream_change(request, await request.api.send(GET_CHANGE(request.http.path["change"])))
