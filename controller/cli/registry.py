"""`flynn registry`: manage the cluster's logins to image registries, and their mirrors."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import click
from msgspec.structs import replace

from controller.cli import output
from controller.cli.options import json_option, with_cluster
from controller.cli.session import Session
from controller.model.builds import DEFAULT_REGISTRY, REGISTRY_LOGIN_TIMEOUT_S, ImageRegistry, RegistryChange
from controller.model.endpoints.artifacts import CHANGE_REGISTRY, GET_REGISTRY, LIST_REGISTRIES
from controller.model.endpoints.users import LIST_TEAMS
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid, NotFound

_LIST_HINT = "`flynn registry` lists the settings"

group = CliGroup("registry", help="Manage logins to image registries, and mirrors.", default_command="list")

_insecure_option = click.option(
    "--insecure/--secure",
    "is_insecure",
    default=None,
    help="Allow plain HTTP and any certificate. This exposes the password and the images to the network.",
)
_ca_option = click.option(
    "--ca-file", type=click.Path(readable=False, path_type=Path), help="Certificate of the registry's private CA (PEM)."
)


def _tls_change(is_insecure: bool | None, ca_file: Path | None) -> RegistryChange:
    try:
        ca_pem = ca_file.read_text("ascii", "ignore") if ca_file else None
    except OSError as error:
        raise NotFound(f"cannot read {ca_file}: {error.strerror}") from error
    return RegistryChange(is_insecure=is_insecure, ca_pem=ca_pem)


def _parse_host(host: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.:-]*", host):
        raise Invalid("invalid registry name", hint="use HOST or HOST:PORT, without https:// and without a path")
    return host


def _change(session: Session, host: str, change: RegistryChange) -> ImageRegistry:
    with output.Spinner("the registry"):
        return session.client.send(
            CHANGE_REGISTRY(_parse_host(host), body=change), timeout_s=2 * REGISTRY_LOGIN_TIMEOUT_S
        )


def _connection(registry: ImageRegistry) -> str:
    return "insecure" if registry.is_insecure else "TLS, private CA" if registry.ca_pem else "TLS"


def _user(registry: ImageRegistry, team_names: dict[str, str]) -> str:
    if not registry.team_id:
        return registry.username or "-"
    return f"{registry.username} (team {team_names.get(registry.team_id, registry.team_id)})"


@group.command("list", example="flynn registry")
@json_option
@with_cluster
def list_registries(session: Session, is_json: bool) -> None:
    """List the registries that have settings. Passwords are never shown."""
    registries = session.send(LIST_REGISTRIES())
    if is_json:
        output.print_json(registries)
    else:
        teams = session.send(LIST_TEAMS()) if any(item.team_id for item in registries) else []
        team_names = {team.id: team.name for team in teams}
        rows = [(item.host, _user(item, team_names), item.mirror or "-", _connection(item)) for item in registries]
        output.print_table(("REGISTRY", "USER", "MIRROR", "CONNECTION"), rows)


@group.command("login", example="flynn registry login registry.example.com -u alice")
@click.argument("host", default=DEFAULT_REGISTRY, help="The registry, as HOST or HOST:PORT. Default: Docker Hub.")
@click.option("-u", "--username", required=True, metavar="USER", help="User name at the registry.")
@click.option("--password-stdin", is_flag=True, help="Read the password or token from stdin instead of prompting.")
@click.option("--team", metavar="TEAM", help="Let only the apps of this team use the login. Default: all apps.")
@_insecure_option
@_ca_option
@with_cluster
def login(
    session: Session,
    host: str,
    username: str,
    password_stdin: bool,
    team: str | None,
    is_insecure: bool | None,
    ca_file: Path | None,
) -> None:
    """Verify a login from the cluster, and store it.

    Apps use it for `flynn deploy --image` and for the images that a Dockerfile names. Build steps cannot read it.
    """
    if not password_stdin and not sys.stdin.isatty():
        raise Invalid("cannot prompt for the password without a terminal", hint="pass --password-stdin")
    password = sys.stdin.read().rstrip("\r\n") if password_stdin else click.prompt("Password", hide_input=True)
    if not username or not password:
        raise Invalid("the user name or the password is empty")
    change = replace(_tls_change(is_insecure, ca_file), username=username, password=password)
    registry = _change(session, host, change if team is None else replace(change, team_id=team))
    print(f"Logged in to {registry.host} as {username}, for " + (f"the team {team}" if team else "all apps"))


@group.command("logout", example="flynn registry logout registry.example.com")
@click.argument("host", default=DEFAULT_REGISTRY, help="The registry. Default: Docker Hub.")
@with_cluster
def logout(session: Session, host: str) -> None:
    """Delete a stored login. Deployed apps keep running, because the cluster has a copy of their images."""
    if not session.send(GET_REGISTRY(_parse_host(host))).username:
        raise NotFound(f"the cluster is not logged in to {host}", hint=_LIST_HINT)
    _change(session, host, RegistryChange(username="", password=""))
    print(f"Logged out of {host}")


@group.command("add", example="flynn registry add registry.example.com --ca-file ca.pem")
@click.argument("host", help="The registry, as HOST or HOST:PORT.")
@_insecure_option
@_ca_option
@with_cluster
def add(session: Session, host: str, is_insecure: bool | None, ca_file: Path | None) -> None:
    """Allow a registry that has a private CA or no TLS."""
    if is_insecure is None and ca_file is None:
        raise Invalid("no setting was given", hint="pass --ca-file or --insecure; other registries need not be added")
    registry = _change(session, host, _tls_change(is_insecure, ca_file))
    print(f"Connection to {registry.host}: {_connection(registry)}")


@group.command("remove", example="flynn registry remove registry.example.com")
@click.argument("host", help="The registry.")
@with_cluster
def remove(session: Session, host: str) -> None:
    """Delete all settings of a registry: its login, its mirror and its TLS exceptions."""
    registry = session.send(GET_REGISTRY(_parse_host(host)))
    if registry == ImageRegistry(host=registry.host):
        raise NotFound(f"the cluster has no settings for {host}", hint=_LIST_HINT)
    _change(session, host, RegistryChange(username="", password="", mirror="", is_insecure=False, ca_pem=""))
    print(f"Removed the settings of {host}")


@group.command("mirror", example="flynn registry mirror mirror.example.com")
@click.argument("mirror", help="The mirror, as HOST[:PORT][/PREFIX], or `off`.")
@click.option("--for", "host", default=DEFAULT_REGISTRY, metavar="HOST", help="The registry. Default: Docker Hub.")
@_insecure_option
@_ca_option
@with_cluster
def set_mirror(session: Session, mirror: str, host: str, is_insecure: bool | None, ca_file: Path | None) -> None:
    """Download a registry's images from a mirror.

    The registry itself is used for images that the mirror cannot provide. --insecure and --ca-file apply to the mirror.
    """
    if mirror in ("off", ""):
        _change(session, host, RegistryChange(mirror=""))
        print(f"{host} has no mirror")
        return
    tls_change = _tls_change(is_insecure, ca_file)
    previous = session.send(GET_REGISTRY(_parse_host(host)))
    _change(session, host, RegistryChange(mirror=mirror))
    try:
        _change(session, mirror.partition("/")[0], tls_change)
    except Invalid:
        _change(session, host, RegistryChange(mirror=previous.mirror))
        raise
    print(f"Images of {host} are downloaded from {mirror}")
