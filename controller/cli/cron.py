"""`flynn cron`: run an app's commands on a schedule."""

from __future__ import annotations

import shlex
import time
from datetime import UTC, datetime

import click

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.cron import SCHEDULE_RUN_TIMEOUT_S, NewSchedule, Schedule, ScheduleRun
from controller.model.endpoints.cron import ADD_SCHEDULE, LIST_SCHEDULES, REMOVE_SCHEDULE, RUN_SCHEDULE
from controller.model.endpoints.jobs import ATTACH_JOB
from controller.model.errors import ScheduleNotFound
from controller.model.jobs import job_args
from discovery import clock
from discovery.kit.cli import CliGroup

RECORD_TIMEOUT_S = 10.0

group = CliGroup("cron", help="Run commands on a schedule.", default_command="list")


def get_schedules(session: Session) -> list[Schedule]:
    """Return the app's schedules."""
    return session.send(LIST_SCHEDULES(session.app))


def _format_time(timestamp_s: float) -> str:
    return f"{datetime.fromtimestamp(timestamp_s, UTC).astimezone():%Y-%m-%d %H:%M %Z}"


@group.command("list", example="flynn cron")
@json_option
@with_app
def list_schedules(session: Session, is_json: bool) -> None:
    """List the app's schedules, with their last and next runs."""
    schedules = get_schedules(session)
    if is_json:
        output.print_json(schedules)
        return
    rows = []
    for schedule in schedules:
        last_run = (
            f"{schedule.runs[0].state}, {output.format_age(schedule.runs[0].due_at)}" if schedule.runs else "none yet"
        )
        next_run = _format_time(schedule.due_at)
        command = shlex.join(schedule.args)
        rows.append((schedule.name, schedule.cron_expression, schedule.time_zone, last_run, next_run, command))
    output.print_table(("NAME", "SCHEDULE", "TIME ZONE", "LAST RUN", "NEXT RUN", "COMMAND"), rows)
    report_problems(schedules)


def report_problems(schedules: list[Schedule]) -> None:
    """Report schedules that are blocked, or that recently failed or missed a run, on stderr."""
    for schedule in schedules:
        if schedule.wait_reason:
            output.print_notice(f"cron {schedule.name} is waiting: {schedule.wait_reason}")
        # Check the last two runs, because a late run follows a missed one immediately.
        if run := next((run for run in schedule.runs[:2] if run.reason), None):
            output.print_notice(f"cron {schedule.name} {run.state} at {_format_time(run.due_at)}: {run.reason}")


@group.command("add", example="flynn cron add cleanup '30 3 * * *' -- python manage.py clearsessions")
@click.argument("name", help="Name of the new schedule.")
@click.argument("schedule", help="'MINUTE HOUR DAY MONTH WEEKDAY' as in crontab(5), or @hourly, @daily and so on.")
@click.argument("command", nargs=-1, required=True, help="Program and arguments after --, or a quoted shell command.")
@click.option("-z", "--time-zone", metavar="ZONE", default="UTC", help="For example Europe/Berlin. Default: UTC.")
@click.option(
    "--timeout",
    "timeout_s",
    metavar="SECONDS",
    default=int(SCHEDULE_RUN_TIMEOUT_S),
    help="Stop a run after this long. Default: one day.",
)
@with_app
def add(session: Session, name: str, schedule: str, command: tuple[str, ...], time_zone: str, timeout_s: int) -> None:
    """Run a command on a schedule, as `flynn run -d` would.

    A run is delayed while the previous one is active or no node can run it. If it has not started when the next run
    is due, it is missed, which `flynn cron` and `flynn ps` report. Its output goes to the app's log.
    """
    body = NewSchedule(
        name=name, cron_expression=schedule, args=job_args(command), time_zone=time_zone, timeout_s=timeout_s
    )
    new_schedule = session.send(ADD_SCHEDULE(session.app, body=body))
    print(f"Added {new_schedule.name}; its first run is at {_format_time(new_schedule.due_at)}")


@group.command("run", example="flynn cron run cleanup")
@click.argument("name")
@click.option("-d", "--detached", "is_detached", is_flag=True, help="Print the job's ID and return immediately.")
@with_app
def run_now(session: Session, name: str, is_detached: bool) -> int:
    """Run a scheduled command now, and show its output.

    The run has the schedule's timeout and appears in its history. It is refused while another run is active. The exit
    status is the command's.
    """
    from discovery.kit import terminal

    run = session.send(RUN_SCHEDULE(session.app, name))
    if is_detached:
        print(run.job_id)
        return 0
    path = ATTACH_JOB(session.app, run.job_id, query={"logs": "1"}).target
    status = terminal.attach(session.client.http, path, has_tty=False, stdin=None)
    # Until the leader has recorded the end, the history is out of date and another run is refused.
    deadline_s = clock.monotonic_s() + RECORD_TIMEOUT_S
    while clock.monotonic_s() < deadline_s and any(run in schedule.runs for schedule in get_schedules(session)):
        time.sleep(0.25)
    return status


@group.command("history", example="flynn cron history cleanup")
@click.argument("name")
@json_option
@with_app
def history(session: Session, name: str, is_json: bool) -> None:
    """List a schedule's recent runs.

    The list has the last ten runs, and the last ten that failed or were missed. `flynn log -j JOB` shows a run's
    output for as long as its node keeps the job.
    """
    schedule = next((schedule for schedule in get_schedules(session) if schedule.name == name), None)
    if schedule is None:
        raise ScheduleNotFound(f"{session.app} has no schedule {name!r}", hint="`flynn cron` lists the schedules")
    if is_json:
        output.print_json(schedule.runs)
    else:
        output.print_table(
            ("DUE", "STATE", "STARTED", "DURATION", "JOB", "REASON"), [_history_row(run) for run in schedule.runs]
        )


def _history_row(run: ScheduleRun) -> tuple[str, ...]:
    duration = f"{max(0, run.ended_at - run.started_at):.1f} s" if run.ended_at else ""
    return _format_time(run.due_at), run.state, output.format_age(run.started_at), duration, run.job_id, run.reason


@group.command("remove", example="flynn cron remove cleanup")
@click.argument("name")
@with_app
def remove(session: Session, name: str) -> None:
    """Remove a schedule and its history. A run in progress continues."""
    session.send(REMOVE_SCHEDULE(session.app, name))
    print(f"Removed {name}")
