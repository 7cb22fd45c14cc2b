"""`flynn route list|add http|add tcp|update|remove` (and `route-add-http`): how traffic reaches an app."""

from __future__ import annotations

from argparse import BooleanOptionalAction, Namespace
from pathlib import Path

from msgspec.structs import replace

from controller.cli import output
from controller.cli.app import route_url
from controller.cli.command import argument, command
from controller.cli.session import Session
from controller.types import NewRoute, RouteChange
from discovery.wire.errors import Invalid, NotFound
from router.types import Route, RouteStatus

_SERVICE = argument(
    "-s", "--service", metavar="SERVICE", default="", help="the service that answers (default: APP-web)"
)
_ROUTE = argument("route", metavar="ROUTE", help="id, DOMAIN[/PATH] or tcp:PORT")


@command("route list", "flynn route", has_json=True, needs_app=True)
def show(session: Session, arguments: Namespace) -> None:
    """List an app's routes."""
    routes = session.request("GET", session.app_path("routes"), list[RouteStatus])
    if arguments.is_json:
        output.print_json([replace(route, private_key="") for route in routes])  # which is never printed
        return
    rows = [
        (
            *(_name(route), route.service, route.id, "yes" if route.is_sticky else "no"),
            *("own" if route.certificate else "", route.problem),
        )
        for route in routes
    ]
    output.table(("ROUTE", "SERVICE", "ID", "STICKY", "TLS", "PROBLEM"), rows)


def _name(route: Route) -> str:
    if route.kind == "tcp":
        return f"tcp:{route.port}"
    return f"http:{route.domain}{'' if route.path == '/' else route.path}"


@command(
    "route add http",
    "flynn route add http www.example.test",
    argument("domain", metavar="DOMAIN[/PATH]", help="such as www.example.test, *.example.test, example.test/api"),
    _SERVICE,
    argument("-c", "--cert", metavar="FILE", help="PEM certificate chain, for HTTPS"),
    argument("-k", "--key", metavar="FILE", help="PEM private key of the certificate"),
    argument("--sticky", action="store_true", dest="is_sticky", help="keep a visitor at one instance (a cookie)"),
    needs_app=True,
)
def add_http(session: Session, arguments: Namespace) -> None:
    """Route a domain to the app."""
    domain, slash, path = arguments.domain.partition("/")
    if "://" in arguments.domain or not domain:
        raise Invalid(f"{arguments.domain!r} is not a domain", hint="such as www.example.test or www.example.test/api")
    if bool(arguments.cert) != bool(arguments.key):
        raise Invalid("a certificate needs its private key", hint="give both -c CERT and -k KEY, PEM files")
    path = f"/{path.strip('/')}/" if slash and path.strip("/") else "/"
    new = NewRoute(
        kind="http",
        domain=domain.lower(),
        path=path,
        service=arguments.service,
        is_sticky=arguments.is_sticky,
        certificate=_read(arguments.cert),
        private_key=_read(arguments.key),
    )
    route = session.request("POST", session.app_path("routes"), Route, new)
    print(f"Route {route_url(route, session.cluster.git_address)} added ({route.id})")


@command(
    "route add tcp",
    "flynn route add tcp -s example--db -p 3306",
    argument("-p", "--port", metavar="PORT", type=int, default=0, help="the port (default: one is chosen)"),
    _SERVICE,
    needs_app=True,
)
def add_tcp(session: Session, arguments: Namespace) -> None:
    """Route a TCP port to the app.

    An app that speaks no HTTP needs this route before its processes start: without one they are up
    only once they have answered an HTTP request.
    """
    if not 0 <= arguments.port <= 65535:
        raise Invalid(f"{arguments.port} is not a port", hint="1 to 65535, or none to have one chosen")
    new = NewRoute(kind="tcp", port=arguments.port, service=arguments.service)
    route = session.request("POST", session.app_path("routes"), Route, new)
    print(f"Route tcp port {route.port} added ({route.id})")


def _read(file: str | None) -> str:
    if not file:
        return ""
    try:
        return Path(file).expanduser().read_text()
    except OSError as error:
        raise NotFound(f"{file} cannot be read: {error.strerror}", hint="give a PEM file") from error
    except UnicodeDecodeError as error:
        raise Invalid(
            f"{file} is not a PEM file", hint="openssl x509 and openssl pkey convert other formats"
        ) from error


@command(
    "route update",
    "flynn route update www.example.test -c new.pem",
    _ROUTE,
    argument("-s", "--service", metavar="SERVICE", help="another service that answers"),
    argument("-c", "--cert", metavar="FILE", help="PEM certificate chain, such as a renewed one"),
    argument("-k", "--key", metavar="FILE", help="PEM private key, if the certificate has a new one"),
    argument("--sticky", action=BooleanOptionalAction, dest="is_sticky", help="keep a visitor at one instance"),
    needs_app=True,
)
def update(session: Session, arguments: Namespace) -> None:
    """Change a route in its place."""
    change = RouteChange(
        service=arguments.service,
        is_sticky=arguments.is_sticky,
        certificate=_read(arguments.cert) or None,
        private_key=_read(arguments.key) or None,
    )
    if change == RouteChange():
        raise Invalid("there is nothing to change", hint="flynn route update --help lists what can be")
    route = _find(session, arguments.route)
    session.request("POST", session.app_path("routes", route.id), Route, change)
    print(f"Route {_name(route)} updated")


@command("route remove", "flynn route remove www.example.test", _ROUTE, needs_app=True)
def remove(session: Session, arguments: Namespace) -> None:
    """Remove a route."""
    route = _find(session, arguments.route)
    session.request("DELETE", session.app_path("routes", route.id))
    print(f"Route {_name(route)} removed")


def _find(session: Session, name: str) -> RouteStatus:
    """Return the route with this id, or that routes this domain or port."""
    wanted = name.removesuffix("/")
    routes = session.request("GET", session.app_path("routes"), list[RouteStatus])
    found = [route for route in routes if wanted in _spellings(route)]
    if len(found) != 1:
        problem = f"{len(found)} routes match {wanted!r}" if found else f"no route {wanted!r}"
        raise NotFound(problem, hint="`flynn route` lists the app's routes with their ids")
    return found[0]


def _spellings(route: Route) -> tuple[str, ...]:
    name = _name(route).removesuffix("/")
    return route.id, f"{route.kind}/{route.id}", name, name.removeprefix("http:")
