"""`flynn rehearsal`: require rehearsals, and show their reports."""

from __future__ import annotations

import re

import click

from controller.cli import output
from controller.cli.change import new_request_id, run_change
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.catalog import printable
from controller.model.endpoints.rehearsals import (
    CREATE_REHEARSAL,
    GET_REHEARSAL_RULE,
    LIST_REHEARSALS,
    REMOVE_REHEARSAL_RULE,
    SET_REHEARSAL_RULE,
)
from controller.model.rehearsals import DEFAULT_MAX_LOCK_S, MAX_LOCK_MAX_S, NewRehearsal, RehearsalRule
from discovery.kit.cli import CliGroup
from discovery.text import DURATION_UNITS_S
from discovery.wire.errors import Invalid, NotFound

_UNITS_S = {"ms": 0.001, **DURATION_UNITS_S}

group = CliGroup("rehearsal", help="Try each deploy on a fork with the app's data first.", default_command="show")


@group.command("show", example="flynn rehearsal show v12")
@click.argument("version", required=False, help="A release, such as v12. Default: the newest one that was rehearsed.")
@json_option
@with_app
def show(session: Session, version: str | None, is_json: bool) -> None:
    """Show whether the app requires rehearsals, and the report of one."""
    reports = session.send(LIST_REHEARSALS(session.app))
    report = next((item for item in reports if version in (None, f"v{item.release_number}", item.release_id)), None)
    if version is not None and report is None:
        raise NotFound(f"release {version[:64]!r} has no rehearsal", hint="run `flynn release` to list the releases")
    try:
        rule = session.send(GET_REHEARSAL_RULE(session.app))
    except NotFound:
        rule = None
    if is_json:
        output.print_json({"rule": rule, "report": report})
        return
    print(_describe_rule(session.app, rule))
    if report is None:
        print("No release has been rehearsed. Deploy with `git push -o rehearse` or `flynn deploy --rehearse`.")
        return
    verdict = f"failed: {report.error}" if report.error else "passed"
    print(printable(f"The rehearsal of v{report.release_number} at {output.format_utc(report.created_at)} {verdict}"))
    for line in (*report.findings(), *(f"| {line}" for line in report.output)):
        print(printable(f"  {line}"))


@group.command("require", example="flynn rehearsal require --max-lock 2s")
@click.option(
    "--max-lock",
    metavar="DURATION",
    default=f"{DEFAULT_MAX_LOCK_S:g}s",
    help=f"Fail if a table is locked for longer. Default: {DEFAULT_MAX_LOCK_S:g}s.",
)
@with_app
def require(session: Session, max_lock: str) -> None:
    """Rehearse every deploy of new code, and refuse code that has not passed.

    Rollbacks and changes of settings need no rehearsal. Raising the limit later needs the admin role.
    """
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,3})?)(ms|s|m|h)", max_lock)
    max_lock_s = float(match[1]) * _UNITS_S[match[2]] if match else 0
    if not 0 < max_lock_s <= MAX_LOCK_MAX_S:
        raise Invalid(f"invalid limit {max_lock[:60]!r}", hint="use up to a day, with a unit, such as 500ms, 2s or 1m")
    rule = session.send(SET_REHEARSAL_RULE(session.app, body=RehearsalRule(max_lock_s=max_lock_s)))
    print(_describe_rule(session.app, rule))


@group.command("off", example="flynn rehearsal off")
@with_app
def turn_off(session: Session) -> None:
    """Stop requiring rehearsals. This needs the admin role."""
    session.send(REMOVE_REHEARSAL_RULE(session.app))
    print(_describe_rule(session.app, None))


@group.command("run", example="flynn rehearsal run v12")
@click.argument("version", help="A release that is newer than the current one, such as v12.")
@with_app
def run(session: Session, version: str) -> None:
    """Rehearse a release that has not been deployed, without deploying it."""
    new = NewRehearsal(release_id=version, request_id=new_request_id())
    run_change(session, CREATE_REHEARSAL(session.app, body=new))


def _describe_rule(app: str, rule: RehearsalRule | None) -> str:
    if rule is None:
        return f"{app} requires no rehearsals."
    return f"{app} requires a rehearsal of new code, in which no table is locked for more than {rule.max_lock_s:g} s."
