"""Show the progress of a change. The controller runs it, so it continues when the page is closed."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import aclosing
from urllib.parse import urlencode

import msgspec
from starlette.responses import Response

from controller.model.changes import Change
from controller.model.endpoints.changes import WATCH_CHANGE
from controller.web.pages import PageRequest, fill_path

_TERMINAL_CONTROL = re.compile(r"\x1b\[[0-9;:?]*[A-Za-z]|[\x00-\x08\x0b-\x1f\x7f]")


class OutputEvent(msgspec.Struct, frozen=True):
    """Output for `static/output.js`. After a lost connection, it asks for the output that follows `position`."""

    text: str
    position: int
    has_ended: bool


def plain_text(lines: list[str]) -> str:
    """Join the lines of a job's output, without the control sequences that are meant for a terminal."""
    return _TERMINAL_CONTROL.sub("", "".join(f"{line}\n" for line in lines))


def stream_position(request: PageRequest) -> int:
    """Return the position from which `static/output.js` asks for the output."""
    text = request.http.query.get("position", "")[:9]
    return int(text) if text.isdecimal() else 0


def follow_change(request: PageRequest, change: Change, next_url: str = "") -> Response:
    """Send the browser to the progress of a change of the page's app. That page offers `next_url` when it has ended."""
    path = fill_path("/apps/{}/changes/{}", request.app.name, change.id)
    next_url = next_url or request.text("next")
    return request.redirect(f"{path}?{urlencode({'next': next_url})}" if next_url else path)


async def output_of(request: PageRequest, change: Change) -> str:
    """Return the output of a change that has ended. That of a running change is streamed instead."""
    return "".join([event.text async for event in _output(request, change.id, 0)]) if change.outcome else ""


async def stream_change(request: PageRequest, change: Change) -> Response:
    """Send the output of a change to `static/output.js`."""
    return await request.stream(_output(request, change.id, stream_position(request)))


async def _output(request: PageRequest, id: str, position: int) -> AsyncIterator[OutputEvent]:
    async with aclosing(request.api.stream(WATCH_CHANGE(id, query={"after": str(position)}))) as events:
        async for event in events:
            lines = [line.text for line in event.lines]
            if event.outcome:
                lines += event.outcome.report()
            yield OutputEvent(plain_text(lines), event.number, has_ended=event.outcome is not None)
