"""`flynn grant`: the shared variables and ports that an app may use."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.grants import EDIT_GRANTS, LIST_GRANTS
from controller.model.grants import AppGrant, GrantEdit
from discovery.kit.cli import CliGroup

_names_argument = click.argument(
    "names",
    metavar="NAME...",
    nargs=-1,
    required=True,
    help="A shared variable (MAIL_KEY), a public port (web:8080/tcp) or a fixed port (25565/tcp).",
)

group = CliGroup("grant", help="Manage the shared variables and ports that an app may use.", default_command="list")


def _state(grant: AppGrant) -> str:
    if not grant.is_granted:
        return "missing, so no job runs"
    return "in use" if grant.is_needed else "unused"


@group.command("list", example="flynn grant")
@json_option
@with_app
def list_grants(session: Session, is_json: bool) -> None:
    """List the app's grants, and those that its current release lacks."""
    grants = session.send(LIST_GRANTS(session.app))
    if is_json:
        output.print_json(grants)
    else:
        output.print_table(("NAME", "KIND", "STATE"), [(grant.name, grant.kind, _state(grant)) for grant in grants])


@group.command("add", example="flynn grant add MAIL_KEY")
@_names_argument
@with_app
def add(session: Session, names: tuple[str, ...]) -> None:
    """Let the app use a shared variable or a port.

    Every deployer of the app can then use it, and read the variable's current and later values.
    """
    session.send(EDIT_GRANTS(session.app, body=GrantEdit(add=names)))
    print(f"Granted {', '.join(names)} to {session.app}")


@group.command("remove", example="flynn grant remove MAIL_KEY")
@_names_argument
@click.option("--force", "stops_jobs", is_flag=True, help="Also if the current release needs it. Its jobs then stop.")
@with_app
def remove(session: Session, names: tuple[str, ...], stops_jobs: bool) -> None:
    """Withdraw a grant from the app and its forks.

    A job that has it is stopped, and killed after ten seconds. No release that needs it can run again, even by a
    rollback. If a deployer may have read a shared variable, also replace its value.
    """
    session.send(EDIT_GRANTS(session.app, body=GrantEdit(remove=names, stops_jobs=stops_jobs)))
    print(f"Withdrew {', '.join(names)} from {session.app}")
