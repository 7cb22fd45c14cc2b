"""Maintain the dashboard's app record and its route.

A cluster that is older than the dashboard may have a user's app or route with its name. That app keeps the name, and
`hostd doctor` explains why there is no dashboard.
"""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.apps import App
from controller.model.errors import AppExists
from controller.model.routes import NewRoute
from controller.state import validation
from controller.state.dashboard import DASHBOARD, dashboard_app
from controller.state.store import ControllerStore
from discovery import clock
from hostd.problems import publish_problems
from hostd.types.conditions import Condition
from router.errors import RouteExists
from router.routes import Routes
from router.settings import read_settings, update_settings


async def claim_names(store: ControllerStore, app: App, initial_domain: str) -> Condition | None:
    """Create the app and its route. If a name is taken, publish that problem and return it."""
    settings = await read_settings(store.raw)
    try:
        await store.create_app(app)
        await set_route(store, app, settings.domain or initial_domain, settings.dashboard_domain)
    except AppExists:
        return await publish_problem(
            store,
            f"The dashboard is not installed, because an app is named {DASHBOARD}.",
            f"Run `flynn -a {DASHBOARD} rename NAME`, and then `hostd bootstrap`.",
        )
    except RouteExists as error:
        return await publish_problem(
            store,
            f"The dashboard has no host name, because {error.message}.",
            "Run `hostd domain dashboard HOST`, or remove that route and run `hostd domain dashboard --reset`.",
        )
    return None


async def set_route(store: ControllerStore, app: App, cluster_domain: str, separate_domain: str) -> None:
    """Serve the dashboard only at `separate_domain`, or under the cluster's domain if that is empty. Safe to repeat.

    Raises:
        RouteExists: Another app has the name. Nothing has changed.
    """
    routes, name = Routes(store.raw), separate_domain or f"{DASHBOARD}.{cluster_domain}"
    old_routes = await routes.list(app.id)
    if all(route.domain != name for route in old_routes):
        new = NewRoute(domain=name, service=DASHBOARD, https_redirect="on")
        try:
            await routes.add(validation.build_route(new, app, clock.now_s()), is_default=not separate_domain)
        except RouteExists as error:
            owner = {other.id: other.name for other in await store.apps()}.get(error.detail["owner"], "(deleted)")
            raise RouteExists(f"{error.message} to app {owner}", hint=error.hint, app=owner) from error
    await update_settings(store.raw, lambda settings: replace(settings, dashboard_domain=separate_domain))
    for route in old_routes:
        if route.domain != name:
            await routes.remove(route.id)
    await publish_problems(store.raw, DASHBOARD, [])


async def release_names(store: ControllerStore) -> None:
    """Delete the app and its route, so that the apps of an older backup can have their names."""
    message = "The dashboard is not installed, because a restore is running or was interrupted."
    await publish_problem(store, message, "If the apps have been restored, run `hostd bootstrap`.")
    if app := await dashboard_app(store):
        await Routes(store.raw).remove_owned(app.id)
        await store.delete_app(app)


async def publish_problem(store: ControllerStore, message: str, hint: str) -> Condition:
    """Have `hostd doctor` report a problem until `set_route` next succeeds."""
    problem = Condition(DASHBOARD, message, hint)
    await publish_problems(store.raw, DASHBOARD, [problem])
    return problem
