"""Create apps and their routes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App, NewApp
from controller.model.errors import AppNotFound
from controller.model.routes import NewRoute
from controller.state import validation
from controller.state.admission.forecast import PlanForecast
from controller.state.shared_names import AdminCheck, can_share
from controller.state.store import ControllerStore, add_app, require_app
from controller.tables import APP_NAMES, APPS
from discovery import clock
from discovery.client import compare_exists
from discovery.kit.table import Transaction, transact
from hostd import cluster_version
from router.errors import InvalidRoute, RouteExists
from router.names import canonical_name, covers_alias_domain
from router.routes import Routes, SharingRule, placeholder_route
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

    async def add_route(self, app: App, new: NewRoute, is_admin_of: AdminCheck) -> Route:
        """Add a route to an app. Raises `RouteExists`, with the name of the owner in `detail["app"]`."""
        route = validation.build_route(new, app, clock.now_s())

        async def add(transaction: Transaction) -> Route:
            current = await require_app(transaction, app.id)  # A deletion parks only the routes that exist by then.
            return await self._add(transaction, current, route, is_admin_of, PlanForecast())

        return await transact(self._store.raw, add)

    async def move_route(self, route: Route, app: App, service: str, is_admin_of: AdminCheck) -> Route:
        """Transfer a route to another app. Raises `InvalidRoute`, `RouteNotFound`, and what `add_route` raises."""

        async def move(transaction: Transaction) -> Route:
            source = await require_app(transaction, route.owner)
            target = await require_app(transaction, app.id)
            if source.id == target.id or not can_share(source, target):
                raise InvalidRoute(
                    "a route can only move to another app of the same team, and not from or to a fork or a review app",
                    hint="`flynn team move` changes the team of an app",
                )
            forecast = PlanForecast()
            may_share = self._sharing_rule(transaction, target, is_admin_of, forecast)
            count_max = ROUTES_PER_APP_MAX[route.kind]
            async with self._naming_the_owner(forecast):
                return await self._routes.move_in(
                    transaction, route, target.id, service, count_max=count_max, may_share=may_share
                )

        await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_2, "`flynn route move`")
        return await transact(self._store.raw, move)

    async def predicted_routes(self, forecast: PlanForecast) -> list[Route]:
        """Return all routes as a plan's steps so far would leave them."""
        if forecast.routes is None:
            forecast.routes = list(await self._routes.claims())
        return forecast.routes

    async def check_route(self, app: App, new: NewRoute, is_admin_of: AdminCheck, forecast: PlanForecast) -> None:
        """Raise what `add_route` would raise, in a transaction that is not committed."""
        routes, route = await self.predicted_routes(forecast), validation.build_route(new, app, clock.now_s())
        routes.append(await self._add(Transaction(self._store.raw), app, route, is_admin_of, forecast))

    async def _add(
        self, transaction: Transaction, app: App, route: Route, is_admin_of: AdminCheck, forecast: PlanForecast
    ) -> Route:
        may_share = self._sharing_rule(transaction, app, is_admin_of, forecast)
        count_max = ROUTES_PER_APP_MAX[route.kind]
        async with self._naming_the_owner(forecast):
            return await self._routes.add_in(
                transaction, route, count_max=count_max, claims=forecast.routes, may_share=may_share
            )

    def _sharing_rule(
        self, transaction: Transaction, app: App, is_admin_of: AdminCheck, forecast: PlanForecast
    ) -> SharingRule:
        """Return the rule for a route that the caller gives to `app`. A concurrent change of teams fails the commit."""

        async def may_share(_: Route, other: Route) -> bool:
            other_app = forecast.apps.get(other.owner) or await transaction.get(APPS, other.owner)
            if other_app is None or not can_share(app, other_app) or not is_admin_of(other_app):
                return False
            await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_2, "a host name in two apps")
            return True

        return may_share

    @asynccontextmanager
    async def _naming_the_owner(self, forecast: PlanForecast) -> AsyncIterator[None]:
        """Replace the owner's ID in a `RouteExists` with the name of that app."""
        try:
            yield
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
            async with self._naming_the_owner(PlanForecast()):
                await self._routes.add_in(transaction, route, is_default=True)
        except RouteExists as error:
            if error.detail.get("app") != app.name:
                raise
            # An app with this name has just been created. The transaction found the name free, so this condition
            # forces another attempt, even if that app is already gone again.
            transaction.require(compare_exists(APP_NAMES.key(app.name)))

    async def require_readable_routes(self, app: App, matters: Callable[[Route], bool] = lambda _: True) -> None:
        """Raise `RecordUnreadable` for a route that may be the app's, judging by the other routes of its domain."""
        listing, settings = await ROUTES.list(self._store.raw), await self.edge_settings()
        owner_ids = {route.domain: route.owner for route in listing.readable.values() if route.domain}
        owner_ids |= {route.domain: app.id for route in listing.readable.values() if route.owner == app.id}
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
