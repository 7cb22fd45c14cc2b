"""`flynn pg backups`, and the same commands of the other engines. `engines` binds the parameter `engine`."""

from __future__ import annotations

from contextlib import suppress

import click
import msgspec

from controller.cli import completion, output
from controller.cli.options import json_option, with_app
from controller.cli.resources.operations import poll
from controller.cli.resources.selection import DatabaseEngine, find_resource
from controller.cli.session import Session
from controller.model.endpoints.history import PLAN_RESOURCE_RESTORE
from controller.model.endpoints.resources import GET_BACKUPS, REQUEST_BACKUP, REQUEST_VERIFICATION
from controller.model.history import RestorePlan
from controller.model.progress import describe_dump_error, format_destination
from controller.model.resources import BackupReport, DumpFailure, ResourceInfo, StoredBackup
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.text import format_bytes
from discovery.wire.errors import Conflict

resource_option = click.option(
    "-r",
    "--resource",
    "reference",
    metavar="RESOURCE",
    shell_complete=completion.resources,
    help="Name or variable of the resource, if the app has several.",
)


def _format_restorable(plan: RestorePlan) -> str:
    """Describe the times that a restore accepts, which include those of the databases that this one has replaced."""
    kind = "the newest snapshot before any time" if plan.parts[0].source_id else "any time"
    return "\n".join(f"{kind} {span}" for span in plan.spans) or "nothing yet"


def take_backup(session: Session, resource: ResourceInfo) -> tuple[StoredBackup, BackupReport]:
    """Take a full backup, and return it with the report that lists it. Raises `CommandFailed` if none was stored."""
    old_ids = {backup.id for backup in session.send(GET_BACKUPS(resource.name)).backups}
    report = poll(
        session,
        GET_BACKUPS(resource.name),
        session.send(REQUEST_BACKUP(resource.name)),
        until=lambda report: not report.is_backup_pending,
        subject="the backup",
        progress=lambda report: report.error and f"last error: {report.error}",
    )
    new_backups = [backup for backup in report.backups if backup.id not in old_ids]
    if report.error or not new_backups:
        raise CommandFailed(
            f"the backup of {resource.name} failed: {report.error or 'no new backup was stored'}",
            f"see `flynn -a {resource.appliance} log`",
        )
    return new_backups[-1], report


@click.command("list", cls=CliCommand, example="flynn {engine.command} backups")
@resource_option
@json_option
@with_app
def list_backups(session: Session, engine: DatabaseEngine, reference: str | None, is_json: bool) -> None:
    """Show the backups, the times they can restore, and when a backup was last verified."""
    resource = find_resource(session, reference, engine.provider)
    report = session.send(GET_BACKUPS(resource.name))
    plan = None
    with suppress(Conflict):  # A fork has no backups.
        plan = session.send(PLAN_RESOURCE_RESTORE(session.app, resource.name))
    if is_json:
        output.print_json(msgspec.to_builtins(report) | {"spans": plan.spans if plan else ()})
        return
    verified = f"{output.format_age(report.verified_at)}, by a test restore" if report.verified_at else "never"
    pending = {"a backup": report.is_backup_pending, "a test restore": report.is_verification_pending}
    print(f"=== {resource.name}" + ("" if resource.is_dedicated else " (backups cover the whole shared server)"))
    output.print_fields(
        {
            "Destination": format_destination(report),
            "Restorable": _format_restorable(plan) if plan else "nothing",
            "Last verified": verified,
            "In progress": ", ".join(name for name, is_pending in pending.items() if is_pending),
            "Backup error": report.error,
            "Test restore error": report.verification_error,
            "Dump error": "" if report.verification_error else describe_dump_error(report),
            "Test restore blocked": report.verification_start_error,
        }
    )
    if report.backups:
        print()
        rows = [
            (backup.id, backup.kind, output.format_utc(backup.finished_at), format_bytes(backup.size_bytes))
            for backup in reversed(report.backups)
        ]
        output.print_table(("ID", "KIND", "FINISHED", "SIZE"), rows)


@click.command("create", cls=CliCommand, example="flynn {engine.command} backups create")
@resource_option
@with_app
def create(session: Session, engine: DatabaseEngine, reference: str | None) -> None:
    """Take a full backup now, and wait until it has finished."""
    backup, report = take_backup(session, find_resource(session, reference, engine.provider))
    print(f"Created backup {backup.id}")
    output.print_fields({"Destination": format_destination(report)})


@click.command("verify", cls=CliCommand, example="flynn {engine.command} backups verify")
@resource_option
@with_app
def verify(session: Session, engine: DatabaseEngine, reference: str | None) -> None:
    """Restore the newest backup into a scratch server and check it.

    This also happens every night. The live database is not affected.
    """
    name = find_resource(session, reference, engine.provider).name
    report = poll(
        session,
        GET_BACKUPS(name),
        session.send(REQUEST_VERIFICATION(name)),
        until=lambda report: not report.is_verification_pending,
        subject="the test restore",
        progress=lambda report: report.verification_start_error and f"cannot start: {report.verification_start_error}",
    )
    if report.verification_error or not report.verified_at or not report.backups:
        is_schema = report.verification_error == report.dump_error != ""
        is_schema = is_schema and not DumpFailure.decode(report.dump_error).is_unreadable
        physical_hint = f"fix the schema, or avoid the dump: flynn pg restore -r {name} --at latest --dedicated"
        raise CommandFailed(
            f"the test restore of {name} failed: {report.verification_error or 'there is no usable backup'}",
            physical_hint if is_schema else f"take a new backup: flynn {engine.command} backups create -r {name}",
        )
    print(f"The newest backup of {name} was restored and checked")
    if report.dump_error:
        output.print_notice(describe_dump_error(report))
