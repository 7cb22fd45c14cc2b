"""`flynn deploys`: list, follow, retry, cancel and approve the attempts to deploy an app or a compose project."""

from __future__ import annotations

import sys

import click
from msgspec.structs import replace

from controller.cli import output
from controller.cli.change import reconnecting_events
from controller.cli.options import discard_option, json_option, with_app, yes_option
from controller.cli.session import Session
from controller.model.endpoints.sources import (
    APPROVE_ATTEMPT,
    CANCEL_ATTEMPT,
    GET_ATTEMPT,
    LIST_ATTEMPTS,
    RETRY_ATTEMPT,
    START_ATTEMPT,
    WATCH_ATTEMPT,
)
from controller.model.errors import TooManyRequests
from controller.model.projects import Approval
from controller.model.sources import ApprovalRequest, DeployAttempt, NewAttempt
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.kit.sanitize import escape_controls
from discovery.wire.errors import Conflict, NotFound, Unavailable

_MESSAGE_CHARS_MAX = 50

group = CliGroup("deploys", help="List, follow, retry, cancel and approve deploys.", default_command="list")
_number_argument = click.argument("number", type=int, required=False, help="The deploy. Default: the latest one.")


def start_attempt(session: Session, new: NewAttempt) -> None:
    """Start a deploy, and follow it as `follow_attempt` does."""
    new = replace(new, discards_files=session.discards_files)
    follow_attempt(session, session.send(START_ATTEMPT(session.app, body=new)))


def follow_attempt(session: Session, attempt: DeployAttempt, position: int = 0) -> None:
    """Print an attempt's log until it ends, and raise its failure. On a terminal, offer to approve its plan."""
    attempt, position = _print_log(session, attempt, position)
    # A forge can report one push twice, and the second attempt then replaces the first.
    if attempt.state == "skipped" and not attempt.is_review:
        latest = _find(session, None)
        if latest.number > attempt.number:
            _report_result(attempt)
            follow_attempt(session, latest)
            return
    if attempt.approval and sys.stdin.isatty() and _confirm(attempt, attempt.approval):
        _approve(session, attempt, ApprovalRequest(plan_digest=attempt.approval.plan_digest), position)
    else:
        _report_result(attempt)


def _report_result(attempt: DeployAttempt) -> None:
    if failure := attempt.failure():
        raise failure
    print(f"Deploy {attempt.number}: {attempt.state}: {attempt.detail}".removesuffix(": "))


def _print_log(session: Session, attempt: DeployAttempt, position: int) -> tuple[DeployAttempt, int]:
    """Print the log from a position on, across controller restarts. Return the ended attempt and the log's end."""
    command = f"flynn -a {attempt.app} deploys"
    events = reconnecting_events(
        session, lambda: WATCH_ATTEMPT(attempt.app, attempt.number, query={"position": str(position)})
    )
    try:
        with output.Spinner(f"deploy {attempt.number}") as spinner:
            while True:
                event = next(events)
                if event.position > position:
                    spinner.print_line("(earlier output omitted)", is_notice=True)
                for line in event.lines:
                    spinner.print_line(escape_controls(line))
                position = event.position + len(event.lines)
                if not event.attempt.is_pending:
                    return event.attempt, position
                if event.attempt.state == "queued" and event.attempt.detail:
                    spinner.print_line(event.attempt.detail, is_notice=True)
    except (KeyboardInterrupt, Unavailable, TooManyRequests):
        number = attempt.number
        output.print_notice(f"The deploy continues. Use `{command} log {number}` or `{command} cancel {number}`.")
        raise


def _find(session: Session, number: int | None) -> DeployAttempt:
    if number is not None:
        return session.send(GET_ATTEMPT(session.app, number)).attempt
    for attempt in session.send(LIST_ATTEMPTS(session.app)):
        if not attempt.is_review:
            return attempt
    raise NotFound(f"{session.app} has no recorded deploy", hint="deploy it with git push or `flynn deploy`")


def _code_label(attempt: DeployAttempt) -> str:
    if attempt.image_reference:
        return attempt.image_reference
    label = " ".join(filter(None, (attempt.commit[:8], attempt.commit_info.message[:_MESSAGE_CHARS_MAX])))
    return f"{label} (review of {attempt.branch})" if attempt.is_review else label


