"""Give a controller without a bootstrap the records from which it derives the dashboard's origins."""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.apps import App
from controller.state.store import ControllerStore
from router.routes import Routes
from router.settings import update_settings
from router.types import Route


async def add_dashboard_route(store: ControllerStore, host: str = "dashboard.localhost") -> str:
    """Create the system app with a route for `host`, and return its origin."""
    app = await store.create_app(App(id="id-dashboard", name="dashboard", meta={"system": "true"}))
    await Routes(store.raw).add(Route(id="http/dashboard", kind="http", service="dashboard", owner=app.id, domain=host))
    await update_settings(store.raw, lambda settings: replace(settings, dashboard_domain=host))
    return f"https://{host}"
