"""`flynn sleep`: stop an app's web processes while it gets no requests."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.options import json_option, parse_duration_s, with_app
from controller.cli.session import Session
from controller.model.endpoints.sleep import GET_SLEEP, SET_SLEEP
from controller.model.formations import DEFAULT_SLEEP_AFTER_S, SleepSettings, SleepStatus
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid, NotFound

group = CliGroup("sleep", help="Stop an app's web processes while it gets no requests.", default_command="status")


def fetch_status(session: Session) -> SleepStatus:
    """Return an app's sleep status for another command's output. An older controller has none."""
    try:
        return session.send(GET_SLEEP(session.app))
    except NotFound:
        return SleepStatus(after_s=0)


def describe(status: SleepStatus) -> str:
    """Describe a sleep status in one line."""
    if not status.after_s:
        return "disabled"
    idle_time = f"{output.format_duration(status.after_s)} without a request"
    if status.is_asleep:
        return f"asleep after {idle_time}; the next request wakes it"
    return f"stays awake, because {status.obstacle}" if status.obstacle else f"awake; sleeps after {idle_time}"


@group.command("status", example="flynn sleep")
@json_option
@with_app
def show_status(session: Session, is_json: bool) -> None:
    """Show whether sleep is enabled, and whether the app is asleep."""
    status = session.send(GET_SLEEP(session.app))
    if is_json:
        output.print_json(status)
    else:
        print(describe(status))


@group.command("enable", example="flynn sleep enable --after 15m")
@click.option(
    "--after",
    metavar="DURATION",
    default=output.format_duration(DEFAULT_SLEEP_AFTER_S),
    show_default=True,
    help="Time without a request, such as 90s, 15m or 2h.",
)
@with_app
def enable(session: Session, after: str) -> None:
    """Stop the web processes when no request has come for a while.

    The next HTTP request is held while they start again, and is then answered. Workers and schedules keep running. An
    app with a TCP or UDP route cannot sleep.
    """
    if not (after_s := parse_duration_s(after)):
        raise Invalid("the idle time must be at least 1s", hint="to turn sleep off, run `flynn sleep disable`")
    session.send(SET_SLEEP(session.app, body=SleepSettings(after_s=after_s)))
    print(f"{session.app} sleeps after {output.format_duration(after_s)} without a request")


@group.command("disable", example="flynn sleep disable")
@with_app
def disable(session: Session) -> None:
    """Keep the web processes running. This wakes a sleeping app."""
    session.send(SET_SLEEP(session.app, body=SleepSettings(after_s=0)))
    print(f"Sleep is disabled for {session.app}")
