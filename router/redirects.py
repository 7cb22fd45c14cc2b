"""Find routes whose redirects would never end. All functions are pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from router.errors import InvalidRoute
from router.names import WILDCARD_LABELS_MAX, canonical_name
from router.routes import route_name
from router.types import EdgeSettings, Route

REDIRECTS_MAX = 20
"""Browsers give up after this many redirects. Source: the Fetch standard, "HTTP-redirect fetch"."""
CHECKED_PATHS_MAX = 100
"""Bounds the work that one request can cause. A loop that only a further path has is not found."""


def check_no_loop(route: Route, routes: Iterable[Route], settings: EdgeSettings) -> None:
    """Raise `InvalidRoute` if a request that `route` redirects would come back to it.

    `route` must be validated. It replaces the one in `routes` that has its domain and path.
    """
    if not route.redirect_host:
        return
    routes_by_key = {other.domain + other.path: other for other in (*routes, route) if other.kind == "http"}
    # A redirect keeps the path, so a route for a longer path can send some of the requests back.
    paths = {other.path for other in routes_by_key.values() if other.redirect_host}
    for path in sorted(path for path in paths if path.startswith(route.path))[:CHECKED_PATHS_MAX]:
        chain = [route]
        while chain[-1].redirect_host and len(chain) <= REDIRECTS_MAX:
            target = _serving_route(chain[-1].redirect_host, path, routes_by_key, settings)
            if target is None:
                break
            if target is route:
                raise _loop_error(chain)
            chain.append(target)


def _serving_route(host: str, path: str, routes_by_key: Mapping[str, Route], settings: EdgeSettings) -> Route | None:
    """Return the route that a router would select: by name, then by alias, then by the nearest wildcard."""
    labels = host.split(".")
    wildcards = [".".join(("*", *labels[start:])) for start in range(1, len(labels))][:WILDCARD_LABELS_MAX]
    prefixes = [path[: index + 1] for index, character in enumerate(path) if character == "/"]
    for name in (host, canonical_name(host, settings), *wildcards):
        for prefix in reversed(prefixes):
            if name + prefix in routes_by_key:
                return routes_by_key[name + prefix]
    return None


def _loop_error(chain: list[Route]) -> InvalidRoute:
    steps = ", and ".join(f"{route_name(route)} redirects to {route.redirect_host}" for route in chain)
    hint = f"first give {chain[0].redirect_host} a route without a redirect, or redirect to another host"
    return InvalidRoute(f"the redirects would never end: {steps}", hint=hint)
