"""Create resources, wait for them, describe them, and restart the apps that use them."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TypeVar

import click
from msgspec import UNSET

from controller.cli import output
from controller.cli.change import new_request_id, run_change
from controller.cli.resources.selection import parse_url_variable
from controller.cli.session import RECONNECT_TIMEOUT_S, Session
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.resources import GET_BACKUPS, GET_RESOURCE, RUN_RESOURCE_COMMAND
from controller.model.extensions import OPTIONAL_EXTENSIONS
from controller.model.limits import format_size, parse_size_bytes
from controller.model.progress import format_destination, resource_not_ready
from controller.model.resource_commands import ResourceCommand, ResourceRequest
from controller.model.resources import ResourceInfo
from discovery import clock
from discovery.wire.errors import DeadlineExceeded, Invalid, Unavailable

T = TypeVar("T")
POLL_INTERVAL_S = 0.3
OPERATION_TIMEOUT_S = 24 * 3600.0
"""The timeout of operations whose duration depends on the amount of data."""
UNAVAILABLE_TIMEOUT_S = 120.0
"""How long to wait for a resource whose server is down."""
_SIZE_MIN_BYTES = 1024 * 1024


def _convert_variable(_: click.Context, __: click.Parameter, text: str | None) -> str:
    return "" if text is None else parse_url_variable(text)


def _convert_size(_: click.Context, __: click.Parameter, text: str | None) -> int:
    size_bytes = 0 if text is None else parse_size_bytes(text)
    if 0 < size_bytes < _SIZE_MIN_BYTES:
        raise Invalid(f"size {text!r} is too small", hint="add a unit, such as 512M or 10G")
    return size_bytes


variable_option = click.option(
    "--as", "variable", metavar="NAME", callback=_convert_variable, help="Put the URL in the variable NAME_URL."
)
dedicated_option = click.option(
    "--dedicated", "is_dedicated", is_flag=True, help="Use a PostgreSQL cluster of its own instead of the shared one."
)
extension_option = click.option(
    "--extension",
    "extensions",
    type=click.Choice(OPTIONAL_EXTENSIONS),
    multiple=True,
    callback=lambda _context, _parameter, names: names or UNSET,
    help="Use a PostgreSQL cluster of its own that has this extension.",
)
memory_option = click.option(
    "--memory", "memory_bytes", metavar="SIZE", callback=_convert_size, help="Memory of the server, such as 2G."
)
disk_option = click.option(
    "--disk", "volume_bytes", metavar="SIZE", callback=_convert_size, help="Volume size of the server, such as 50G."
)


def request_with_retry(session: Session, call: JsonCall[T]) -> T:
    """Send an idempotent request. Retry it for `RECONNECT_TIMEOUT_S` while the controller is unavailable."""
    deadline_s = clock.monotonic_s() + RECONNECT_TIMEOUT_S
    while True:
        try:
            return session.client.send(call)
        except Unavailable:
            if clock.monotonic_s() > deadline_s:
                raise
        time.sleep(POLL_INTERVAL_S)


def poll(
    session: Session,
    call: JsonCall[T],
    current: T,
    *,
    until: Callable[[T], bool],
    subject: str,
    progress: Callable[[T], str] = lambda _: "",
) -> T:
    """Send `call` repeatedly, starting from the value `current`, and return the first value that satisfies `until`.

    Each new `progress` message is printed to stderr. Raises `DeadlineExceeded` after `OPERATION_TIMEOUT_S`.
    """
    deadline_s, last_message = clock.monotonic_s() + OPERATION_TIMEOUT_S, ""
    with output.Spinner(subject) as spinner:
        while not until(current):
            if (message := progress(current)) not in ("", last_message):
                spinner.print_line(f"  {message}", is_notice=True)
                last_message = message
            if clock.monotonic_s() > deadline_s:
                raise DeadlineExceeded(f"timed out waiting for {subject}", hint="the operation continues")
            time.sleep(POLL_INTERVAL_S)
            current = request_with_retry(session, call)
    return current


def wait_until_ready(session: Session, resource: ResourceInfo) -> ResourceInfo:
    """Print a resource's progress until it is ready. Raises `ChangeFailed` if it fails or stays unavailable."""
    deadline_s = math.inf

    def is_final_state(info: ResourceInfo) -> bool:
        nonlocal deadline_s
        now_s = clock.monotonic_s()
        deadline_s = min(deadline_s, now_s + UNAVAILABLE_TIMEOUT_S) if info.state == "unavailable" else math.inf
        return info.state in ("ready", "failed", "removed") or now_s > deadline_s

    name = resource.name
    resource = poll(
        session, GET_RESOURCE(name), resource, until=is_final_state, subject=name, progress=lambda info: info.message
    )
    if resource.state == "ready":
        return resource
    raise resource_not_ready(resource)


def run_command(session: Session, command: ResourceCommand) -> None:
    """Have the controller carry out a command, and print its progress. It continues if this process ends."""
    run_change(session, RUN_RESOURCE_COMMAND(body=ResourceRequest(command=command, request_id=new_request_id())))


def format_state(resource: ResourceInfo) -> str:
    """Return a resource's state, and for a removed one the time until it is deleted."""
    if resource.state == "ready" and resource.write_error:
        return f"accepts no writes ({resource.write_error})"
    if resource.state != "removed":
        return resource.state
    hour_count = math.ceil(resource.expires_in_s / 3600)
    return f"removed (deleted in {f'{round(hour_count / 24)} days' if hour_count > 48 else f'{hour_count} h'})"


def print_resource(session: Session, resource: ResourceInfo, *, is_json: bool) -> None:
    """Print the details of a resource."""
    if is_json:
        output.print_json(resource)
        return
    report = session.send(GET_BACKUPS(resource.name))
    members = [
        f"{member.number}: {member.role} on {member.host_id}, disk {member.volume_used_percent}% full"
        for member in resource.members
    ]
    print(f"=== {resource.name}")
    output.print_fields(
        {
            "Provider": resource.provider,
            "State": format_state(resource) + (f": {resource.message}" if resource.message else ""),
            "Apps": "\n".join(f"{app} as {variable}" for app, variable in sorted(resource.attachments.items())),
            "Server": f"{resource.appliance} ({'dedicated' if resource.is_dedicated else 'shared'})",
            "Extensions": ", ".join(resource.extensions or ()),
            "Read-only login": "yes; `flynn pg reader` prints its URL" if resource.has_reader else "",
            "Copy": resource.copy_notice or "",
            "Limits": f"memory {format_size(resource.memory_bytes)}, disk {format_size(resource.volume_bytes)}"
            + (f", {resource.connections_max} connections" if resource.connections_max else ""),
            "Members": "\n".join(members),
            "Guarantee": resource.guarantee,
            "Backups": format_destination(report),
            "Backup error": report.error or report.verification_error,
            "Rotation": f"unfinished; run `flynn resource rotate {resource.name}`" if resource.is_rotating else "",
            "Created": output.format_age(resource.created_at),
        }
    )
