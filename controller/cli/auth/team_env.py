"""`flynn team env`: manage the variables that a team's apps share."""

from __future__ import annotations

import os

import click

from controller.cli.change import new_request_id, run_change
from controller.cli.env import parse_assignments, parse_variable_name, print_variables
from controller.cli.options import json_option, with_cluster
from controller.cli.session import Session
from controller.model.endpoints.shared_variables import EDIT_CLUSTER_ENV, EDIT_TEAM_ENV, GET_CLUSTER_ENV, GET_TEAM_ENV
from controller.model.shared_variables import SharedEnvEdit
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid

_team_option = click.option("--team", metavar="NAME", default="", help="The team. Default: FLYNN_TEAM.")
_no_team_option = click.option("--none", "has_no_team", is_flag=True, help="Select the apps without a team.")

group = CliGroup("env", help="Manage the variables that apps use as ${{shared.NAME}}.", default_command="list")


def _selected_team(team: str, has_no_team: bool) -> str:
    team = team or ("" if has_no_team else os.environ.get("FLYNN_TEAM", ""))
    if bool(team) == has_no_team:
        raise Invalid(
            "shared variables need exactly one owner", hint="pass --team NAME, or --none for apps without one"
        )
    return team


def _edit(session: Session, team: str, values: dict[str, str], unset: tuple[str, ...] = ()) -> None:
    edit = SharedEnvEdit(request_id=new_request_id(), values=values, unset=unset)
    run_change(session, EDIT_TEAM_ENV(team, body=edit) if team else EDIT_CLUSTER_ENV(body=edit))


@group.command("list", example="flynn team env list --team shop")
@_team_option
@_no_team_option
@json_option
@with_cluster
def list_variables(session: Session, team: str, has_no_team: bool, is_json: bool) -> None:
    """Print the shared variables."""
    team = _selected_team(team, has_no_team)
    print_variables(session.send(GET_TEAM_ENV(team) if team else GET_CLUSTER_ENV()), is_json=is_json)


@group.command("set", example="flynn team env set --team shop MAIL_HOST=mail.example.org")
@click.argument("assignments", metavar="KEY=VALUE...", nargs=-1, required=True)
@_team_option
@_no_team_option
@with_cluster
def set_variables(session: Session, assignments: tuple[str, ...], team: str, has_no_team: bool) -> None:
    """Set shared variables, and deploy the apps that use them.

    An app needs a grant for each one; see `flynn grant`. Review apps and forks keep the values that they have.
    """
    _edit(session, _selected_team(team, has_no_team), parse_assignments(assignments))


@group.command("unset", example="flynn team env unset --team shop MAIL_HOST")
@click.argument("keys", metavar="KEY...", nargs=-1, required=True)
@_team_option
@_no_team_option
@with_cluster
def unset(session: Session, keys: tuple[str, ...], team: str, has_no_team: bool) -> None:
    """Remove shared variables that no app uses, and withdraw their grants."""
    _edit(session, _selected_team(team, has_no_team), {}, tuple(map(parse_variable_name, keys)))


@group.command("refresh", example="flynn team env refresh --team shop")
@_team_option
@_no_team_option
@with_cluster
def refresh(session: Session, team: str, has_no_team: bool) -> None:
    """Deploy the apps whose shared values are outdated.

    Use it after the URL of a referenced app has changed, after moving an app to the team, or after a failed rollout.
    """
    _edit(session, _selected_team(team, has_no_team), {})
