"""`flynn pg extensions` and `flynn pg reader`."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.resources import operations
from controller.cli.resources.backups import resource_option
from controller.cli.resources.selection import find_resource
from controller.cli.session import Session
from controller.model.endpoints.resources import GET_READER, REMOVE_READER, REPLACE_READER
from controller.model.errors import ReaderNotFound
from controller.model.extensions import OPTIONAL_EXTENSIONS, NewExtensions
from controller.model.redaction import hidden_values_error
from controller.model.releases import HIDDEN_VALUE
from controller.model.resource_commands import AddExtensions
from discovery.kit.cli import CliCommand, CliGroup
from discovery.wire.errors import Invalid

extensions = CliGroup("extensions", help="Add PostGIS or pg_cron to a dedicated server.", default_command="list")


@extensions.command("list", example="flynn pg extensions")
@resource_option
@json_option
@with_app
def list_extensions(session: Session, reference: str | None, is_json: bool) -> None:
    """Show which of the optional extensions the server has."""
    added = find_resource(session, reference, "postgres").extensions or ()
    if is_json:
        output.print_json(added)
        return
    rows = [(name, "available" if name in added else "not added") for name in OPTIONAL_EXTENSIONS]
    output.print_table(("NAME", "STATE"), rows)


@extensions.command("add", example="flynn pg extensions add postgis")
@click.argument("names", metavar="NAME...", nargs=-1, required=True, help=f"{' or '.join(OPTIONAL_EXTENSIONS)}.")
@resource_option
@with_app
def add_extensions(session: Session, reference: str | None, names: tuple[str, ...]) -> None:
    """Add extensions to a dedicated server, so that the app can run CREATE EXTENSION for them.

    The first use in a cluster downloads them from Debian. The server's members then restart one at a time, which closes
    open connections. An extension cannot be removed from a server.
    """
    name = find_resource(session, reference, "postgres").name
    operations.run_command(session, AddExtensions(resource=name, new=NewExtensions(names=names)))


@click.command("reader", cls=CliCommand, example="flynn pg reader")
@click.option("--rotate", "should_rotate", is_flag=True, help="Replace the login, and end its sessions.")
@click.option("--remove", "should_remove", is_flag=True, help="Remove the login, and end its sessions.")
@resource_option
@with_app
def reader(session: Session, reference: str | None, should_rotate: bool, should_remove: bool) -> None:
    """Print the URL of a read-only login for reporting tools.

    The first use creates the login. It reads all present and future tables of the database, and cannot write. The URL
    works in the jobs of the team's apps. For a tool on this computer, run `flynn tunnel postgres --reader`.
    """
    if should_rotate and should_remove:
        raise Invalid("--rotate and --remove cannot be combined", hint="pass one of them")
    name = find_resource(session, reference, "postgres").name
    if should_remove:
        session.send(REMOVE_READER(name))
        print(f"{name} has no read-only login now")
        return
    if should_rotate:
        session.send(REPLACE_READER(name))
    print(reader_url(session, name))


def reader_url(session: Session, name: str) -> str:
    """Return the URL of the read-only login of one of the app's resources. The login is created if it is missing."""
    try:
        url = session.send(GET_READER(session.app, name)).url
    except ReaderNotFound:
        session.send(REPLACE_READER(name))
        output.print_notice(f"Created a read-only login for {name}")
        url = session.send(GET_READER(session.app, name)).url
    if url == HIDDEN_VALUE:
        raise hidden_values_error(session.app)
    return url
