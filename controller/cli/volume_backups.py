"""`flynn volume backups` and `flynn volume restore`."""

from __future__ import annotations

import time

import click
from msgspec import UNSET

from controller.cli import output
from controller.cli.options import json_option, parse_duration_s, with_app, yes_option
from controller.cli.session import RECONNECT_TIMEOUT_S, Session
from controller.model.endpoints.volumes import (
    DISABLE_VOLUME_BACKUPS,
    ENABLE_VOLUME_BACKUPS,
    LIST_VOLUME_BACKUPS,
    REQUEST_VOLUME_BACKUP,
    REQUEST_VOLUME_RESTORE,
    REQUEST_VOLUME_VERIFICATION,
)
from controller.model.progress import BACKUP_KEYS_ADVICE
from controller.model.volume_backups import NewVolumeBackupPolicy, NewVolumeRestore, VolumeBackupReport, VolumeRunKind
from discovery import clock
from discovery.kit.cli import CliCommand, CliGroup, CommandFailed
from discovery.wire.errors import Invalid, NotFound, Unavailable
from hostd.types.limits import MIB

_OPERATION_NAMES = {"backup": "backup", "verify": "test restore", "restore": "restore", "failover": "failover"}
_ENABLE_HINT = "check the name with `flynn volume`, and enable them with `flynn volume backups enable NAME`"


class VolumeBackupsGroup(CliGroup):
    """A group that treats an unknown subcommand as the name of the volume to list."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse `args`, inserting `list` before a volume name."""
        is_name = args and not args[0].startswith("-") and args[0] not in self.commands
        return super().parse_args(ctx, ["list", *args] if is_name else args)


group = VolumeBackupsGroup("backups", help="Manage the scheduled backups of volumes.", default_command="list")


def fetch_reports(session: Session) -> list[VolumeBackupReport]:
    """Return the backup reports of the app's volumes."""
    return session.send(LIST_VOLUME_BACKUPS(session.app))


def _find_report(reports: list[VolumeBackupReport], name: str) -> VolumeBackupReport:
    if report := next((report for report in reports if report.name == name), None):
        return report
    raise NotFound(f"backups are not enabled for volume {name[:80]!r}", hint=_ENABLE_HINT)


def print_notes(report: VolumeBackupReport) -> None:
    """Print a volume's pending and failed operations, its last restore and its replaced copies."""
    for kind in report.pending:
        progress = f"waiting: {report.waiting_reason}" if report.waiting_reason else "in progress"
        print(f"A {_OPERATION_NAMES[kind]} of volume {report.name} is {progress}")
    for kind, error in report.errors.items():
        print(f"The last {_OPERATION_NAMES[kind]} of volume {report.name} failed: {error}")
    for note in report.notes:
        print(note)


def _print_destination_advice(report: VolumeBackupReport) -> None:
    if report.is_in_bucket and not report.is_in_kit:
        print(BACKUP_KEYS_ADVICE)
    if report.shares_disk:
        print(
            f"Volume {report.name} shares its disk with its backups, so they would be lost together. "
            "Add a node, or set an S3 bucket with `hostd blobstore s3`."
        )


def _summary_row(report: VolumeBackupReport) -> tuple[str, ...]:
    return (
        report.name,
        output.format_duration(report.interval_s) if report.interval_s else "disabled",
        f"after {output.format_duration(report.failover_grace_s)}" if report.has_failover else "no",
        report.destination or "none yet",
        output.format_age(report.backups[-1].finished_at) if report.backups else "none",
        output.format_age(report.verified_at) or "never",
    )


@group.command("list", example="flynn volume backups list data")
@click.argument("name", required=False, help="Also list each backup of this volume.")
@json_option
@with_app
def list_backups(session: Session, name: str | None, is_json: bool) -> None:
    """Show each volume's backup destination, newest backup and last test restore."""
    reports = fetch_reports(session)
    reports = [_find_report(reports, name)] if name else reports
    if is_json:
        output.print_json(reports)
        return
    if not reports:
        print(f"No volume of {session.app} has backups; {_ENABLE_HINT}")
        return
    header = ("VOLUME", "EVERY", "FAILOVER", "DESTINATION", "LAST BACKUP", "LAST VERIFIED")
    output.print_table(header, [_summary_row(report) for report in reports])
    if name and reports[0].backups:
        print()
        rows = [
            (
                b.id,
                output.format_utc(b.finished_at),
                output.format_age(b.finished_at),
                f"{b.size_bytes / MIB:.1f} MiB",
                "yes" if b.kind == "instant" else "no",
                f"{b.pause_s or 0:.2f} s",
            )
            for b in reversed(reports[0].backups)
        ]
        output.print_table(("ID", "TIME", "AGE", "SIZE", "INSTANT", "PAUSE"), rows)
    for report in reports:
        if report.waiting_reason and not report.pending:
            print(f"The backups of volume {report.name} are waiting: {report.waiting_reason}")
        if report.backups:
            print(report.consistency)
        _print_destination_advice(report)
        print_notes(report)


