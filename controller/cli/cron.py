"""`flynn cron list|add|history|remove`: commands of an app that run at set times."""

from __future__ import annotations

import shlex
from argparse import PARSER, Namespace
from contextlib import suppress
from datetime import UTC, datetime

from controller.cli import output
from controller.cli.command import argument, command, program_of
from controller.cli.session import Session
from controller.errors import ScheduleNotFound
from controller.types import RUN_TIMEOUT_S, NewSchedule, Schedule, ScheduleRun
from discovery.wire.errors import NotFound

_NAME = argument("name", metavar="NAME", help="as `flynn cron` lists it")


def _schedules(session: Session) -> list[Schedule]:
    return session.request("GET", session.app_path("schedules"), list[Schedule])


def _minute(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC).astimezone():%Y-%m-%d %H:%M %Z}"


@command("cron list", "flynn cron", has_json=True, needs_app=True)
def show(session: Session, arguments: Namespace) -> None:
    """List the app's schedules, with their last and next runs."""
    schedules = _schedules(session)
    if arguments.is_json:
        output.print_json(schedules)
        return
    rows = []
    for each in schedules:
        last = f"{each.runs[0].state}, {output.age(each.runs[0].due_at)}" if each.runs else "none yet"
        rows.append((each.name, each.times, each.time_zone, last, _minute(each.due_at), shlex.join(each.args)))
    output.table(("NAME", "TIMES", "ZONE", "LAST RUN", "NEXT RUN", "COMMAND"), rows)
    _note_troubles(schedules)


def note_troubles(session: Session) -> None:
    """Say which of the app's schedules wait, and which have just failed or missed a run."""
    with suppress(NotFound):  # an older controller
        _note_troubles(_schedules(session))


def _note_troubles(schedules: list[Schedule]) -> None:
    for each in schedules:
        if each.waiting:
            output.note(f"cron {each.name} waits: {each.waiting}")
        # Two, because a late run follows a missed one at once.
        if run := next((run for run in each.runs[:2] if run.reason), None):
            output.note(f"cron {each.name} {run.state} at {_minute(run.due_at)}: {run.reason}")


@command(
    "cron add",
    "flynn cron add tidy '30 3 * * *' -- python manage.py clearsessions",
    argument("name", metavar="NAME", help="a name of your choice"),
    argument("times", metavar="TIMES", help="'MINUTE HOUR DAY MONTH WEEKDAY' as in crontab(5), @hourly, @daily, …"),
    # With nargs="+" argparse would swallow a second --, as in `npm run tidy -- --all`.
    argument("command", metavar="COMMAND", nargs=PARSER, help="program and arguments, or a shell's line in quotes"),
    argument("-z", "--time-zone", metavar="ZONE", default="UTC", help="such as Europe/Berlin (default: UTC)"),
    argument("--timeout", metavar="SECONDS", type=int, default=RUN_TIMEOUT_S, help="stops a run (default: a day)"),
    usage="flynn cron add [options] NAME TIMES -- COMMAND [ARGUMENT …]",
    needs_app=True,
)
def add(session: Session, arguments: Namespace) -> None:
    """Run a command at set times, as `flynn run -d` would.

    A run waits while the one before has not ended, or no node can take it. If it has not started when the next one is
    due, it is missed, and `flynn cron` and `flynn ps` say so. Its output is in the app's log.
    """
    new = NewSchedule(
        name=arguments.name,
        times=arguments.times,
        args=program_of(arguments),
        time_zone=arguments.time_zone,
        timeout_s=arguments.timeout,
    )
    schedule = session.request("POST", session.app_path("schedules"), Schedule, new)
    print(f"Added {schedule.name}; its first run is at {_minute(schedule.due_at)}")


@command("cron history", "flynn cron history tidy", _NAME, has_json=True, needs_app=True)
def history(session: Session, arguments: Namespace) -> None:
    """List a schedule's last ten runs, and the last ten that failed or were missed.

    `flynn log -j JOB` shows what a run printed, for as long as its node keeps the job.
    """
    schedule = next((each for each in _schedules(session) if each.name == arguments.name), None)
    if schedule is None:
        raise ScheduleNotFound(f"{session.app} has no schedule {arguments.name!r}", hint="flynn cron lists them")
    if arguments.is_json:
        output.print_json(schedule.runs)
    else:
        output.table(("DUE", "STATE", "STARTED", "TOOK", "JOB", "REASON"), [_row(run) for run in schedule.runs])


def _row(run: ScheduleRun) -> tuple[str, ...]:
    took = f"{max(0, run.ended_at - run.started_at):.1f} s" if run.ended_at else ""
    return _minute(run.due_at), run.state, output.age(run.started_at), took, run.job_id, run.reason


@command("cron remove", "flynn cron remove tidy", _NAME, needs_app=True)
def remove(session: Session, arguments: Namespace) -> None:
    """Remove a schedule and its history; a run that has started goes on."""
    session.request("DELETE", session.app_path("schedules", arguments.name))
    print(f"Removed {arguments.name}")
