"""`flynn port`: declare the TCP and UDP ports that a process type listens on."""

from __future__ import annotations

import re
from typing import Literal

import click
from msgspec.structs import replace

from controller.cli import completion, output
from controller.cli.app import current_release
from controller.cli.limit import get_process_type, update_process_type
from controller.cli.options import json_option, with_app
from controller.cli.session import WITHOUT_SECRETS, Session
from controller.model.endpoints.apps import GET_APP
from controller.model.names import is_port, is_web, service_name
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid, NotFound
from hostd.types import HealthCheck, Port

_SERVICE_PATTERN = re.compile(r"[a-z0-9][a-z0-9-]{0,61}[a-z0-9]")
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
@with_app
def add_port(session: Session, process_type: str, text: str, service: str | None) -> None:
    """Declare a port that a process type listens on.

    Each job registers the port in a service, which a route can then forward to. A job is up once it listens on all
    its ports. This creates and deploys a release.
    """
    number, protocol = _parse_port(text)
    app = session.send(GET_APP(session.app))
    current = current_release(session)
    process = get_process_type(current, process_type)
    service = service or service_name(app.name, f"{process_type.lower().replace('_', '-')}-{number}")
    if not _SERVICE_PATTERN.fullmatch(service):
        hint = f"pass --service {app.name}--NAME, with at most 63 lowercase letters, digits and dashes"
        raise Invalid(f"invalid service name {service[:80]!r}", hint=hint)
    # Before the first push, a web type does not have its default port yet.
    ports = process.ports or ((Port(service=service_name(app.name, process_type)),) if is_web(process_type) else ())
    port = Port(protocol=protocol, target=number, service=service, check=HealthCheck(kind=protocol))
    if old := _find_port(ports, number, protocol):
        ports = tuple(replace(other, service=service) if other is old else other for other in ports)
    else:
        ports = (*ports, port)
    update_process_type(session, current, process_type, replace(process, ports=ports))
    print(f"To make the port public, run: flynn route add {protocol} --service {service}")


@group.command("remove", example="flynn port remove dns 5353/udp")
@_type_argument
@_port_argument
@with_app
def remove_port(session: Session, process_type: str, text: str) -> None:
    """Remove a declared port. This creates and deploys a release."""
    number, protocol = _parse_port(text)
    current = current_release(session)
    process = get_process_type(current, process_type)
    port = _find_port(process.ports, number, protocol)
    if port is None:
        raise NotFound(f"process type {process_type!r} has no port {number}/{protocol}", hint="`flynn port` lists them")
    ports = tuple(other for other in process.ports if other is not port)
    update_process_type(session, current, process_type, replace(process, ports=ports))


def _parse_port(text: str) -> tuple[int, Literal["tcp", "udp"]]:
    number, _, protocol = text.partition("/")
    if not is_port(number) or protocol not in ("", "tcp", "udp"):
        raise Invalid(f"invalid port {text[:80]!r}", hint="use a number from 1 to 65535, as in 2525 or 5353/udp")
    return int(number), "udp" if protocol == "udp" else "tcp"


def _listen_port(port: Port) -> int:
    """Return the port that the process listens on, or 0 if each job gets its own."""
    return port.target or port.number


def _find_port(ports: tuple[Port, ...], number: int, protocol: str) -> Port | None:
    return next((port for port in ports if (_listen_port(port), port.protocol) == (number, protocol)), None)
