"""`flynn link`: let an app reach other apps at a host name and port of its choice."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.change import patch_config
from controller.cli.options import json_option, with_app
from controller.cli.pending import print_pending
from controller.cli.session import Session
from controller.model.config_patch import ConfigPatch, LinkEdit
from controller.model.endpoints.apps import GET_APP
from controller.model.names import is_port
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid

_address_argument = click.argument("address", metavar="NAME:PORT", help="The address that the app connects to.")

group = CliGroup("link", help="Manage the names at which an app reaches other apps.", default_command="list")


@group.command("list", example="flynn link")
@json_option
@with_app
def list_links(session: Session, is_json: bool) -> None:
    """List the app's links and their targets."""
    links = list(session.send(GET_APP(session.app)).links or ())
    if is_json:
        output.print_json(links)
        return
    rows = [(f"{link.hostname}:{link.port}", link.service or f"the resource in {link.variable}") for link in links]
    output.print_table(("ADDRESS", "TARGET"), rows)
    print_pending(session, "links")


@group.command("add", example="flynn link add api:8080 backend-web")
@_address_argument
@click.argument(
    "target", metavar="TARGET", help="APP-web, a service that `flynn port` lists, or a resource's variable."
)
@with_app
def add_link(session: Session, address: str, target: str) -> None:
    """Forward the app's TCP connections to NAME:PORT to a service or a database, on any node."""
    hostname, port = _parse_address(address)
    service, variable = ("", target) if target.endswith("_URL") else (target, "")
    patch_config(session, ConfigPatch(link=LinkEdit(hostname=hostname, port=port, service=service, variable=variable)))


@group.command("remove", example="flynn link remove api:8080")
@_address_argument
@with_app
def remove_link(session: Session, address: str) -> None:
    """Remove a link."""
    hostname, port = _parse_address(address)
    patch_config(session, ConfigPatch(link=LinkEdit(hostname=hostname, port=port, removes=True)))


def _parse_address(text: str) -> tuple[str, int]:
    hostname, _, port = text.rpartition(":")
    if not hostname or not is_port(port):
        raise Invalid(f"invalid address {text[:80]!r}", hint="use NAME:PORT, as in api:8080")
    return hostname.lower(), int(port)
