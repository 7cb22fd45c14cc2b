"""`flynn route`: manage the HTTP, TCP and UDP routes to an app."""

from __future__ import annotations

from typing import Any

import click

from controller.cli import output
from controller.cli.edge import route_options
from controller.cli.edge.urls import get_urls, port_url
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.routes import ADD_ROUTE, LIST_ROUTES, MOVE_ROUTE, REMOVE_ROUTE, UPDATE_ROUTE
from controller.model.routes import NewRoute, RouteChange, RouteMove
from discovery.kit.cli import CliGroup, WholeNumber
from discovery.wire.errors import Invalid, NotFound
from router.types import Route, RouteStatus

_route_argument = click.argument("name", metavar="ROUTE", help="An ID, DOMAIN[/PATH], tcp:[DOMAIN:]PORT or udp:PORT.")
_port_option = click.option(
    "-p", "--port", metavar="PORT", type=WholeNumber(0, 65535), default=0, help="Public port. Default: a free port."
)

group = CliGroup("route", help="Manage the routes to an app.", default_command="list")


@group.command("list", example="flynn route")
@json_option
@with_app
def list_routes(session: Session, is_json: bool) -> None:
    """List an app's routes."""
    routes = session.send(LIST_ROUTES(session.app))
    if is_json:
        output.print_json(routes)
        return
    rows = [(_label(route), route.service, route.id, _summarize_options(route), route.problem) for route in routes]
    output.print_table(("ROUTE", "SERVICE", "ID", "OPTIONS", "PROBLEM"), rows)


def _label(route: Route) -> str:
    if route.kind == "http":
        return f"http:{route.domain}{'' if route.path == '/' else route.path}"
    return ":".join(filter(None, (route.kind, route.domain, str(route.port))))


def _summarize_options(route: Route) -> str:
    """Name the options that differ from their defaults."""
    is_set_by_label = {
        f"redirect-to={route.redirect_host}": route.redirect_host,
        f"tls={route.tls_mode}": route.tls_mode != "off",
        "cert": route.certificate,
        f"https-redirect={route.https_redirect}": route.https_redirect != "auto",
        "hsts": route.hsts_max_age_s,
        "basic-auth": route.basic_auth,
        "allow": route.allowed_networks,
        f"rate-limit={route.rate_limit_per_min}": route.rate_limit_per_min,
        f"response-timeout={route.response_timeout_s}": route.response_timeout_s,
        "compress": route.is_compressed,
        "sticky": route.is_sticky,
        f"balance={route.balance.replace('_', '-')}": route.balance != "round_robin",
        "h2c": route.backend_protocol == "h2c",
        f"proxy-protocol={route.proxy_protocol}": route.proxy_protocol != "off",
    }
    return ",".join(label for label, is_set in is_set_by_label.items() if is_set)


@group.command("show", example="flynn route show www.example.test")
@_route_argument
@json_option
@with_app
def show(session: Session, name: str, is_json: bool) -> None:
    """Show a route with all its options."""
    route = _find_route(session, name)
    if is_json:
        output.print_json(route)
        return
    url = next((url for url in get_urls(session) if url.route_id == route.id), None)
    fields = {
        "Route": _label(route),
        "URL": url.url if url else port_url(session, route),
        "Aliases": "\n".join(url.host_names[1:]) if url else "",
        "ID": route.id,
        "Problem": route.problem,
        "Service": route.service,
        "Balance": route.balance.replace("_", "-"),
        "Allowed clients": "\n".join(route.allowed_networks) or "all",
        "Certificate": "set with --cert" if route.certificate else "",
    }
    if route.kind == "tcp":
        fields |= {"TLS": route.tls_mode, "PROXY protocol": route.proxy_protocol}
    if route.kind == "http":
        fields |= {
            "Redirects to": route.redirect_host,
            "HTTPS redirect": route.https_redirect,
            "HSTS": f"{route.hsts_max_age_s} s" if route.hsts_max_age_s else "off",
            "Basic auth": "\n".join(login.username for login in route.basic_auth) or "off",
            "Rate limit": f"{route.rate_limit_per_min} per minute" if route.rate_limit_per_min else "off",
            "Response timeout": f"{route.response_timeout_s} s" if route.response_timeout_s else "default",
            "Compression": "gzip" if route.is_compressed else "off",
            "Sticky": "yes" if route.is_sticky else "no",
            "App protocol": "h2c" if route.backend_protocol == "h2c" else "HTTP/1.1",
        }
    output.print_fields(fields)


@group.group("add")
def add() -> None:
    """Add an HTTP, TCP or UDP route."""


@add.command("http", example="flynn route add http www.example.test")
@click.argument("location", metavar="DOMAIN[/PATH]", help="For example *.example.test or example.test/api.")
@route_options.add(route_options.COMMON, route_options.CERTIFICATE, route_options.HTTP)
@with_app
def add_http(session: Session, location: str, **options: Any) -> None:
    """Route a domain to the app."""
    domain, _, path = location.partition("/")
    if "://" in location or not domain:
        raise Invalid(f"{location!r} is not a domain", hint="for example: www.example.test or www.example.test/api")
    path = f"/{path.strip('/')}/" if path.strip("/") else "/"
    _add_route(session, options, kind="http", domain=domain.lower(), path=path)


@add.command("tcp", example="flynn route add tcp -s example--db -p 3306")
@_port_option
@click.option(
    "--domain",
    default="",
    metavar="DOMAIN",
    help="With --tls: the name that clients ask for (SNI). Routes with different names can share a port.",
)
@route_options.add(route_options.COMMON, route_options.TCP)
@with_app
def add_tcp(session: Session, port: int, domain: str, **options: Any) -> None:
    """Route a TCP port to the app.

    If the app does not speak HTTP, add this route before its processes start. Without a TCP route, a process is
    healthy only after it has answered an HTTP request.
    """
    _add_route(session, options, kind="tcp", port=port, domain=domain.lower())


