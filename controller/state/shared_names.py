"""Decide which apps may share a host name.

A host name belongs to a team, and the apps without a team count as one. Whichever app has a route for a name can answer
its visitors and read their cookies. A new route for a shared name therefore needs an admin of every app that it shares
the name with. `Route.shared_with` stores that decision, so that an undo or a restore can repeat it without a caller.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from controller import tables
from controller.model.apps import App, is_system
from discovery.client import Store
from discovery.kit.table import Transaction
from discovery.wire.errors import Conflict, Forbidden
from router.names import covers
from router.routes import Routes, SharingRule
from router.tables import LAST_ADDED
from router.types import Route

AdminCheck = Callable[[App], bool]
"""Returns whether the caller may change the routes of an app."""


def can_share(app: App, other: App) -> bool:
    """Return whether two apps are in one team, and neither is a fork, a review app or a system app."""
    return app.team_id == other.team_id and not any(item.fork or is_system(item) for item in (app, other))


def were_shared(route: Route, other: Route) -> bool:
    """Return whether one of two routes for a name was admitted while the app of the other had that name."""
    return other.owner in (route.shared_with or ()) or route.owner in (other.shared_with or ())


def restoring_rule(transaction: Transaction, app: App) -> SharingRule:
    """Return the rule for an app's earlier route: it may share what it shared before, unless a team has changed."""

    async def may_share(route: Route, other: Route) -> bool:
        other_app = await transaction.get(tables.APPS, other.owner) if were_shared(route, other) else None
        return other_app is not None and can_share(app, other_app)

    return may_share


def _covered_partners(route: Route, routes: Iterable[Route]) -> list[Route]:
    """Return the routes of other apps that share the domain of `route`, or a name below it if it is a wildcard."""
    return [other for other in routes if were_shared(route, other) and covers(route.domain, other.domain)]


async def check_certificate_change(
    store: Store, app_id: str, name: str, routes: Sequence[Route], is_admin_of: AdminCheck
) -> None:
    """Raise `Forbidden` unless the caller administers every app that would serve an app's certificate for `name`."""
    own_routes = [route for route in routes if (route.owner, route.domain) == (app_id, name)]
    for other_id in {other.owner for route in own_routes for other in _covered_partners(route, routes)}:
        other_app = await tables.APPS.get(store, other_id)
        if other_app and not is_admin_of(other_app):
            raise Forbidden(
                f"{name} is shared with another app, which would get this certificate too",
                hint="ask an admin of all apps that share the name",
            )


async def check_can_leave_team(transaction: Transaction, app: App) -> None:
    """Raise `Conflict` if an app shares a host name. The transaction fails if a route is added meanwhile."""
    await transaction.exists(LAST_ADDED)
    routes = await Routes(transaction.store).list()
    own_routes = [route for route in routes if route.owner == app.id]
    for route in routes:
        if _covered_partners(route, routes if route.owner == app.id else own_routes):
            raise Conflict(
                f"{app.name} shares {route.domain} with another app of its team",
                hint="first give all routes of that name to one app, with `flynn route move`",
            )
