"""`flynn route`: manage the HTTP and TCP routes to an app."""

from __future__ import annotations

import os
from pathlib import Path

import click
from msgspec.structs import replace

from controller.cli import output
from controller.cli.app import route_url
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.types import NewRoute, RouteChange
from discovery.wire.cli import CliGroup, WholeNumber
from discovery.wire.errors import Invalid, NotFound
from router.types import Route, RouteStatus

_service_option = click.option(
    "-s", "--service", metavar="SERVICE", default="", help="Service to route to. Default: APP-web."
)
_route_argument = click.argument("name", metavar="ROUTE", help="Route ID, DOMAIN[/PATH] or tcp:PORT.")

group = CliGroup("route", help="Manage the routes to an app.", default_command="list")


@group.command("list", example="flynn route")
@json_option
@with_app
def list_routes(session: Session, is_json: bool) -> None:
    """List an app's routes."""
    routes = session.request("GET", session.app_path("routes"), list[RouteStatus])
    if is_json:
        output.print_json([replace(route, private_key="") for route in routes])
        return
    rows = []
    for route in routes:
        sticky, tls = "yes" if route.is_sticky else "no", "custom" if route.certificate else ""
        rows.append((_label(route), route.service, route.id, sticky, tls, route.problem))
    output.print_table(("ROUTE", "SERVICE", "ID", "STICKY", "TLS", "PROBLEM"), rows)


def _label(route: Route) -> str:
    if route.kind == "tcp":
        return f"tcp:{route.port}"
    return f"http:{route.domain}{'' if route.path == '/' else route.path}"


@group.group("add")
def add() -> None:
    """Add an HTTP or TCP route."""


@add.command("http", example="flynn route add http www.example.test")
@click.argument("location", metavar="DOMAIN[/PATH]", help="For example *.example.test or example.test/api.")
@_service_option
@click.option("-c", "--cert", type=click.Path(), help="PEM certificate chain, for HTTPS.")
@click.option("-k", "--key", type=click.Path(), help="PEM private key of the certificate.")
@click.option("--sticky", "is_sticky", is_flag=True, help="Use a cookie to keep each client on one instance.")
@with_app
def add_http(session: Session, location: str, service: str, cert: str | None, key: str | None, is_sticky: bool) -> None:
    """Route a domain to the app."""
    domain, _, path = location.partition("/")
    if "://" in location or not domain:
        raise Invalid(f"{location!r} is not a domain", hint="for example: www.example.test or www.example.test/api")
    if bool(cert) != bool(key):
        raise Invalid("--cert and --key must be used together", hint="pass the certificate and its key as PEM files")
    body = NewRoute(
        kind="http",
        domain=domain.lower(),
        path=f"/{path.strip('/')}/" if path.strip("/") else "/",
        service=service,
        is_sticky=is_sticky,
        certificate=_read_pem(cert),
        private_key=_read_pem(key),
    )
    route = session.request("POST", session.app_path("routes"), Route, body)
    print(f"Route {route_url(route, session.cluster.git_address)} added ({route.id})")


@add.command("tcp", example="flynn route add tcp -s example--db -p 3306")
@click.option(
    "-p", "--port", metavar="PORT", type=WholeNumber(0, 65535), default=0, help="Public port. Default: a free port."
)
@_service_option
@with_app
def add_tcp(session: Session, port: int, service: str) -> None:
    """Route a TCP port to the app.

    If the app does not speak HTTP, add this route before its processes start. Without a TCP route, a process is
    healthy only after it has answered an HTTP request.
    """
    route = session.request("POST", session.app_path("routes"), Route, NewRoute(kind="tcp", port=port, service=service))
    print(f"Route tcp port {route.port} added ({route.id})")


def _read_pem(file: str | None) -> str:
    if not file:
        return ""
    try:
        path = os.path.expanduser(file)  # noqa: PTH111 - `Path.expanduser` raises for an unknown user.
        return Path(path).read_text()
    except OSError as error:
        raise NotFound(f"cannot read {file}: {error.strerror}", hint="pass the path of a PEM file") from error
    except UnicodeDecodeError as error:
        raise Invalid(f"{file} is not a PEM file", hint="convert it with `openssl x509` or `openssl pkey`") from error


@group.command("update", example="flynn route update www.example.test -c new.pem")
@_route_argument
@click.option("-s", "--service", metavar="SERVICE", help="Service to route to.")
@click.option("-c", "--cert", type=click.Path(), help="New PEM certificate chain.")
@click.option("-k", "--key", type=click.Path(), help="PEM private key, if it has changed.")
@click.option("--sticky/--no-sticky", "is_sticky", default=None, help="Keep each client on one instance.")
@with_app
def update(
    session: Session, name: str, service: str | None, cert: str | None, key: str | None, is_sticky: bool | None
) -> None:
    """Change a route in place."""
    change = RouteChange(
        service=service, is_sticky=is_sticky, certificate=_read_pem(cert) or None, private_key=_read_pem(key) or None
    )
    if change == RouteChange():
        raise Invalid("no setting was given", hint="pass --service, --cert, --key, --sticky or --no-sticky")
    route = _find_route(session, name)
    session.request("POST", session.app_path("routes", route.id), Route, change)
    print(f"Route {_label(route)} updated")


@group.command("remove", example="flynn route remove www.example.test")
@_route_argument
@with_app
def remove(session: Session, name: str) -> None:
    """Remove a route."""
    route = _find_route(session, name)
    session.request("DELETE", session.app_path("routes", route.id))
    print(f"Route {_label(route)} removed")


def _find_route(session: Session, name: str) -> RouteStatus:
    """Return the route with this ID, domain or port. Raises `NotFound` unless exactly one matches."""
    name = name.removesuffix("/")
    routes = session.request("GET", session.app_path("routes"), list[RouteStatus])
    matches = [route for route in routes if name in _aliases(route)]
    if len(matches) != 1:
        problem = f"{len(matches)} routes match {name!r}" if matches else f"no route matches {name!r}"
        raise NotFound(problem, hint="`flynn route` lists the app's routes and their IDs")
    return matches[0]


def _aliases(route: Route) -> tuple[str, ...]:
    label = _label(route).removesuffix("/")
    return route.id, f"{route.kind}/{route.id}", label, label.removeprefix("http:")
