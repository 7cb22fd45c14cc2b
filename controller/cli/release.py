"""`flynn release`: inspect an app's releases and roll back to an earlier one."""

from __future__ import annotations

import re
import sys

import click
from msgspec import UNSET
from msgspec.structs import replace

from controller.cli import output
from controller.cli.app import current_release, get_release
from controller.cli.change import new_request_id, patch_config, run_change
from controller.cli.options import discard_option, dry_run_option, json_option, with_app, yes_option
from controller.cli.session import WITHOUT_SECRETS, Session
from controller.model import release_history
from controller.model.config_patch import ConfigPatch, Rollback
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.releases import KEEP_MIGRATED_DATA, LIST_RELEASES, PLAN_DATA_ROLLBACK, ROLL_BACK_DATA
from controller.model.history import DRY_RUN_NOTICE
from controller.model.redaction import has_hidden_values
from controller.model.releases import IMAGE_DIGEST_META_KEY, IMAGE_REFERENCE_META_KEY, Release
from controller.model.restore_points import AppRewind, NewDataRollback
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import Conflict, Invalid, NotFound

_RELEASE_REFERENCE_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,62}")
_LIST_HINT = "`flynn release` lists the releases"

group = CliGroup("release", help="Inspect releases and roll back.", default_command="list")


def _find_release(session: Session, reference: str) -> Release:
    if not _RELEASE_REFERENCE_PATTERN.fullmatch(reference):
        raise Invalid(f"{reference!r} is not a release ID or version", hint=_LIST_HINT)
    return get_release(session, reference)


@group.command("list", example="flynn release")
@json_option
@with_app
def list_releases(session: Session, is_json: bool) -> None:
    """List an app's releases, newest first."""
    releases = session.send(LIST_RELEASES(session.app, query={} if is_json else WITHOUT_SECRETS))
    releases.sort(key=lambda release: -release.number)
    if is_json:
        output.print_json(releases)
        return
    print_releases(session, releases)


def print_releases(session: Session, releases: list[Release]) -> None:
    current_id = session.send(GET_APP(session.app)).release_id
    rows = [
        (
            f"v{release.number}",
            release.id,
            output.format_age(release.created_at),
            release.meta.get("git.commit", "")[:8],
            release.reason,
            "current" if release.id == current_id else _outcome(release),
        )
        for release in releases
    ]
    output.print_table(("VERSION", "ID", "CREATED", "COMMIT", "REASON", "OUTCOME"), rows)


def _outcome(release: Release) -> str:
    return f"failed: {release.error}" if release.error else release.outcome or "not deployed"


@group.command("show", example="flynn release show v3")
@click.argument("reference", metavar="[RELEASE]", required=False, help="ID or version. Default: the current release.")
@json_option
@with_app
def show(session: Session, reference: str | None, is_json: bool) -> None:
    """Show a release."""
    release = _find_release(session, reference) if reference else current_release(session)
    if release is None:
        raise NotFound("the app has no release yet", hint="deploy with `git push flynn main`")
    if is_json:
        output.print_json(release)
        return
    print(f"Version:  v{release.number}\nID:       {release.id}\nCreated:  {output.format_utc(release.created_at)}")
    if release.reason:
        print(f"Reason:   {release.reason}")
    if image := release.meta.get(IMAGE_REFERENCE_META_KEY):
        print(f"Image:    {image}\nDigest:   {release.meta.get(IMAGE_DIGEST_META_KEY, '')}")
    if commit := release.meta.get("git.commit"):
        print(f"Commit:   {commit}")
    if pusher := release.meta.get("git.pusher"):
        print(f"Pushed:   by {pusher}")
    for artifact in release.artifact_ids:
        print(f"Artifact: {artifact}")
    for name in sorted(release.processes):
        print(f"Process:  {name}: {release.command_line(name) or '(default command)'}")
    if release.env:  # Only --json prints the values.
        print(f"Env:      {' '.join(sorted(release.env))}")


@group.command("rollback", example="flynn release rollback v2")
@click.argument(
    "reference", metavar="[RELEASE]", required=False, help="ID or version. Default: the previous successful release."
)
@click.option("--with-data", is_flag=True, help="Also return PostgreSQL data to its state before a release command.")
@click.option("--before", metavar="RELEASE", help="With --with-data, whose release command to undo. Default: the last.")
@click.option("--undo", "is_undo", is_flag=True, help="Return to what the last rollback with data has replaced.")
@dry_run_option
@yes_option
@discard_option
@with_app
def rollback(
    session: Session,
    *,
    reference: str | None,
    with_data: bool,
    before: str | None,
    is_undo: bool,
    is_dry_run: bool,
    is_confirmed: bool,
) -> None:
    """Deploy an earlier release.

    This creates a new release with the earlier one's code and variables. The app keeps its volumes and limits. New
    jobs start before the old ones stop. When run from a terminal, the command asks for confirmation.

    With --with-data, it returns to the code and the PostgreSQL data from before the last release command, even if
    that deploy failed. It shows which writes would be lost, and always needs confirmation. The data is restored beside
    the current data. All jobs are then replaced at once, so the app is briefly unavailable. The replaced data is kept
    for seven days, in which --undo switches back to it.

    This covers all apps that were deployed together, such as a compose project. Other apps that use the same databases
    keep their code, and restart on the restored data. It needs the admin role on each of these apps.
    """
    if is_undo and (reference or before):
        raise Invalid("--undo cannot be combined with a release", hint="it undoes the last rollback with data")
    if with_data or is_undo:
        new = NewDataRollback(release_id=reference or "", before=before or "", is_undo=is_undo or UNSET)
        _roll_back_with_data(session, new, is_dry_run=is_dry_run, is_confirmed=is_confirmed)
    elif before or is_dry_run:
        hint = "to roll back only the code, name the release to return to"
        raise Invalid("--before and --dry-run need --with-data", hint=hint)
    else:
        roll_back(session, reference, is_confirmed=is_confirmed)


