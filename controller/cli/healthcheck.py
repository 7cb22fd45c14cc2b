"""`flynn healthcheck`: configure the health check of each process type."""

from __future__ import annotations

import re
import shlex

import click
from msgspec import UNSET

from controller.cli import completion, output
from controller.cli.app import current_release
from controller.cli.change import patch_config
from controller.cli.options import discard_option, json_option, with_app
from controller.cli.session import WITHOUT_SECRETS, Session
from controller.model.config_patch import ConfigPatch, HealthCheckEdit
from controller.model.endpoints.artifacts import GET_IMAGE_DEFAULTS
from controller.model.jobs import job_args
from discovery.kit.cli import CliGroup, WholeNumber
from discovery.wire.errors import Invalid
from hostd.types.health import HealthCheck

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
    checks = {}
    for name, process in sorted(processes.items()):
        if release and process.ports:
            defaults = session.send(GET_IMAGE_DEFAULTS(session.app, query={"type": name})) if process.image else image
            checks[name] = release.with_declared_check(name, defaults).check_for(process.ports[0])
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
            if check.down_timeout_s:
                print(f"{name} is replaced when it has been unhealthy for {check.down_timeout_s:g} s")


def _columns(check: HealthCheck) -> tuple[str, ...]:
    start_timeout = "default" if check.start_timeout_s is UNSET else f"{check.start_timeout_s:g} s"
    if check.kind != "http":
        return "-", "-", "-" if check.command else "any", start_timeout
    return check.path, check.host or "-", str(check.status or "<400"), start_timeout


@group.command("set", example="flynn healthcheck set web --path /health --start-timeout 300")
@click.argument("process_type", metavar="TYPE", shell_complete=completion.process_types)
@click.option("--path", metavar="PATH", help="Path to request. '' resets all but the start and down timeouts.")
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
@click.option(
    "--down-timeout",
    "down_timeout_s",
    metavar="SECONDS",
    type=WholeNumber(0, 86400),
    help="Time after which an unhealthy job is replaced. 0 resets it, to 120 for a web process.",
)
@discard_option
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
    _check_options(path, host, status)
    edit = HealthCheckEdit(
        process_type=process_type,
        path=path,
        host=host,
        status=None if status is None else int(status or 0),
        command=None if command is None else job_args((command,)) if command else (),
        start_timeout_s=start_timeout_s,
        **timing,
    )
    if edit == HealthCheckEdit(process_type=process_type):
        raise Invalid("no setting was given", hint="pass --path, --command or another option from --help")
    patch_config(session, ConfigPatch(health_check=edit))


def _check_options(path: str | None, host: str | None, status: str | None) -> None:
    if path and not re.fullmatch(r"/\S*", path):
        raise Invalid(f"invalid path {path!r}", hint="start with a slash and use no spaces, as in --path /health")
    if host and not re.fullmatch(r"[A-Za-z0-9.-]{1,253}", host):
        raise Invalid(f"invalid host name {host!r}", hint="for example: --host example.com")
    if status and not re.fullmatch(r"[2-5][0-9][0-9]", status):
        raise Invalid(f"invalid HTTP status {status!r}", hint="use a number from 200 to 599")
