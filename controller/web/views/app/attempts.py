"""One attempt to deploy an app, with its log. A commit's status in the forge links here."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.endpoints.sources import GET_ATTEMPT
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest
from discovery.wire.errors import NotFound

pages = PageGroup()


@pages.add("GET", "/apps/{app}/attempts/{number}", Permission.ATTEMPT_READ)
async def show_attempt(request: PageRequest) -> Response:
    number = request.http.path["number"]
    if not (number.isascii() and number.isdigit() and len(number) < 10):
        raise NotFound("there is no such deploy", hint="`flynn deploys` lists the recent ones")
    event = await request.api.send(GET_ATTEMPT(request.app.id, int(number)))
    return request.render("app/attempt.html", attempt=event.attempt, lines=event.lines, is_cut=event.position > 0)