@group.command("enable", example="flynn volume backups enable data --every 15m --failover")
@click.argument("name")
@click.option("--every", metavar="DURATION", help="Time between backups, from 1m to 7d. Default: 1h.")
@click.option(
    "--failover/--no-failover",
    "has_failover",
    default=None,
    help="If the volume's node is lost, restore the last backup on another node. Default: no.",
)
@click.option("--failover-after", metavar="DURATION", help="How long the node must have been down. Default: 5m.")
@click.option("--max-pause", metavar="DURATION", help="How long a snapshot may pause writes, up to 10m. Default: 10s.")
@with_app
def enable(
    session: Session,
    name: str,
    every: str | None,
    has_failover: bool | None,
    failover_after: str | None,
    max_pause: str | None,
) -> None:
    """Back up a volume on a schedule, or change the settings.

    The first backup starts in the background. Each is one instant, unless its snapshot needs a longer pause or more
    disk space. The files are then read while the app runs. Backups are kept for seven days.
    A failover loses everything that was written since the last backup.
    """
    pause_max_s = parse_duration_s(max_pause)
    new = NewVolumeBackupPolicy(
        interval_s=parse_duration_s(every),
        has_failover=has_failover,
        failover_grace_s=parse_duration_s(failover_after),
        pause_max_s=UNSET if pause_max_s is None else pause_max_s,
    )
    session.send(ENABLE_VOLUME_BACKUPS(session.app, name, body=new))
    report = _find_report(fetch_reports(session), name)
    grace = output.format_duration(report.failover_grace_s)
    failover = f"fails over once its node has been down for {grace}" if report.has_failover else "does not fail over"
    print(f"Volume {name} is backed up every {output.format_duration(report.interval_s)}, and {failover}")
    print(f"`flynn volume backups {name}` shows its backups and their destination")


@group.command("disable", example="flynn volume backups disable data -y")
@click.argument("name")
@yes_option
@with_app
def disable(session: Session, name: str, is_confirmed: bool) -> None:
    """Stop backing up a volume, and discard its backups."""
    if not is_confirmed and not output.confirm(f"Discard all backups of volume {name} of {session.app}?"):
        raise CommandFailed("cancelled; backups stay enabled")
    session.send(DISABLE_VOLUME_BACKUPS(session.app, name))
    print(f"Volume {name} is no longer backed up")


@group.command("create", example="flynn volume backups create data")
@click.argument("name")
@with_app
def create(session: Session, name: str) -> None:
    """Back up a volume now, and wait for the result."""
    session.send(REQUEST_VOLUME_BACKUP(session.app, name))
    report = _wait_for(session, name, "backup")
    print(f"Backup {report.backups[-1].id} of volume {name} is stored on {report.destination}")
    print(report.consistency)
    _print_destination_advice(report)


@group.command("verify", example="flynn volume backups verify data")
@click.argument("name")
@with_app
def verify(session: Session, name: str) -> None:
    """Restore the newest backup into a temporary volume, and check all stored data.

    This also happens once a day.
    """
    session.send(REQUEST_VOLUME_VERIFICATION(session.app, name))
    _wait_for(session, name, "verify")
    print(f"The newest backup of volume {name} was restored and checked")


@click.command("restore", cls=CliCommand, example="flynn volume restore data --backup 4f2a91c0")
@click.argument("name")
@click.option(
    "--backup", "backup_id", metavar="ID", help="An ID from `flynn volume backups NAME`. Default: the newest."
)
@yes_option
@with_app
def restore(session: Session, name: str, backup_id: str | None, is_confirmed: bool) -> None:
    """Replace a volume with one of its backups.

    The backup is restored into a new volume while the app keeps running. Its processes then restart on that volume. The
    replaced copy is kept. If the volume's node is down, another node is used.

    The restore continues if this command is interrupted. If it fails, nothing changes.
    """
    if backup_id == "":  # An unset variable in a script must not select the newest backup.
        raise Invalid("the value of --backup is empty", hint="pass an ID, or omit the option")
    output.print_notice("The processes that use the volume will be unavailable while they restart on the restored one.")
    if not is_confirmed and not output.confirm(f"Replace volume {name} of {session.app} with a backup?"):
        raise CommandFailed("cancelled; the volume was not restored")
    session.send(REQUEST_VOLUME_RESTORE(session.app, name, body=NewVolumeRestore(backup_id=backup_id or "")))
    for note in _wait_for(session, name, "restore").notes:
        print(note)


def _wait_for(session: Session, name: str, kind: VolumeRunKind) -> VolumeBackupReport:
    """Return a volume's report once an operation has succeeded.

    Raises `CommandFailed` if it failed, and `Unavailable` after `RECONNECT_TIMEOUT_S` without a response.
    """
    last_response_s, last_line, operation = clock.monotonic_s(), "", _OPERATION_NAMES[kind]
    with output.Spinner(f"the {operation}") as spinner:
        while True:
            try:
                reports = session.client.send(LIST_VOLUME_BACKUPS(session.app))
            except Unavailable:
                if clock.monotonic_s() - last_response_s > RECONNECT_TIMEOUT_S:
                    raise
            else:
                last_response_s, report = clock.monotonic_s(), _find_report(reports, name)
                if kind not in report.pending:
                    break
                line = f"Waiting: {report.waiting_reason}" if report.waiting_reason else report.progress
                if line and line != last_line:
                    last_line = line
                    spinner.print_line(line)
            time.sleep(0.5)
    if error := report.errors.get(kind) if report.interval_s else "its backups were disabled":
        hint = "the volume is unchanged" if kind == "restore" else f"`flynn volume backups {name}` lists its backups"
        raise CommandFailed(f"the {operation} of volume {name} failed: {error}", hint)
    return report
