"""`flynn audit`: show who did what."""

from __future__ import annotations

import shlex
from typing import get_args

import click

from controller.cli import output
from controller.cli.options import json_option, parse_duration_s, with_app
from controller.cli.session import Session
from controller.model.audit import PAGE_ENTRIES_MAX, AuditEntry, AuditOutcome
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from discovery import clock
from discovery.kit.cli import CliCommand


@click.command("audit", cls=CliCommand, example="flynn audit --user alice --since 7d")
@click.option("--user", "actor", default="", metavar="NAME", help="Only this user or key.")
@click.option("--action", default="", metavar="TEXT", help="Only actions that contain TEXT, such as secrets or delete.")
@click.option("--outcome", type=click.Choice(get_args(AuditOutcome)), help="Only this outcome.")
@click.option("--address", default="", metavar="IP", help="Only this client address.")
@click.option("--since", metavar="DURATION", help="Only the last DURATION, such as 15m or 7d.")
@click.option("-n", "--number", type=click.IntRange(1), default=50, show_default=True, help="Number of entries.")
@json_option
@with_app
def audit(session: Session, since: str | None, number: int, is_json: bool, **filters: str | None) -> None:
    """Show who did what, when and from where.

    The log has changes, refused requests, sign-ins, reads of secrets, terminals and pushes, with the newest last. It
    covers everything that you administer, or with -a only that app. --json also names the token or SSH key.
    """
    query = {name: value for name, value in filters.items() if value}
    if session.has_explicit_app:
        query["app_name"] = session.app
    if (age_s := parse_duration_s(since)) is not None:
        query["since"] = str(clock.now_s() - age_s)
    entries: list[AuditEntry] = []
    while len(entries) < number and query.get("before") != "":
        query["limit"] = str(min(number - len(entries), PAGE_ENTRIES_MAX))
        page = session.send(LIST_AUDIT_ENTRIES(query=query))
        entries += page.entries
        query["before"] = page.next_cursor
    entries.reverse()
    if is_json:
        output.print_json(entries)
    else:
        output.print_table(("TIME", "USER", "ADDRESS", "ACTION", "APP", "OUTCOME", "DETAILS"), [*map(_row, entries)])


def _row(entry: AuditEntry) -> tuple[str, ...]:
    details = entry.details | {"error": entry.error, "count": str(entry.count) if entry.count > 1 else ""}
    text = " ".join(f"{name}={shlex.quote(value)}" for name, value in details.items() if value)
    time = output.format_utc(entry.timestamp).partition(".")[0] + "Z"
    return time, entry.actor, entry.address, entry.action, entry.app, entry.outcome, text