@group.command("keep-data", example="flynn release keep-data")
@with_app
def keep_data(session: Session) -> None:
    """Accept the data that the migration of a failed deploy has changed.

    This only ends the problem that reports it. A rollback with data remains possible.
    """
    session.send(KEEP_MIGRATED_DATA(session.app))
    print("The app keeps its migrated data, and no problem reports it")


def _roll_back_with_data(session: Session, new: NewDataRollback, *, is_dry_run: bool, is_confirmed: bool) -> None:
    plan = session.send(PLAN_DATA_ROLLBACK(session.app, body=new))
    if plan.other_apps:
        subject = f"{len(plan.app_ids)} apps"
        event = "last rollback" if plan.is_undo else "migration"
        print(f"Rolling back {subject}, with the data from before the {event}")
        for rewind in plan.apps or ():
            _print_app_rewind(session.for_app(rewind.app_id), rewind)
    else:
        subject = f"to v{plan.number}"
        event = "rollback" if plan.is_undo else "release command of"
        print(f"Rolling back {subject}, with the data from before the {event} v{plan.before_number}")
        own = session.for_app(plan.app_ids[0]) if plan.apps else session  # A project's source app has no releases.
        _print_differences(get_release(own, plan.base_id), get_release(own, plan.release_id))
    print("These writes will be lost:")
    for item in plan.databases:
        since = f"{output.format_utc(item.since_at)} ({output.format_age(item.since_at)})"
        print(f"  {item.resource}: from {since} to now, and until the switch")
    print("This cannot be rewound, and stays as it is:")
    for text in (*plan.not_rewound, "anything outside the cluster, such as sent mail, payments and other databases"):
        print(f"  {text}")
    for number in plan.earlier_numbers:
        print(f"The release command of v{number} ran earlier. To undo it too, add --before v{number}")
    if plan.other_apps:
        print("All these apps will be stopped for the switch, and unavailable until they have started.", flush=True)
    else:
        print("The app will be unavailable while its jobs are replaced.", flush=True)
    if is_dry_run:
        print(DRY_RUN_NOTICE)
        return
    if not is_confirmed and not output.confirm(f"Roll back {subject} and lose these writes?"):
        raise CommandFailed("cancelled; the app was not rolled back")
    confirmed = replace(
        new,
        request_id=new_request_id(),
        release_id=plan.release_id,
        before=plan.before_id,
        base_id=plan.base_id,
        app_ids=tuple(item.app_id for item in plan.other_apps) or UNSET,
    )
    run_change(session, ROLL_BACK_DATA(session.app, body=confirmed))


def _print_app_rewind(session: Session, rewind: AppRewind) -> None:
    if not rewind.release_id:
        print(f"{rewind.name} runs no code, and is switched to the restored data")
    elif rewind.keeps_code or rewind.release_id == rewind.base_id:
        warning = ". Its own later migration is undone too, so its code may fail" if rewind.loses_migration else ""
        print(f"{rewind.name} keeps v{rewind.number}, and restarts on the restored data{warning}")
    else:
        print(f"{rewind.name} returns from v{rewind.base_number} to v{rewind.number}")
        _print_differences(get_release(session, rewind.base_id), get_release(session, rewind.release_id))


def _print_differences(current: Release, target: Release) -> None:
    changes = release_history.changed_variables(current, target)
    changes += ["hidden values may differ"] if has_hidden_values(target) else []
    print(f"Variables: {', '.join(changes) or 'no change'}", flush=True)
    for name in sorted(target.processes.keys() - current.processes.keys() - {"release"}):
        print(f"Process type {name} is restored at scale 0. To start it, run: flynn scale {name}=1", flush=True)


def roll_back(session: Session, reference: str | None, *, is_confirmed: bool) -> None:
    """Deploy the release with this ID or version, by default the previous successful one, and print the progress."""
    current = current_release(session)
    target = _find_release(session, reference) if reference else _previous_release(session, current)
    if current is not None and target.id == current.id:
        raise Conflict(f"v{target.number} is already the current release", hint=_LIST_HINT)
    if current is not None and target.number < current.number:
        print(f"Rolling back to v{target.number}; volumes and limits stay as they are")
        _print_differences(current, target)
    if not is_confirmed and sys.stdin.isatty():
        origin = f" from v{current.number}" if current else ""
        if not output.confirm(f"Roll back{origin} to v{target.number}?"):
            raise CommandFailed("cancelled; the app was not rolled back")
    patch_config(session, ConfigPatch(rollback=Rollback(release_id=target.id)))


def _previous_release(session: Session, current: Release | None) -> Release:
    releases = session.send(LIST_RELEASES(session.app))
    previous = release_history.rollback_target(releases, current) if current else None
    if previous is None:
        raise NotFound("no earlier release was deployed successfully", hint=_LIST_HINT)
    return previous
