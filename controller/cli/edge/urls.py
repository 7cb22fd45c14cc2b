"""`flynn open`, `flynn dashboard`, and the URLs that other commands print."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from urllib.parse import urlsplit

import click

from controller.cli import output
from controller.cli.options import with_app, with_cluster
from controller.cli.session import Session
from controller.model.endpoints.cluster import GET_DASHBOARD
from controller.model.endpoints.routes import LIST_URLS
from controller.model.routes import RouteUrl
from discovery.kit.cli import CliCommand
from discovery.wire.errors import NotFound
from router.types import Route


def urls_query(session: Session) -> dict[str, str]:
    """Return the query that asks for URLs on the node that this client uses."""
    return {"address": session.client.http.connect_to or urlsplit(session.cluster.url).hostname or ""}


def get_urls(session: Session) -> list[RouteUrl]:
    """Return the URLs of the app's HTTP routes, for the node that this client uses. The best one is first."""
    return session.send(LIST_URLS(session.app, query=urls_query(session)))


def print_urls(session: Session, urls: Iterable[RouteUrl]) -> None:
    """Print one line for each URL. On a node, add the URL that needs no DNS."""
    for url in urls:
        local_text = f" (on this node: {url.local_url})" if url.local_url and session.cluster.host_socket else ""
        print(f"Web URL:  {url.url}{local_text}")


def port_url(session: Session, route: Route) -> str:
    """Return the URL of a TCP or UDP route. Without a domain, it has git's host, because git uses the same router."""
    return f"{route.kind}://{route.domain or session.cluster.git_address.rpartition(':')[0]}:{route.port}"


@click.command("open", cls=CliCommand, example="flynn open /admin")
@click.argument("path", default="", help="Path to append to the URL.")
@with_app
def open_app(session: Session, path: str) -> None:
    """Open the app in a browser, and print its URL.

    A route with a public certificate is preferred. Without a desktop or the variable BROWSER, the URL is only printed.
    """
    best = next((url for url in get_urls(session) if not url.is_wildcard), None)
    if best is None:
        raise NotFound(f"{session.app} has no HTTP route to open", hint="add one with `flynn route add http DOMAIN`")
    url = best.local_url if best.local_url and _has_desktop() and session.cluster.host_socket else best.url
    if path:
        url = f"{url.rstrip('/')}/{path.lstrip('/')}"
    _open_url(url)


@click.command("dashboard", cls=CliCommand, example="flynn dashboard")
@with_cluster
def open_dashboard(session: Session) -> None:
    """Open the dashboard in a browser, and print its URL."""
    origins = session.send(GET_DASHBOARD(query=urls_query(session))).origins
    if not origins:
        raise NotFound("this cluster has no dashboard", hint="run `hostd doctor` on a node to see why")
    _open_url(origins[0])


def _has_desktop() -> bool:
    """Without a desktop, `webbrowser` would start a text browser that takes over the terminal."""
    return sys.platform != "linux" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY")))


def _open_url(url: str) -> None:
    import webbrowser

    print(url, flush=True)
    is_web_url = url.startswith(("http://", "https://"))  # The desktop would open any other scheme, too.
    if is_web_url and (_has_desktop() or os.environ.get("BROWSER")) and not webbrowser.open(url):
        output.print_notice("No browser was found. Open the URL yourself.")
