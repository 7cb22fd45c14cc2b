"""`flynn user`: add and remove users, and grant roles."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.auth.login import print_setup_link
from controller.cli.options import CommandCallback, app_option, json_option, with_cluster, yes_option
from controller.cli.session import APP_OPTION, Session
from controller.model.auth import ROLES, AccessRole, GrantInfo, NewUser, RoleChoice, UserInfo
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.tokens import GET_CALLER
from controller.model.endpoints.users import (
    ADD_USER,
    GRANT_APP_ROLE,
    GRANT_CLUSTER_ROLE,
    GRANT_TEAM_ROLE,
    LIST_APP_MEMBERS,
    LIST_CLUSTER_MEMBERS,
    LIST_TEAM_MEMBERS,
    LIST_USERS,
    REMOVE_USER,
    REVOKE_APP_ROLE,
    REVOKE_CLUSTER_ROLE,
    REVOKE_TEAM_ROLE,
)
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import Invalid, ServiceError

secrets_option = click.option("--secrets", "can_read_secrets", is_flag=True, help="Also allow reading secrets.")
_name_argument = click.argument("name", help="The user's name.")

group = CliGroup("user", help="Manage users and their roles.", default_command="list")


def scope_options(callback: CommandCallback) -> CommandCallback:
    """Add the options for `selected_scope`."""
    callback = click.option("--all-apps", "is_cluster", is_flag=True, help="The scope is the whole cluster.")(callback)
    callback = click.option("--team", default="", metavar="TEAM", help="The scope is this team and its apps.")(callback)
    return app_option("-a", "--app", help="The scope is this app and its review apps.")(callback)


def _has_scope(team: str, is_cluster: bool) -> bool:
    return bool(team or is_cluster or click.get_current_context().meta.get(APP_OPTION))


def selected_scope(team: str, is_cluster: bool) -> tuple[str, str]:
    """Return the names of the team and the app. There is no default, so that a forgotten option grants nothing."""
    app = click.get_current_context().meta.get(APP_OPTION, "")
    if bool(app) + bool(team) + is_cluster != 1:
        raise Invalid("a role needs exactly one scope", hint="pass -a APP, --team TEAM or --all-apps")
    return team, app


def _list_members(team: str, app: str) -> JsonCall[list[UserInfo]]:
    return LIST_APP_MEMBERS(app) if app else LIST_TEAM_MEMBERS(team) if team else LIST_CLUSTER_MEMBERS()


def _roles_text(grants: tuple[GrantInfo, ...]) -> str:
    return ", ".join(map(str, grants)) or "none"


@group.command("list", example="flynn user list --team shop")
@scope_options
@json_option
@with_cluster
def list_users(session: Session, team: str, is_cluster: bool, is_json: bool) -> None:
    """List all users, or those who have a role on a scope."""
    call = _list_members(*selected_scope(team, is_cluster)) if _has_scope(team, is_cluster) else LIST_USERS()
    users = session.send(call)
    if is_json:
        output.print_json(users)
        return
    rows = [(user.name, _roles_text(user.grants), output.format_age(user.created_at)) for user in users]
    output.print_table(("USER", "ROLES", "ADDED"), rows)


@group.command("me", example="flynn user me")
@json_option
@with_cluster
def me(session: Session, is_json: bool) -> None:
    """Show your name and roles."""
    caller = session.send(GET_CALLER())
    if is_json:
        output.print_json(caller)
        return
    expiry = output.format_utc(caller.token.expires_at) if caller.token else "never"
    output.print_fields({"Name": caller.principal.name, "Roles": _roles_text(caller.grants), "Expires": expiry})


@group.command("add", example="flynn user add alice --role deployer --team shop")
@_name_argument
@click.option("--role", type=click.Choice(ROLES), help="The user's first role. Default: none.")
@scope_options
@secrets_option
@with_cluster
def add(
    session: Session, name: str, *, role: AccessRole | None, team: str, is_cluster: bool, can_read_secrets: bool
) -> None:
    """Add a user, and print the link with which the user sets up sign-in."""
    grant = None
    if role:
        team, app = selected_scope(team, is_cluster)
        grant = GrantInfo(role=role, can_read_secrets=can_read_secrets, team=team, app=app)
    elif can_read_secrets or _has_scope(team, is_cluster):
        raise Invalid("no role was given", hint=f"pass --role with one of {', '.join(ROLES)}")
    session.send(ADD_USER(body=NewUser(name=name, grant=grant)))
    print(f"Added {name} " + (f"as {grant}" if grant else "without a role"), flush=True)
    try:
        print_setup_link(session, name)
    except ServiceError as error:
        hint = "; then ".join(filter(None, (error.hint, f"run `flynn user link {name}`")))
        raise CommandFailed(f"{name} has no sign-in link yet: {error.message}", hint) from error


@group.command("link", example="flynn user link alice")
@_name_argument
@with_cluster
def link(session: Session, name: str) -> None:
    """Print a new one-time link with which a user replaces a lost password or second factor."""
    print_setup_link(session, name)


@group.command("remove", example="flynn user remove alice")
@_name_argument
@yes_option
@with_cluster
def remove(session: Session, name: str, is_confirmed: bool) -> None:
    """Remove a user with all roles, sessions, tokens and SSH keys."""
    if not is_confirmed and not output.confirm(f"Remove {name}, and revoke this user's tokens and SSH keys?"):
        raise CommandFailed(f"cancelled; {name} was not removed", "pass -y to skip the question")
    session.send(REMOVE_USER(name))
    print(f"Removed {name}")


@group.command("grant", example="flynn user grant alice admin --team shop --secrets")
@_name_argument
@click.argument("role", metavar="ROLE", type=click.Choice(ROLES), help="viewer, deployer or admin.")
@scope_options
@secrets_option
@with_cluster
def grant(
    session: Session, name: str, *, role: AccessRole, team: str, is_cluster: bool, can_read_secrets: bool
) -> None:
    """Give a user a role, which replaces the user's earlier role on the same scope."""
    team, app = selected_scope(team, is_cluster)
    choice = RoleChoice(role=role, can_read_secrets=can_read_secrets)
    if app:
        session.send(GRANT_APP_ROLE(app, name, body=choice))
    elif team:
        session.send(GRANT_TEAM_ROLE(team, name, body=choice))
    else:
        session.send(GRANT_CLUSTER_ROLE(name, body=choice))
    print(f"{name} is now {GrantInfo(role=role, can_read_secrets=can_read_secrets, team=team, app=app)}")


@group.command("revoke", example="flynn user revoke alice --team shop")
@_name_argument
@scope_options
@with_cluster
def revoke(session: Session, name: str, team: str, is_cluster: bool) -> None:
    """Remove a user's role on one scope."""
    team, app = selected_scope(team, is_cluster)
    if app:
        session.send(REVOKE_APP_ROLE(app, name))
    elif team:
        session.send(REVOKE_TEAM_ROLE(team, name))
    else:
        session.send(REVOKE_CLUSTER_ROLE(name))
    print(f"Revoked the role of {name} on {app or team or 'the cluster'}; roles on other scopes remain")
