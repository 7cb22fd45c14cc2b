"""`flynn change`, and the functions with which other commands submit a change and print its progress."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

import click
import msgspec

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import RECONNECT_TIMEOUT_S, RETRY_TIMEOUT_S, Session
from controller.model.changes import Change, ChangeOutcome
from controller.model.config_patch import ConfigPatch
from controller.model.endpoints.base import JsonCall, StreamCall
from controller.model.endpoints.changes import (
    CANCEL_CHANGE,
    DISCARD_FILES_PARAMETER,
    GET_CHANGE,
    LIST_CHANGES,
    PATCH_CONFIG,
    WATCH_CHANGE,
)
from controller.model.errors import ChangeCancelled, ChangeNotFound, DeploymentRolledBack, TooManyRequests
from discovery import clock
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import ErrorBody, ServiceError, Unauthorized, Unavailable

T = TypeVar("T")

STREAM_READ_TIMEOUT_S = 20.0
"""The idle time after which an event stream is reopened. A healthy controller sends a keepalive every 15 s."""
_RETRY_DELAY_S = 0.3

group = CliGroup("change", help="List, follow and cancel changes of configuration.", default_command="list")


def new_request_id() -> str:
    return os.urandom(16).hex()


def patch_config(session: Session, patch: ConfigPatch) -> None:
    """Edit the settings of the selected app, as `run_change` does."""
    run_change(session, PATCH_CONFIG(session.app, body=msgspec.structs.replace(patch, request_id=new_request_id())))


def report_denial(denial: ErrorBody | None, *, is_dry_run: bool) -> None:
    """Raise the error that applying a plan would cause. A dry run only mentions it."""
    if denial is None:
        return
    if not is_dry_run:
        raise ServiceError.from_body(denial)
    print(f"You cannot apply this: {denial.message}")


def run_change(session: Session, call: JsonCall[Change], *, failure_notice: str = "") -> None:
    """Submit a change, print its progress, and raise its error. The call is retried, so it needs a `request_id`."""
    if session.discards_files and DISCARD_FILES_PARAMETER in call.endpoint.query:
        call.query[DISCARD_FILES_PARAMETER] = "true"
    outcome = follow_change(session, _submit(session, call).id)
    if failure_notice and (outcome.interrupted or outcome.unchanged):
        output.print_notice(failure_notice)
    _raise_failure(outcome)


def _submit(session: Session, call: JsonCall[Change]) -> Change:
    deadline_s = math.inf
    while True:
        try:
            return session.send(call)
        except Unavailable as error:
            deadline_s = min(deadline_s, clock.monotonic_s() + RETRY_TIMEOUT_S)
            if clock.monotonic_s() > deadline_s:
                error.hint = error.hint or "`flynn change` shows whether the cluster has accepted the change"
                raise
        time.sleep(_RETRY_DELAY_S)


def follow_change(session: Session, id: str, *, is_quiet: bool = False) -> ChangeOutcome:
    """Print a change's progress until it ends, across controller restarts."""
    try:
        with output.Spinner("the change") as spinner:
            return _read_events(session, id, None if is_quiet else spinner)
    except (KeyboardInterrupt, Unavailable, TooManyRequests):
        output.print_notice(f"The change continues. Use `flynn change follow {id}` or `flynn change cancel {id}`.")
        raise
    except Unauthorized:
        output.print_notice(f"The cluster has accepted the change. `flynn change follow {id}` shows its outcome.")
        raise


def _read_events(session: Session, id: str, spinner: output.Spinner | None) -> ChangeOutcome:
    number = 0
    events = reconnecting_events(session, lambda: WATCH_CHANGE(id, query={"after": str(number)}))
    while True:
        event = next(events)
        if spinner:
            if event.number > number + 1:
                spinner.print_line("(earlier output omitted)", is_notice=True)
            for line in event.lines:
                prefix = f"{output.format_time_of_day(line.timestamp)} ==> " if line.timestamp else ""
                spinner.print_line(prefix + line.text, is_notice=line.is_notice)
        number = event.number
        if event.outcome:
            return event.outcome


def reconnecting_events(session: Session, next_call: Callable[[], StreamCall[T]]) -> Iterator[T]:
    """Yield a stream's events without end. Whenever the stream ends, open the one that `next_call` returns.

    Raises `Unavailable` or `TooManyRequests` if the controller has not answered for `RECONNECT_TIMEOUT_S`.
    """
    deadline_s = math.inf
    while True:
        opened_s = clock.monotonic_s()
        try:
            for event in session.client.stream(next_call(), read_timeout_s=STREAM_READ_TIMEOUT_S):
                deadline_s = math.inf
                yield event
        except (Unavailable, TooManyRequests):
            now_s = clock.monotonic_s()
            was_only_quiet = now_s - opened_s > RECONNECT_TIMEOUT_S + STREAM_READ_TIMEOUT_S
            deadline_s = min(math.inf if was_only_quiet else deadline_s, now_s + RECONNECT_TIMEOUT_S)
            if now_s > deadline_s:
                raise
        time.sleep(_RETRY_DELAY_S)


def _raise_failure(outcome: ChangeOutcome) -> None:
    if outcome.error is None:
        return
    error = ServiceError.from_body(outcome.error)
    says_it_all = isinstance(error, DeploymentRolledBack) and not outcome.changed and len(outcome.unchanged) <= 1
    for line in () if says_it_all else outcome.report():
        output.print_notice(line)
    raise error


@group.command("list", example="flynn change")
@json_option
@with_app
def list_changes(session: Session, is_json: bool) -> None:
    """List running and recent changes, newest first.

    Commands such as `env set`, `apply` and `compose up` submit a change, which continues if the command is
    interrupted. With -a or FLYNN_APP, only that app's changes are listed.
    """
    changes = session.send(LIST_CHANGES(query={"app": session.app} if session.has_explicit_app else {}))
    if is_json:
        output.print_json(changes)
        return
    rows = [
        (change.id, change.state, change.app, change.actor, output.format_age(change.created_at), change.summary)
        for change in changes
    ]
    output.print_table(("ID", "STATE", "APP", "BY", "CREATED", "SUMMARY"), rows)


@group.command("follow", example="flynn change follow ID")
@click.argument("change_id", metavar="ID")
@with_app
def follow(session: Session, change_id: str) -> None:
    """Print a change's progress from its start, and exit with its status."""
    _raise_failure(follow_change(session, session.send(GET_CHANGE(change_id)).id))


@group.command("cancel", example="flynn change cancel ID")
@click.argument("change_id", metavar="ID")
@with_app
def cancel(session: Session, change_id: str) -> None:
    """Stop a change, and show what it has changed.

    A deploy that is not verified yet is undone, unless it is the app's first. A migration that has started continues,
    and its changes to the data stay. The completed steps of other changes stay too.
    """
    session.send(CANCEL_CHANGE(change_id))
    try:
        outcome = follow_change(session, change_id, is_quiet=True)
    except ChangeNotFound:  # The output of another user's compose project can concern apps that are hidden.
        print(f"Asked change {change_id} to stop")
        return
    if outcome.error is None or outcome.error.code != ChangeCancelled.code:
        state = "failed" if outcome.error else "succeeded"
        raise CommandFailed(f"change {change_id} has already {state}", f"see `flynn change follow {change_id}`")
    print(f"Cancelled change {change_id}", *outcome.report(), sep="\n")
    if outcome.error.remedies:  # The hint then says what was not undone, such as a migration.
        print(outcome.error.hint)
