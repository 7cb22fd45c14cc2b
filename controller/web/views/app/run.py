"""One-off commands. Each runs in a detached job, so it continues when the page is closed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

from msgspec import UNSET
from starlette.responses import Response

from controller.model.endpoints.jobs import GET_JOB, LIST_JOBS, RUN_JOB, WATCH_JOB
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.jobs import AppJob, NewJob, job_args
from controller.model.permissions import Permission
from controller.web.changes import OutputEvent, plain_text, stream_position
from controller.web.history import REDACTED
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery.wire.errors import Invalid

COMMANDS_SHOWN_MAX = 10
LINES_SHOWN_MAX = 1000
BURST_LINES_MAX = 3000
FLOOD_PAUSE_S = 3.0

pages = PageGroup()


@pages.add("GET", "/apps/{app}/run", Permission.JOB_RUN)
async def show_commands(request: PageRequest) -> Response:
    api, app = request.api, request.app
    release = await api.send(GET_CURRENT_RELEASE(app.id, query=REDACTED)) if app.release_id else None
    jobs = await api.send(LIST_JOBS(app.id, query={"all": "1"}))
    # Of all clients, only this page's form gives a job a request ID. Builds, consoles and `flynn run` have none.
    commands = [(job, _typed_command(job)) for job in reversed(jobs) if job.request_id]
    has_code = bool(release and release.artifact_ids)
    return request.render("app/run.html", has_code=has_code, commands=commands[:COMMANDS_SHOWN_MAX])


@pages.add("POST", "/apps/{app}/run", Permission.JOB_RUN)
async def run_command(request: PageRequest) -> Response:
    if not (command := request.text("command")):
        raise Invalid("the command is empty", hint="enter a program or a shell command")
    new = NewJob(args=job_args((command,)), is_detached=True, request_id=request.request_id or UNSET)
    job = await request.api.send(RUN_JOB(request.app.id, body=new))
    return request.redirect(fill_path("/apps/{}/run/{}", request.app.name, job.id))


@pages.add("GET", "/apps/{app}/run/{job}", Permission.JOB_RUN)
async def show_command(request: PageRequest) -> Response:
    job = await request.api.send(GET_JOB(request.app.id, request.http.path["job"]))
    output = ""
    if job.has_ended and job.started_at:
        lines = request.api.stream(STREAM_LOG(request.app.id, query={"job": job.id, "lines": str(LINES_SHOWN_MAX)}))
        output = plain_text([line.shortened().text async for line in lines])
    return request.render("app/command.html", job=job, command=_typed_command(job), output=output)


@pages.add("GET", "/apps/{app}/run/{job}/output", Permission.JOB_RUN, kind="stream")
async def stream_command(request: PageRequest) -> Response:
    job = await request.api.send(GET_JOB(request.app.id, request.http.path["job"]))
    return await request.stream(_follow(request, job.id, stream_position(request)))


def _typed_command(job: AppJob) -> str:
    """Return what was entered in the form. The arguments before it are the image's entrypoint and the shell."""
    return job.args[-1] if job.args else ""


async def _follow(request: PageRequest, job_id: str, position: int) -> AsyncIterator[OutputEvent]:
    """Yield a job's output after `position`, and then its end.

    A job can write faster than the dashboard can forward. So after each burst, this pauses and skips to the last lines.
    """
    query = {"job": job_id, "follow": "1", "lines": str(LINES_SHOWN_MAX)}
    while True:
        line_count = 0
        async with aclosing(request.api.stream(STREAM_LOG(request.app.id, query=query))) as lines:
            async for line in lines:
                if line.sequence > position:
                    position = line.sequence
                    yield OutputEvent(plain_text([line.shortened().text]), position, has_ended=False)
                line_count += 1
                if line_count == BURST_LINES_MAX:
                    break
        if line_count < BURST_LINES_MAX:
            break
        await asyncio.sleep(FLOOD_PAUSE_S)
    async for _ in request.api.stream(WATCH_JOB(request.app.id, job_id)):
        pass  # The log can end before the controller has the exit status.
    yield OutputEvent("", position, has_ended=True)
