"""An app's cron schedules and their recent runs."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.cron import NewSchedule
from controller.model.endpoints.cron import ADD_SCHEDULE, LIST_SCHEDULES, REMOVE_SCHEDULE, RUN_SCHEDULE
from controller.model.jobs import command_text, job_args
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery.wire.errors import Invalid

pages = PageGroup()


@pages.add("GET", "/apps/{app}/cron", Permission.SCHEDULE_READ)
async def show_schedules(request: PageRequest) -> Response:
    schedules = await request.api.send(LIST_SCHEDULES(request.app.id))
    commands = {item.name: command_text(item.args) for item in schedules}
    runs = sorted(((item.name, run) for item in schedules for run in item.runs), key=lambda pair: -pair[1].due_at)
    return request.render("app/cron.html", schedules=schedules, commands=commands, runs=runs)


@pages.add("POST", "/apps/{app}/cron", Permission.SCHEDULE_WRITE)
async def add_schedule(request: PageRequest) -> Response:
    if not (command := request.text("command")):
        raise Invalid("the command is empty", hint="enter a program or a shell command")
    new = NewSchedule(
        name=request.text("name"),
        cron_expression=request.text("schedule").strip("'\""),  # The API's hint suggests shell quotes.
        args=job_args((command,)),
        time_zone=request.text("time_zone") or "UTC",
    )
    await request.api.send(ADD_SCHEDULE(request.app.id, body=new))
    return _back(request, f"Schedule {new.name} added.")


@pages.add("POST", "/apps/{app}/cron/{name}/run", Permission.SCHEDULE_RUN)
async def run_schedule(request: PageRequest) -> Response:
    await request.api.send(RUN_SCHEDULE(request.app.id, request.http.path["name"]))
    return _back(request, "Run started.")


@pages.add("POST", "/apps/{app}/cron/{name}/remove", Permission.SCHEDULE_WRITE)
async def remove_schedule(request: PageRequest) -> Response:
    await request.api.send(REMOVE_SCHEDULE(request.app.id, request.http.path["name"]))
    return _back(request, "Schedule removed.")


def _back(request: PageRequest, notice: str) -> Response:
    return request.redirect(fill_path("/apps/{}/cron", request.app.name), notice)
