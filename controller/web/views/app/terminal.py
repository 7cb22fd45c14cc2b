"""A shell in a running job, or a database's client in a new one. The browser exchanges attach frames with either."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from starlette.responses import Response
from starlette.websockets import WebSocket

from controller.model.endpoints.jobs import ATTACH_JOB, EXEC_IN_JOB, LIST_JOBS
from controller.model.endpoints.resources import LIST_APP_RESOURCES, RUN_RESOURCE_JOB
from controller.model.jobs import DEFAULT_SHELL
from controller.model.permissions import Permission
from controller.model.resources import NewResourceJob
from controller.web.pages import PageGroup, PageRequest
from discovery.wire.errors import NotFound
from discovery.wire.http.relay import relay
from discovery.wire.http.server import RESPONSE_SENT, open_websocket, transport_of
from hostd.types.jobs import ExecSpec

UNACKNOWLEDGED_FRAMES_MAX = 32
CONSOLE_START_TIMEOUT_S = 60.0
"""The first read-only console waits until the database server has created its login."""

pages = PageGroup()


class _PacedBrowser:
    """A browser's WebSocket with flow control, because browsers buffer received messages without a limit.

    The browser acknowledges each frame that it displays or skips with an empty message.
    """

    def __init__(self, websocket: WebSocket) -> None:
        self._websocket = websocket
        self._window = asyncio.Semaphore(UNACKNOWLEDGED_FRAMES_MAX)

    async def receive(self) -> Any:
        while (message := await self._websocket.receive())["type"] == "websocket.receive" and not message.get("bytes"):
            self._window.release()
        return message

    async def send_bytes(self, data: bytes) -> None:
        await self._window.acquire()
        await self._websocket.send_bytes(data)


@pages.add("GET", "/apps/{app}/terminal", Permission.JOB_EXEC, allows_inline_styles=True)  # xterm.js generates styles.
async def show_terminal(request: PageRequest) -> Response:
    jobs = await request.api.send(LIST_JOBS(request.app.id))
    running_jobs = [job for job in jobs if job.state in ("up", "starting")]
    running_jobs.sort(key=lambda job: (job.type != "web", not job.type, job.type, job.state != "up"))
    return request.render("app/terminal.html", jobs=running_jobs)


@pages.add("GET", "/apps/{app}/terminal/{job}", Permission.JOB_EXEC, kind="websocket")
async def relay_terminal(request: PageRequest) -> Response:
    """Run a shell until it exits, the browser leaves, or the controller finds the session revoked."""
    http = request.http
    spec = ExecSpec(
        args=DEFAULT_SHELL,
        env={"TERM": "xterm-256color"},
        has_tty=True,
        has_stdin=True,
        rows=http.query_int("rows", 24, low=1, high=2000),
        columns=http.query_int("columns", 80, low=1, high=2000),
    )
    # Accept first, because a script cannot read why a handshake was refused.
    async with (
        open_websocket(http) as browser,
        request.api.websocket(EXEC_IN_JOB(request.app.id, http.path["job"], query={"profile": "1"})) as job,
    ):
        await job.send_text(msgspec.json.encode(spec).decode())
        await relay(_PacedBrowser(browser), job, transport_of(browser).is_closing)
    return RESPONSE_SENT


@pages.add("GET", "/apps/{app}/databases/{name}/console", Permission.RESOURCE_CONNECT, allows_inline_styles=True)
async def show_console(request: PageRequest) -> Response:
    name = request.http.path["name"]
    for resource in await request.api.send(LIST_APP_RESOURCES(request.app.id)):
        if resource.name == name:
            return request.render("app/console.html", resource=resource)
    raise NotFound(f"{request.app.name} has no database {name[:80]!r}", hint="It may have been removed.")


@pages.add("GET", "/apps/{app}/databases/{name}/console/{access}", Permission.RESOURCE_CONNECT, kind="websocket")
async def relay_console(request: PageRequest) -> Response:
    """Run a database's client until it exits, the browser leaves, or the controller finds the session revoked."""
    api, app, http = request.api, request.app, request.http
    new = NewResourceJob(
        operation="console",
        is_read_only=http.path["access"] != "read-write",
        has_tty=True,
        term="xterm-256color",
        rows=http.query_int("rows", 24, low=1, high=2000),
        columns=http.query_int("columns", 80, low=1, high=2000),
    )
    async with open_websocket(http) as browser:
        job = await api.send(RUN_RESOURCE_JOB(app.id, http.path["name"], body=new), timeout_s=CONSOLE_START_TIMEOUT_S)
        async with api.websocket(ATTACH_JOB(app.id, job.id)) as client:
            await relay(_PacedBrowser(browser), client, transport_of(browser).is_closing)
    return RESPONSE_SENT
