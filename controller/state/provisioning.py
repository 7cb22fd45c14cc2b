"""Create apps and their routes."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App, NewApp
from controller.model.errors import AppNotFound
from controller.model.routes import NewRoute
from controller.state import validation
from controller.state.admission.forecast import PlanForecast
from controller.state.store import ControllerStore, add_app, require_app
from controller.tables import APP_NAMES
from discovery import clock
from discovery.client import compare_exists
from discovery.kit.table import Transaction, transact
from router.errors import RouteExists
from router.names import canonical_name, covers_alias_domain
from router.routes import Routes, placeholder_route
from router.settings import read_settings
from router.tables import ROUTES
from router.types import EdgeSettings, Route

ROUTES_PER_APP_MAX = {"http": 2000, "tcp": 100, "udp": 16}
"""The limits by kind of route. All apps share the routers' memory, 501 automatic ports and 64 UDP routes."""


class AppProvisioner:
    """Create apps and routes. An app gets the default route `APP.DOMAIN`, if the cluster has a domain."""

    def __init__(self, store: ControllerStore, routes: Routes, initial_domain: str) -> None:
        self._store = store
        self._routes = routes
        self._initial_domain = initial_domain

    async def edge_settings(self) -> EdgeSettings:
        """Return the routers' settings, with the domain even if the leader has not stored it yet."""
        settings = await read_settings(self._store.raw)
        return replace(settings, domain=settings.domain or self._initial_domain)

    async def create_app(self, new: NewApp, *, team_id: str = "", is_dry_run: bool = False) -> App:
        """Create an app with its default route.

        Raises:
            AppExists: The name or ID is in use.
            RouteExists: Another app has a route for the default domain.
        """
        app = validation.validate_app(new, clock.now_s())
        app = replace(app, team_id=team_id or UNSET)
        domain = (await self.edge_settings()).domain

        async def create(transaction: Transaction) -> App:
            stored = await add_app(transaction, app)
            if stored is app and domain:
                await self._add_default_route(transaction, app, domain)
            return stored

        return await (create(Transaction(self._store.raw)) if is_dry_run else transact(self._store.raw, create))

    async def add_route(self, app: App, new: NewRoute) -> Route:
        """Add a route to an app. Raises `RouteExists`, with the name of the owner in `detail["app"]`."""
        route = validation.build_route(new, app, clock.now_s())

        async def add(transaction: Transaction) -> Route:
            await require_app(transaction, app.id)  # A deletion parks only the routes that exist by then.
            return await self._add(transaction, route, is_default=False)

        return await transact(self._store.raw, add)

    async def predicted_routes(self, forecast: PlanForecast) -> list[Route]:
        """Return all routes as a plan's steps so far would leave them."""
        if forecast.routes is None:
            forecast.routes = list(await self._routes.claims())
        return forecast.routes

    async def check_route(self, app: App, new: NewRoute, forecast: PlanForecast) -> None:
        """Raise what `add_route` would raise, in a transaction that is not committed."""
        routes, route = await self.predicted_routes(forecast), validation.build_route(new, app, clock.now_s())
        routes.append(await self._add(Transaction(self._store.raw), route, is_default=False, forecast=forecast))

    async def _add(
        self, transaction: Transaction, route: Route, *, is_default: bool, forecast: PlanForecast | None = None
    ) -> Route:
        forecast = forecast or PlanForecast()
        try:
            count_max = ROUTES_PER_APP_MAX[route.kind]
            return await self._routes.add_in(
                transaction, route, is_default=is_default, count_max=count_max, claims=forecast.routes
            )
        except RouteExists as error:
            if not error.detail["owner"]:
                raise
            owner = forecast.apps.get(error.detail["owner"]) or await self._find_app(error.detail["owner"])
            name = owner.name if owner else "an app that is being deleted"
            raise RouteExists(f"{error.message}, to {name}", hint=error.hint, app=name) from error

    async def check_domain(self, app: App, domain: str) -> None:
        """Raise `RouteExists` if a normalized domain claims another app's default domain, an alias or a subdomain."""
        settings = await self.edge_settings()
        if covers_alias_domain(domain, settings):
            hint = "choose a wildcard outside the domains that `hostd domain` lists"
            raise RouteExists(f"{domain} matches the names of other apps", hint=hint)
        canonical_domain = canonical_name(domain, settings)
        subdomain, _, suffix = f".{canonical_domain}".rpartition(f".{settings.domain}")
        name = subdomain.rpartition(".")[2]
        if not suffix and name not in ("", app.name) and (owner := await self._find_app(name)) and owner.name == name:
            raise RouteExists(
                f"{domain} belongs to the app {name}", hint="choose a name outside that app's default domain"
            )

    async def _add_default_route(self, transaction: Transaction, app: App, domain: str) -> None:
        route = validation.build_route(NewRoute(domain=f"{app.name}.{domain}"), app, clock.now_s())
        try:
            await self._add(transaction, route, is_default=True)
        except RouteExists as error:
            if error.detail.get("app") != app.name:
                raise
            # An app with this name has just been created. The transaction found the name free, so this condition
            # forces another attempt, even if that app is already gone again.
            transaction.require(compare_exists(APP_NAMES.key(app.name)))

    async def require_readable_routes(self, app: App, matters: Callable[[Route], bool] = lambda _: True) -> None:
        """Raise `RecordUnreadable` for a route that may be the app's. A domain has only one owner."""
        listing, settings = await ROUTES.list(self._store.raw), await self.edge_settings()
        owner_ids = {route.domain: route.owner for route in listing.readable.values() if route.domain}
        for name, error in listing.unreadable.items():
            route = placeholder_route(name)
            if route is None or not matters(route):
                continue
            owner_id = owner_ids.get(route.domain)
            app_name, _, suffix = route.domain.partition(".")
            if owner_id is None and suffix == settings.domain:
                owner_id = await APP_NAMES.get(self._store.raw, app_name)
            if owner_id in (None, app.id):
                raise error

    async def _find_app(self, name_or_id: str) -> App | None:
        try:
            return await self._store.app(name_or_id)
        except AppNotFound:
            return None
