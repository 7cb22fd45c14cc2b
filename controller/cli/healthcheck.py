"""`flynn healthcheck`: configure the health check of each process type."""

from __future__ import annotations

import re
import shlex
from typing import Any

import click
from msgspec import UNSET
from msgspec.structs import replace

from controller.cli import completion, output
from controller.cli.app import current_release
from controller.cli.limit import get_process_type, update_process_type
from controller.cli.options import job_args, json_option, with_app
from controller.cli.session import WITHOUT_SECRETS, Session
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.artifacts import GET_IMAGE_DEFAULTS
from controller.model.names import is_web, service_name
from discovery.kit.cli import CliGroup, WholeNumber
from discovery.wire.errors import Invalid
from hostd.types import HealthCheck, Port

_DEFAULT_CHECK = HealthCheck()
_DEFAULT_TIMING = {name: getattr(_DEFAULT_CHECK, name) for name in ("interval_s", "timeout_s", "failures_until_down")}

group = CliGroup("healthcheck", help="Manage the health checks of web processes.", default_command="list")


@group.command("list", example="flynn healthcheck")
@json_option
@with_app
def list_checks(session: Session, is_json: bool) -> None:
    """Show the health check of each process type that has a port."""
    release = current_release(session, WITHOUT_SECRETS)
    processes = release.processes if release else {}
    image = session.send(GET_IMAGE_DEFAULTS(session.app))
    checks = {name: image.check_for(process.ports[0]) for name, process in sorted(processes.items()) if process.ports}
    if is_json:
        output.print_json(checks)
    else:
        rows = [(name, *_columns(check)) for name, check in checks.items()]
        output.print_table(("TYPE", "PATH", "HOST", "STATUS", "START-TIMEOUT"), rows)
        for name, check in checks.items():
            if check.command:
                print(f"{name} is checked with: {shlex.join(check.command)}")
            if any(getattr(check, field) != default for field, default in _DEFAULT_TIMING.items()):
                timing = f"every {check.interval_s:g} s with a timeout of {check.timeout_s:g} s"
                print(f"{name} is checked {timing}, and is down after {check.failures_until_down} failures")


def _columns(check: HealthCheck) -> tuple[str, ...]:
    start_timeout = "default" if check.start_timeout_s is UNSET else f"{check.start_timeout_s:g} s"
    if check.kind != "http":
        return "-", "-", "-" if check.command else "any", start_timeout
    return check.path, check.host or "-", str(check.status or "<400"), start_timeout


@group.command("set", example="flynn healthcheck set web --path /health --start-timeout 300")
@click.argument("process_type", metavar="TYPE", shell_complete=completion.process_types)
@click.option("--path", metavar="PATH", help="Path to request. '' resets all but the start timeout.")
@click.option("--host", metavar="HOST", help="Host header to send, for apps that check it. '' resets it.")
@click.option("--status", metavar="CODE", help="Require exactly this HTTP status. '' accepts any status below 400.")
@click.option("--command", metavar="COMMAND", help="Run this in the job instead of a request. '' resets like --path.")
@click.option("--interval", "interval_s", metavar="SECONDS", type=WholeNumber(1, 3600), help="Time between checks.")
@click.option("--timeout", "timeout_s", metavar="SECONDS", type=WholeNumber(1, 3600), help="Time limit of one check.")
@click.option(
    "--failures",
    "failures_until_down",
    metavar="N",
    type=WholeNumber(1, 1000),
    help="Consecutive failures after which a job gets no more traffic.",
)
@click.option(
    "--start-timeout",
    "start_timeout_s",
    metavar="SECONDS",
    type=WholeNumber(0, 9999),
    help="Time that a new job has to become healthy, if it needs longer than the deployment timeout. 0 resets it.",
)
@with_app
def set_check(
    session: Session,
    *,
    process_type: str,
    path: str | None,
    host: str | None,
    status: str | None,
    command: str | None,
    start_timeout_s: int | None,
    **timing: int | None,
) -> None:
    """Change the health check of a process type's first port.

    By default, a web process is healthy once it sends any HTTP response. With --path, it is healthy while that path
    returns a status below 400. With --command, it is healthy while that command exits with status 0. Omitted options
    keep their values. This creates and deploys a release.
    """
    changes = _parse_changes(path, host, status, command, start_timeout_s)
    changes |= {field: value for field, value in timing.items() if value is not None}
    if not changes:
        raise Invalid("no setting was given", hint="pass --path, --command or another option from --help")
    current = current_release(session)
    process = get_process_type(current, process_type)
    ports = process.ports
    if not ports and is_web(process_type):  # Before the first push, the process type has no port yet.
        app = session.send(GET_APP(session.app))
        ports = (Port(service=service_name(app.name, process_type)),)
    if not ports:
        raise Invalid(f"process type {process_type!r} has no port to check", hint="`flynn port add` declares one")
    if ports[0].protocol == "udp" and changes.get("kind") == "http":
        hint = "use --command instead"
        raise Invalid(f"the first port of {process_type!r} is a UDP port, which cannot have an HTTP check", hint=hint)
    if "kind" in changes:  # A command also passes for a server that listens only on localhost.
        changes["requires_connection"] = True if command and ports[0].protocol == "tcp" else UNSET
    check = replace(ports[0].check, **changes)
    if check.kind == _DEFAULT_CHECK.kind and ports[0].protocol == "udp":
        check = replace(check, kind="udp")
    elif check.kind == _DEFAULT_CHECK.kind and is_web(process_type) and any(timing.values()):
        # The scheduler would take it for a plain TCP check, which passes before the app responds.
        raise Invalid("the default check of a web process has fixed timing", hint="also pass --path or --command")
    ports = (replace(ports[0], check=check), *ports[1:])
    update_process_type(session, current, process_type, replace(process, ports=ports))


def _parse_changes(
    path: str | None, host: str | None, status: str | None, command: str | None, start_timeout_s: int | None
) -> dict[str, Any]:
    """Convert the options to fields of `HealthCheck`. Raises `Invalid`."""
    if path and not re.fullmatch(r"/\S*", path):
        raise Invalid(f"invalid path {path!r}", hint="start with a slash and use no spaces, as in --path /health")
    if host and not re.fullmatch(r"[A-Za-z0-9.-]{1,253}", host):
        raise Invalid(f"invalid host name {host!r}", hint="for example: --host example.com")
    if status and not re.fullmatch(r"[2-5][0-9][0-9]", status):
        raise Invalid(f"invalid HTTP status {status!r}", hint="use a number from 200 to 599")
    if command and (path or host or status):
        raise Invalid("--command cannot be combined with --path, --host or --status", hint="choose one kind of check")
    changes: dict[str, Any] = dict(_DEFAULT_TIMING) if "" in (path, command) else {}
    if path == "" or command is not None:
        changes.update(kind=_DEFAULT_CHECK.kind, path=_DEFAULT_CHECK.path, host=UNSET, status=UNSET, command=())
    if command:
        changes.update(kind="command", command=job_args((command,)))
    if path or host or status:
        changes.update(kind="http", command=())
    if path:
        changes["path"] = path
    if host is not None:
        changes["host"] = host or UNSET
    if status is not None:
        changes["status"] = int(status) if status else UNSET
    if start_timeout_s is not None:
        changes["start_timeout_s"] = float(start_timeout_s) or UNSET
    return changes
