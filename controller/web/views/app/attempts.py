"""Start an attempt to deploy, follow it with its log, and retry, cancel or approve it. A forge's status links here."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing

from starlette.responses import Response

from controller.model.endpoints.sources import (
    APPROVE_ATTEMPT,
    CANCEL_ATTEMPT,
    GET_ATTEMPT,
    RETRY_ATTEMPT,
    START_ATTEMPT,
    WATCH_ATTEMPT,
)
from controller.model.permissions import Permission
from controller.model.sources import ApprovalRequest, NewAttempt
from controller.web.attempts import AttemptList, follow_attempt, load_attempts
from controller.web.changes import OutputEvent, plain_text, stream_position
from controller.web.pages import PageGroup, PageRequest
from controller.web.projects import load_members
from discovery.wire.errors import NotFound

pages = PageGroup()


def _number(request: PageRequest) -> int:
    text = request.http.path["number"]
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise NotFound("there is no such deploy", hint="the Deploys tab lists the recent ones")
    return int(text)


@pages.add("GET", "/apps/{app}/attempts/{number}", Permission.ATTEMPT_READ)
async def show_attempt(request: PageRequest) -> Response:
    event = await request.api.send(GET_ATTEMPT(request.app.id, _number(request)))
    listing = AttemptList(request, await load_members(request), await load_attempts(request))
    # Only the list has the rehearsal's report. The attempt may have ended since its log was read, and the page must
    # then still stream the rest, so `event` decides that.
    attempt = next((item for item in listing.attempts if item.number == event.attempt.number), event.attempt)
    is_streamed = event.attempt.is_pending
    log = "" if is_streamed else plain_text(list(event.lines))
    return request.render("app/attempt.html", attempt=attempt, listing=listing, is_streamed=is_streamed, log=log)


@pages.add("GET", "/apps/{app}/attempts/{number}/output", Permission.ATTEMPT_READ, kind="stream")
async def stream_log(request: PageRequest) -> Response:
    watch = WATCH_ATTEMPT(request.app.id, _number(request), query={"position": str(stream_position(request))})
    await request.api.send(GET_ATTEMPT(request.app.id, _number(request)))  # An error must precede the stream.

    async def output() -> AsyncIterator[OutputEvent]:
        async with aclosing(request.api.stream(watch)) as events:
            async for event in events:
                position = event.position + len(event.lines)
                yield OutputEvent(plain_text(list(event.lines)), position, has_ended=not event.attempt.is_pending)

    return await request.stream(output())


@pages.add("POST", "/apps/{app}/attempts", Permission.BUILD_CREATE)
async def start_attempt(request: PageRequest) -> Response:
    new = NewAttempt(request_id=request.request_id)
    return follow_attempt(request, await request.api.send(START_ATTEMPT(request.app.id, body=new)))


@pages.add("POST", "/apps/{app}/attempts/{number}/retry", Permission.BUILD_CREATE)
async def retry_attempt(request: PageRequest) -> Response:
    query = {"request_id": request.request_id, "discards_files": "true" if request.text("discards_files") else "false"}
    return follow_attempt(request, await request.api.send(RETRY_ATTEMPT(request.app.id, _number(request), query=query)))


@pages.add("POST", "/apps/{app}/attempts/{number}/cancel", Permission.BUILD_CREATE)
async def cancel_attempt(request: PageRequest) -> Response:
    return follow_attempt(request, await request.api.send(CANCEL_ATTEMPT(request.app.id, _number(request))))


@pages.add("POST", "/apps/{app}/attempts/{number}/approve", Permission.DEPLOYMENT_CREATE)
async def approve_attempt(request: PageRequest) -> Response:
    """The controller refuses the approval unless `plan_digest`, which the user has seen, is still that of the plan."""
    approval = ApprovalRequest(
        plan_digest=request.text("plan_digest"), declines_proposal=bool(request.text("declines_proposal"))
    )
    attempt = await request.api.send(APPROVE_ATTEMPT(request.app.id, _number(request), body=approval))
    return follow_attempt(request, attempt)
