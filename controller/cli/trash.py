"""`flynn trash`: list, restore and purge deleted apps."""

from __future__ import annotations

import math

import click

from controller.cli import git, output
from controller.cli.options import json_option, with_cluster, yes_option
from controller.cli.session import DEFAULT_REMOTE, Session
from controller.model.apps import App, DeletedApp, NewAppRestore
from controller.model.endpoints.deletion import LIST_DELETED_APPS, PURGE_APP, RESTORE_APP
from controller.model.errors import AppNotFound
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import Conflict

ID_CHARS = 8
_app_argument = click.argument("reference", metavar="APP", help="Name or ID of a deleted app.")
group = CliGroup("trash", help="List, restore or purge the apps deleted in the last 7 days.", default_command="list")


@group.command("list", example="flynn trash list")
@json_option
@with_cluster
def list_deleted(session: Session, is_json: bool) -> None:
    """List the deleted apps, newest first."""
    deleted_apps = session.send(LIST_DELETED_APPS())
    if is_json:
        output.print_json(deleted_apps)
    else:
        output.print_table(("NAME", "ID", "DELETED", "BY", "PURGED IN"), [*map(_row, deleted_apps)])


def _row(deleted: DeletedApp) -> tuple[str, ...]:
    days, hours = divmod(math.floor(deleted.expires_in_s / 3600), 24)
    age = output.format_age(deleted.deleted_at)
    return deleted.app.name, deleted.app.id[:ID_CHARS], age, deleted.deleted_by, f"{days}d {hours}h"


@group.command("restore", example="flynn trash restore example")
@_app_argument
@click.option("--name", default="", metavar="NAME", help="Restore it under another name.")
@click.option("--skip-conflicts", is_flag=True, help="Omit the routes that other apps now use.")
@click.option("--stopped", "is_stopped", is_flag=True, help="Scale all its process types to 0.")
@with_cluster
def restore(session: Session, reference: str, name: str, skip_conflicts: bool, is_stopped: bool) -> None:
    """Restore a deleted app and start it.

    It gets back its releases, repository, volumes, resources, routes, certificates, schedules and members.
    """
    new = NewAppRestore(name=name, skips_conflicts=skip_conflicts)
    query = {"stopped": "true"} if is_stopped else {}
    restored = session.send(RESTORE_APP(_find(session, reference).id, body=new, query=query))
    print(f"Restored {restored.app.name}. To see whether it has started: flynn -a {restored.app.name} ps")
    for route in restored.skipped_routes:
        output.print_notice(f"The route {route} was not restored, because another app uses it.")
    if git.is_repository() and DEFAULT_REMOTE not in git.remotes():
        print(f"To add its git remote: flynn -a {restored.app.name} remote add")


@group.command("purge", example="flynn trash purge example -y")
@_app_argument
@yes_option
@with_cluster
def purge(session: Session, reference: str, is_confirmed: bool) -> None:
    """Permanently delete a deleted app and its data. This needs an admin."""
    app = _find(session, reference)
    question = f"Permanently delete {app.name} with its volumes, and the resources that no other app uses?"
    if not is_confirmed and not output.confirm(question):
        raise CommandFailed("cancelled; the app was not purged")
    session.send(PURGE_APP(app.id))
    print(f"Purged {app.name}")


def _find(session: Session, reference: str) -> App:
    apps = [deleted.app for deleted in session.send(LIST_DELETED_APPS())]
    matches = [app for app in apps if reference in (app.name, app.id, app.id[:ID_CHARS])]
    if not matches:
        raise AppNotFound(f"there is no deleted app {reference[:60]!r}", hint="run `flynn trash` to list them")
    if len(matches) > 1:
        raise Conflict(f"{len(matches)} deleted apps are named {reference}", hint="use an ID that `flynn trash` lists")
    return matches[0]
