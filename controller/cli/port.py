"""`flynn port`: declare the TCP and UDP ports that a process type listens on."""

from __future__ import annotations

from typing import Literal

import click

from controller.cli import completion, output
from controller.cli.app import current_release
from controller.cli.change import patch_config
from controller.cli.options import discard_option, json_option, with_app
from controller.cli.session import WITHOUT_SECRETS, Session
from controller.model.config_patch import ConfigPatch, PortEdit
from controller.model.names import is_port
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid
from hostd.types.network import Port

_type_argument = click.argument("process_type", metavar="TYPE", shell_complete=completion.process_types)
_port_argument = click.argument("text", metavar="PORT[/udp]", help="The port that the process listens on.")

group = CliGroup("port", help="Manage the ports that TCP and UDP routes forward to.", default_command="list")


@group.command("list", example="flynn port")
@json_option
@with_app
def list_ports(session: Session, is_json: bool) -> None:
    """List the ports of each process type, and their services."""
    release = current_release(session, WITHOUT_SECRETS)
    processes = release.processes if release else {}
    ports_by_type = {name: process.ports for name, process in sorted(processes.items()) if process.ports}
    if is_json:
        output.print_json(ports_by_type)
        return
    rows = [
        (name, f"{_listen_port(port) or '$PORT'}/{port.protocol}", port.service)
        for name, ports in ports_by_type.items()
        for port in ports
    ]
    output.print_table(("TYPE", "PORT", "SERVICE"), rows)


@group.command("add", example="flynn port add dns 5353/udp")
@_type_argument
@_port_argument
@click.option("-s", "--service", metavar="SERVICE", help="Service to register the port in. Default: APP--TYPE-PORT.")
@discard_option
@with_app
def add_port(session: Session, process_type: str, text: str, service: str | None) -> None:
    """Declare a port that a process type listens on.

    Each job registers the port in a service, which a route can then forward to. A job is up once it listens on all
    its ports. This creates and deploys a release.
    """
    number, protocol = _parse_port(text)
    edit = PortEdit(process_type=process_type, number=number, protocol=protocol, service=service or "")
    patch_config(session, ConfigPatch(port=edit))


@group.command("remove", example="flynn port remove dns 5353/udp")
@_type_argument
@_port_argument
@discard_option
@with_app
def remove_port(session: Session, process_type: str, text: str) -> None:
    """Remove a declared port. This creates and deploys a release."""
    number, protocol = _parse_port(text)
    edit = PortEdit(process_type=process_type, number=number, protocol=protocol, removes=True)
    patch_config(session, ConfigPatch(port=edit))


def _parse_port(text: str) -> tuple[int, Literal["tcp", "udp"]]:
    number, _, protocol = text.partition("/")
    if not is_port(number) or protocol not in ("", "tcp", "udp"):
        raise Invalid(f"invalid port {text[:80]!r}", hint="use a number from 1 to 65535, as in 2525 or 5353/udp")
    return int(number), "udp" if protocol == "udp" else "tcp"


def _listen_port(port: Port) -> int:
    """Return the port that the process listens on, or 0 if each job gets its own."""
    return port.target or port.number
