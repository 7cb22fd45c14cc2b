"""The routes, settings, app policies and pages that this router serves.

An unreadable record keeps its last known value. If this router has never read one, it closes whatever the record could
restrict, and serves everything else:

- A route is replaced by its placeholder, so that its requests do not reach a broader route.
- An app without a readable policy is in maintenance.
- Without the settings, a trusted proxy would count as the client. HTTP routes with an allow list get no servers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from msgspec.structs import replace

from discovery.kit.informer import Informers
from router import tables
from router.errors import InvalidCertificate, InvalidRoute
from router.routes import placeholder_route
from router.types import NO_SERVICE, AppPages, AppPolicy, EdgeSettings, Route
from router.validation import validate_route

log = logging.getLogger(__name__)


class EdgeRecords:
    """A live copy of the records. `on_change` follows every change, and `on_route` gets the old and the new route."""

    def __init__(self, on_change: Callable[[], None], on_route: Callable[[Route | None, Route | None], None]) -> None:
        self._on_change = on_change
        self._on_route = on_route
        self.routes: dict[str, Route] = {}
        """The validated routes and the placeholders, by record name."""
        self._by_service: dict[str, dict[str, Route]] = {}
        self._problems: dict[str, tuple[Route, str]] = {}

    def start(self, informers: Informers) -> None:
        """Follow the store."""
        self._stored_routes = informers.of(tables.ROUTES)
        self._settings = informers.of(tables.SETTINGS)
        self._policies = informers.of(tables.POLICIES)
        self._pages = informers.of(tables.PAGES)
        self._stored_routes.subscribe(self._update_route)
        for informer in (self._stored_routes, self._settings, self._policies, self._pages):
            informer.subscribe(lambda _: self._on_change())

    @property
    def settings(self) -> EdgeSettings:
        """The cluster-wide settings."""
        return self._settings.last_known.get("", EdgeSettings())

    @property
    def policies(self) -> dict[str, AppPolicy]:
        """The policies by app ID."""
        return dict.fromkeys(self._policies.unreadable, AppPolicy(is_in_maintenance=True)) | self._policies.last_known

    @property
    def pages(self) -> dict[str, AppPages]:
        """The apps' own pages by app ID."""
        return self._pages.last_known

    def served_routes(self, service: str = "") -> list[Route]:
        """Return the routes for the routing table: all of them, or those that are configured for one service."""
        routes = (self._by_service.get(service, {}) if service else self.routes).values()
        if self._settings.unreadable and not self._settings.last_known:
            return [replace(r, service=NO_SERVICE) if r.kind == "http" and r.allowed_networks else r for r in routes]
        return list(routes)

    def problems(self) -> list[tuple[Route, str]]:
        """Return the stored routes that failed validation, each with the reason."""
        return list(self._problems.values())

    def _update_route(self, name: str) -> None:
        old, new = self.routes.get(name), self._validated_route(name)
        if new is None and name in self._stored_routes.revisions:
            new = old or placeholder_route(name)
        self._on_route(old, new)
        if old:
            del self.routes[name], self._by_service[old.service][name]
            if not self._by_service[old.service]:
                del self._by_service[old.service]
        if new:
            self.routes[name] = self._by_service.setdefault(new.service, {})[name] = new

    def _validated_route(self, name: str) -> Route | None:
        self._problems.pop(name, None)
        stored = self._stored_routes.last_known.get(name)
        if stored is None:
            return None
        try:
            try:
                route = validate_route(stored)
            except InvalidCertificate as error:
                self._problems[name] = stored, f"served without its certificate: {error.message}"
                route = validate_route(replace(stored, certificate="", private_key=""))
        except InvalidRoute as error:
            log.error("the route %r is invalid: %s", name, error.message)
            self._problems[name] = stored, f"not applied: {error.message}"
            return None
        return stored if route == stored else route  # Keep only one copy in memory.
