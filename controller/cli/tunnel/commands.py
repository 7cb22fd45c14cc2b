"""`flynn tunnel` and `flynn local`: reach an app's databases and processes from this computer."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import NoReturn
from urllib.parse import urlsplit

import click

from controller.cli import completion, output
from controller.cli.env import parse_assignments
from controller.cli.options import refuse_misplaced_app, with_app
from controller.cli.resources.postgres import reader_url
from controller.cli.resources.selection import app_name, find_resource
from controller.cli.session import Session
from controller.cli.tunnel.child import run_child
from controller.cli.tunnel.variables import LOCAL_HOST, is_withheld, local_url, local_variables, url_for_tools
from controller.model.endpoints.base import WebSocketCall
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.resources import GET_RESOURCE_ENV, LIST_APP_RESOURCES
from controller.model.endpoints.tunnels import TUNNEL_TO_JOB, TUNNEL_TO_RESOURCE, login_digest
from controller.model.errors import NoRelease, UnknownProcessType
from controller.model.redaction import has_hidden_values, hidden_values_error
from controller.model.releases import HIDDEN_VALUE, expand_references
from controller.model.resources import ResourceInfo
from discovery.kit.cli import CliCommand
from discovery.wire.errors import Conflict, Invalid


@click.command("tunnel", cls=CliCommand, example="flynn tunnel postgres --port 15432")
@click.argument(
    "target",
    metavar="RESOURCE|[APP]:PORT",
    help="A resource's name, variable or provider, or a TCP port inside one of an app's jobs.",
)
@click.option(
    "-p",
    "--port",
    "local_port",
    metavar="PORT",
    type=click.IntRange(0, 65535),
    help="Local port. Default: the job's port if that is free, and otherwise any free port.",
)
@click.option(
    "--job",
    metavar="TYPE|JOB",
    default="",
    shell_complete=completion.types_and_jobs,
    help="Process type or job ID. Default: web, or the only type that runs.",
)
@click.option("--no-password", is_flag=True, help="Leave the password out of the URL.")
@click.option(
    "--reader", "is_reader", is_flag=True, help="Use PostgreSQL's read-only login, as `flynn pg reader` does."
)
@with_app
def tunnel(
    session: Session, *, target: str, local_port: int | None, job: str, no_password: bool, is_reader: bool
) -> None:
    """Open a local port to a database or to a running process.

    This prints one URL, and runs until it is interrupted. The port is open only to this computer. New connections
    follow a failover or a deploy. The process may listen on 127.0.0.1 only, and its port need not be published.
    """
    app, separator, port = target.rpartition(":")
    if not separator and not target.isdigit():
        if job:
            raise Invalid("--job does not apply to a resource", hint="omit it, or pass APP:PORT")
        _tunnel_to_resource(session, target, local_port or 0, has_password=not no_password, is_reader=is_reader)
    if is_reader:
        raise Invalid("--reader applies only to a resource", hint="omit it, or pass a resource")
    if app.isdigit() or not re.fullmatch(r"[1-9][0-9]{0,4}", port) or int(port) > 65535:
        raise Invalid(f"invalid target {target[:80]!r}", hint="use APP:PORT, and --port to choose the local port")
    _tunnel_to_job(session.for_app(app) if app else session, job, int(port), local_port)


def _tunnel_to_job(session: Session, job: str, port: int, local_port: int | None) -> NoReturn:
    from controller.cli.tunnel.forwarder import PortForwarder, listen_locally  # `--help` does not need asyncio.

    call = TUNNEL_TO_JOB(app_name(session), port, query={"job": job})
    with PortForwarder(session.client.http) as forwarder:
        try:
            listener = listen_locally(port if local_port is None else local_port)
        except Conflict:
            if local_port is not None:
                raise
            output.print_notice(f"Local port {port} is not available, so the tunnel uses another")
            listener = listen_locally(0)
        opened = forwarder.add(listener, call)
        _announce(session, f"port {port} of {opened.target}", f"tcp://{LOCAL_HOST}:{opened.port}")
        forwarder.serve_until_revoked()


def _tunnel_to_resource(
    session: Session, reference: str, local_port: int, *, has_password: bool, is_reader: bool
) -> NoReturn:
    from controller.cli.tunnel.forwarder import PortForwarder, listen_locally

    resource = find_resource(session, reference)
    session = session.for_app(_app_of(session, resource))
    variable = resource.attachments[session.app]
    url = reader_url(session, resource.name) if is_reader else _resource_env(session, {variable: resource})[variable]
    with PortForwarder(session.client.http) as forwarder:
        opened = forwarder.add(listen_locally(local_port), _resource_call(session.app, resource, url))
        _announce(session, resource.name, url_for_tools(local_url(url, opened.port), has_password=has_password))
        forwarder.serve_until_revoked()


def _resource_call(app: str, resource: ResourceInfo, url: str) -> WebSocketCall:
    """Return the call for a tunnel that is refused once `url` no longer works, as after a rollback with data."""
    return TUNNEL_TO_RESOURCE(app, resource.name, query={"login": login_digest(urlsplit(url).password or "")})


def _announce(session: Session, target: str, url: str) -> None:
    session.refresh_profile()  # Other commands do this when they return.
    output.print_notice(f"Forwarding to {target}. Press Ctrl-C to stop.")
    print(url, flush=True)


def _app_of(session: Session, resource: ResourceInfo) -> str:
    """Return the app on which the caller's permission is checked: the selected one, or else any with the resource."""
    selected_name = ""
    with suppress(Invalid):  # No app is selected.
        selected_name = app_name(session)
    if selected_name in resource.attachments:
        return selected_name
    if resource.attachments and not session.has_explicit_app:
        return min(resource.attachments)
    message = f"resource {resource.name} is not attached to {selected_name or 'any app'}"
    raise Conflict(message, hint=f"see `flynn resource info {resource.name}`")