@add.command("udp", example="flynn route add udp -p 5353")
@_port_option
@route_options.add(route_options.COMMON)
@with_app
def add_udp(session: Session, port: int, **options: Any) -> None:
    """Route a UDP port to the app."""
    _add_route(session, options, kind="udp", port=port)


def _add_route(session: Session, options: dict[str, Any], **location: Any) -> None:
    if bool(options.get("certificate")) != bool(options.get("private_key")):
        raise Invalid("--cert and --key must be used together", hint="pass the certificate and its key as PEM files")
    fields = route_options.request_fields(options)
    route = session.send(ADD_ROUTE(session.app, body=NewRoute(**location, **fields)))
    name = f"{route.kind} port {route.port}" + (f" for {route.domain}" if route.domain else "")
    if route.kind == "http":
        name = f"{'https' if 'certificate' in fields else 'http'}://{_label(route).removeprefix('http:')}"
    print(f"Route {name} added ({route.id})")
    _print_generated_password(options, fields)


def _print_generated_password(options: dict[str, Any], fields: dict[str, Any]) -> None:
    if (username := options.get("basic_auth")) and not options["reads_password"]:
        print(f"Password of {username} (shown only once): {fields['basic_auth'][username]}")


@group.command("update", example="flynn route update www.example.test --hsts --basic-auth staff")
@_route_argument
@route_options.add(route_options.COMMON, route_options.CERTIFICATE, route_options.HTTP, route_options.TCP)
@click.option("--no-cert", is_flag=True, help="Remove the domain's certificate, as `flynn cert remove` does.")
@click.option("--no-redirect", is_flag=True, help="Stop redirecting to another host.")
@click.option("--no-basic-auth", is_flag=True, help="Remove all users, so that no password is required.")
@click.option("--remove-user", "removed_users", metavar="USER", multiple=True, help="Remove one basic auth user.")
@click.option("--no-rate-limit", is_flag=True, help="Remove the rate limit.")
@click.option("--default-response-timeout", is_flag=True, help="Undo --response-timeout.")
@click.option("--allow-all", is_flag=True, help="Remove the list of allowed clients.")
@with_app
def update(session: Session, name: str, removed_users: tuple[str, ...], **options: Any) -> None:
    """Change a route in place.

    Options that are not given keep their values. --allow replaces the whole list of allowed clients. --basic-auth adds
    a user, or replaces that user's password.
    """
    route = _find_route(session, name)
    removals: dict[str, dict[str, Any]] = {
        "no_cert": {"certificate": "", "private_key": ""},
        "no_redirect": {"redirect_host": ""},
        "no_basic_auth": {"basic_auth": {}},
        "no_rate_limit": {"rate_limit_per_min": 0},
        "default_response_timeout": {"response_timeout_s": 0},
        "allow_all": {"allowed_networks": ()},
    }
    removals = {flag: cleared for flag, cleared in removals.items() if options.pop(flag)}
    fields = route_options.request_fields(options)
    for flag, cleared in removals.items():
        if cleared.keys() & fields.keys():
            raise Invalid(f"--{flag.replace('_', '-')} contradicts another option", hint="pass only one of them")
        fields |= cleared
    if removed_users and "no_basic_auth" not in removals:
        fields["basic_auth"] = dict.fromkeys(removed_users) | fields.get("basic_auth", {})
    if not fields:
        raise Invalid("no setting was given", hint="`flynn route update --help` lists the options")
    session.send(UPDATE_ROUTE(session.app, route.id, body=RouteChange(**fields)))
    print(f"Route {_label(route)} updated")
    _print_generated_password(options, fields)


@group.command("move", example="flynn route move www.example.test --to new-shop")
@_route_argument
@click.option("--to", "target", metavar="APP", required=True, help="Another app of the same team.")
@route_options.SERVICE
@with_app
def move(session: Session, name: str, target: str, service: str | None) -> None:
    """Transfer a route to another app, without a failed request.

    The route keeps its options and its certificate. You must be an admin of both apps.
    """
    route = _find_route(session, name)
    moved = session.send(MOVE_ROUTE(session.app, route.id, body=RouteMove(app=target, service=service or "")))
    print(f"Route {_label(route)} moved to {target} ({moved.service})")


@group.command("remove", example="flynn route remove www.example.test")
@_route_argument
@with_app
def remove(session: Session, name: str) -> None:
    """Remove a route."""
    route = _find_route(session, name)
    session.send(REMOVE_ROUTE(session.app, route.id))
    print(f"Route {_label(route)} removed")


def _find_route(session: Session, name: str) -> RouteStatus:
    """Return the route with this ID, host name or port. Raises `NotFound` unless exactly one matches."""
    name = name.removesuffix("/")
    routes = session.send(LIST_ROUTES(session.app))
    matches = [route for route in routes if name in _aliases(route)]
    if not matches:  # Other commands print alias names.
        host, slash, path = name.partition("/")
        route_ids = {url.route_id for url in get_urls(session) if host in url.host_names}
        matches = [route for route in routes if route.id in route_ids and route.path == f"{slash}{path}/"]
    if len(matches) != 1:
        problem = f"{len(matches)} routes match {name!r}" if matches else f"no route matches {name!r}"
        raise NotFound(problem, hint="`flynn route` lists the app's routes and their IDs")
    return matches[0]


def _aliases(route: Route) -> tuple[str, ...]:
    label = _label(route).removesuffix("/")
    return route.id, f"{route.kind}/{route.id}", label, label.removeprefix("http:"), f"{route.kind}:{route.port}"