@group.command("list", example="flynn deploys")
@json_option
@with_app
def list_attempts(session: Session, is_json: bool) -> None:
    """List the pending and the last 20 attempts to deploy the app or its project, including failed builds."""
    attempts = session.send(LIST_ATTEMPTS(session.app))
    if is_json:
        output.print_json(attempts)
        return
    rows = [
        (
            str(attempt.number),
            attempt.state.replace("_", " "),
            output.format_age(attempt.created_at),
            attempt.trigger,
            attempt.commit_info.author or attempt.requester,
            _code_label(attempt),
            attempt.detail,
        )
        for attempt in attempts
    ]
    output.print_table(("NUMBER", "STATE", "STARTED", "TRIGGER", "AUTHOR", "CODE", "DETAIL"), rows)


@group.command("log", example="flynn deploys log 12")
@_number_argument
@with_app
def show_log(session: Session, number: int | None) -> None:
    """Print the end of a deploy's log, follow it while it runs, and exit with its status."""
    attempt, line_count = _print_log(session, _find(session, number), 0)
    if not line_count:
        output.print_notice("This deploy has no log. It has not run, or it was restored from a backup.")
    _report_result(attempt)


@group.command("retry", example="flynn deploys retry 12")
@_number_argument
@discard_option
@with_app
def retry(session: Session, number: int | None) -> None:
    """Deploy the same commit or image again, with the current settings.

    The cluster does not keep the files that were pushed or uploaded to a single app, and those of a project only for
    two hours.
    """
    old = _find(session, number)
    call = RETRY_ATTEMPT(old.app, old.number, query={"discards_files": str(session.discards_files)})
    follow_attempt(session, session.send(call))


@group.command("cancel", example="flynn deploys cancel 12")
@_number_argument
@with_app
def cancel(session: Session, number: int | None) -> None:
    """Stop a deploy, or reject one that waits for approval. What it has changed is undone, except for a migration."""
    attempt = _find(session, number)
    event = session.send(GET_ATTEMPT(attempt.app, attempt.number))
    attempt = session.send(CANCEL_ATTEMPT(attempt.app, attempt.number))
    attempt, _ = _print_log(session, attempt, event.position + len(event.lines))
    if attempt.state != "cancelled":
        message = f"deploy {attempt.number} ended before it could be stopped, and is {attempt.state}"
        raise CommandFailed(message, f"see `flynn -a {attempt.app} deploys log {attempt.number}`")
    print(f"Cancelled deploy {attempt.number}")


@group.command("approve", example="flynn deploys approve 12")
@click.argument("number", type=int, help="The deploy that waits.")
@click.option("--private", "declines_proposal", is_flag=True, help="Do not give the project the proposed URL.")
@yes_option
@with_app
def approve(session: Session, number: int, *, declines_proposal: bool, is_confirmed: bool) -> None:
    """Show the plan of a deploy that waits for approval, and continue it with your rights.

    A commit waits if it adds or changes a route, joins a network, needs a grant, or would leave data behind. The
    approval applies only to this commit and this plan.
    """
    event = session.send(GET_ATTEMPT(session.app, number))
    attempt = event.attempt
    if attempt.approval is None:
        raise Conflict(f"deploy {number} does not wait for approval: it is {attempt.state}", hint="see `flynn deploys`")
    print(*map(escape_controls, event.lines), sep="\n", flush=True)
    if not is_confirmed and not _confirm(attempt, attempt.approval):
        raise CommandFailed("nothing was changed, and the deploy still waits")
    request = ApprovalRequest(plan_digest=attempt.approval.plan_digest, declines_proposal=declines_proposal)
    _approve(session, attempt, request, event.position + len(event.lines))


def _confirm(attempt: DeployAttempt, approval: Approval) -> bool:
    """The log can quote the repository, so the reasons are printed again from the record."""
    output.print_notice(f"\nDeploy {attempt.number} ({_code_label(attempt) or 'an upload'}) needs approval for:")
    for reason in approval.reasons:
        output.print_notice(f"  {escape_controls(reason)}")
    return output.confirm("Approve it?")


def _approve(session: Session, attempt: DeployAttempt, request: ApprovalRequest, position: int) -> None:
    follow_attempt(session, session.send(APPROVE_ATTEMPT(attempt.app, attempt.number, body=request)), position)
