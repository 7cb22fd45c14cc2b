"""The host names at which the routers serve the dashboard."""

from __future__ import annotations

from controller.model.apps import App, is_system
from controller.model.errors import AppNotFound
from controller.state import domains
from controller.state.store import ControllerStore
from discovery.wire.errors import NotFound
from hostd.client import NodeRecords
from router.names import host_names
from router.settings import read_settings
from router.tables import ROUTES
from router.types import EdgeSettings, Route

DASHBOARD = "dashboard"
"""The name of the system app and of its service."""


async def dashboard_app(store: ControllerStore) -> App | None:
    """Return the system app, if it is installed. In an updated cluster, a user's app may have its name."""
    try:
        app = await store.app(DASHBOARD)
    except AppNotFound:
        return None
    return app if is_system(app) else None


async def dashboard_origins(store: ControllerStore, address: str = "") -> tuple[str, ...]:
    """Return the dashboard's origins (RFC 6454), each as `https://HOST`. There are none while it has no route.

    The first is the one for links. If the cluster has no real domain, that is an alias for the node address `address`,
    or for any node. Raises `Unavailable`.
    """
    nodes = await NodeRecords(store.raw).list()
    settings = domains.with_aliases(await read_settings(store.raw), nodes)
    if (route := await _find_route(store, settings)) is None:
        return ()
    first_name = domains.resolvable_name(route, settings, domains.choose_address(nodes, (), address))
    return tuple(f"https://{name}" for name in dict.fromkeys((first_name, *host_names(route, settings))))


async def require_dashboard_origins(store: ControllerStore) -> tuple[str, ...]:
    """Return at least one origin. Raises `NotFound` or `Unavailable`."""
    if not (origins := await dashboard_origins(store)):
        raise NotFound("this cluster has no dashboard", hint="run `hostd doctor` on a node to see why")
    return origins


async def _find_route(store: ControllerStore, settings: EdgeSettings) -> Route | None:
    """Read the route by its key, because unauthenticated requests must not cause all routes to be listed."""
    app = await dashboard_app(store)
    default_names = [f"{DASHBOARD}.{domain}" for domain in (settings.domain, *settings.previous_domains)]
    for name in [settings.dashboard_domain] if settings.dashboard_domain else default_names:
        route = await ROUTES.get(store.raw, f"http/{name}/")
        if app and route and route.owner == app.id:
            return route
    return None