def _resource_env(session: Session, by_variable: dict[str, ResourceInfo]) -> dict[str, str]:
    """Return the variables of the app's resources, and warn about those of `by_variable` that are not ready."""
    env = session.send(GET_RESOURCE_ENV(session.app))
    if HIDDEN_VALUE in env.values():
        raise hidden_values_error(session.app)
    for variable, resource in by_variable.items():
        if variable not in env:
            raise Conflict(f"resource {resource.name} no longer sets {variable}", hint="try again")
        if resource.state != "ready":
            output.print_notice(f"{resource.name} is {resource.state}; see `flynn resource info {resource.name}`")
    return env


@click.command(
    "local", cls=CliCommand, example="flynn local -- npm run dev", context_settings={"allow_interspersed_args": False}
)
@click.argument("command", metavar="-- COMMAND...", nargs=-1, required=True, help="Local program and its arguments.")
@click.option("-e", "--env", "assignments", metavar="KEY=VALUE", multiple=True, help="Set a variable for this command.")
@click.option("--allow", "allowed_names", metavar="KEY", multiple=True, help="Pass a variable that would be withheld.")
@click.option(
    "-t", "--type", metavar="TYPE", default="", help="Add this process type's variables. Default: web, or the only one."
)
@with_app
def local(
    session: Session,
    *,
    command: tuple[str, ...],
    assignments: tuple[str, ...],
    allowed_names: tuple[str, ...],
    type: str,
) -> int:
    """Run a local command with the app's variables and databases.

    The command reaches the app's real databases through tunnels. Variables that would control this computer, such as
    PATH, LD_PRELOAD and NODE_OPTIONS, are withheld. The exit status is the command's, or 128+N if signal N killed it.
    """
    from controller.cli.tunnel.forwarder import PortForwarder, listen_locally

    refuse_misplaced_app(session, command)
    overrides, app = parse_assignments(assignments), app_name(session)
    resources = {
        item.attachments[app]: item for item in session.send(LIST_APP_RESOURCES(app)) if app in item.attachments
    }
    resource_env = _resource_env(session, resources)
    env = _job_env(session, type, resource_env)
    with PortForwarder(session.client.http) as forwarder:
        ports = {}
        for variable, resource in resources.items():
            call = _resource_call(app, resource, resource_env[variable])
            ports[variable] = forwarder.add(listen_locally(0), call).port
            output.print_notice(f"{variable} leads to {resource.name} through {LOCAL_HOST}:{ports[variable]}")
        env = local_variables(env, resource_env, ports)
        withheld_names = sorted(name for name in env.keys() - {*allowed_names, *overrides} if is_withheld(name))
        if withheld_names:
            output.print_notice(f"Withheld, because they could control this computer: {', '.join(withheld_names)}")
        status = run_child(command, {name: env[name] for name in env if name not in withheld_names} | overrides)
        forwarder.drain()
        return status


def _job_env(session: Session, type: str, resource_env: dict[str, str]) -> dict[str, str]:
    try:
        release = session.send(GET_CURRENT_RELEASE(session.app))
    except NoRelease:
        return resource_env
    if has_hidden_values(release):
        raise hidden_values_error(session.app)
    if type and type not in release.processes:
        raise UnknownProcessType(f"{session.app} has no process type {type[:40]!r}", hint="see `flynn scale`")
    process = release.processes.get(type or (min(release.processes) if len(release.processes) == 1 else "web"))
    env = release.env | resource_env | (process.env if process else {})
    return expand_references(env, release.referenced_values or {})
