"""Decide which apps can connect to an app's ports. A *client* is the stored name of a team or of one app."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from controller.model.apps import App, Link, is_system
from controller.model.errors import AppNotFound
from controller.state.ownership import service_owner
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict


def team_client(team_id: str) -> str:
    """Return the client for all apps of a team. An empty ID means the apps without a team."""
    return f"team:{team_id}"


def app_client(app: App) -> str:
    """Return the client for one app. It includes the creation time, because a new app can take a deleted app's ID."""
    return f"app:{app.id}:{app.created_at}"


def clients_of(app: App) -> tuple[str, ...]:
    """Return the clients that an app's jobs act as."""
    return team_client(app.team_id or ""), app_client(app)


def admitted_clients(app: App) -> set[str]:
    """Return the clients that can connect to an app."""
    return {team_client(app.team_id or ""), *(app.allowed_clients or ())}


async def check_new_links(store: ControllerStore, app: App, links: Iterable[Link]) -> None:
    """Raise `Conflict` if a link that the app does not have yet leads to an app that would refuse its connections."""
    for link in links:
        if link not in (app.links or ()) and (name := service_owner(link.service)):
            with suppress(AppNotFound):  # A link's target need not exist yet.
                target = await store.app(name)
                if not is_system(target) and admitted_clients(target).isdisjoint(clients_of(app)):
                    raise Conflict(
                        f"{app.name} cannot link to {name}, which is not in the same team and does not allow it",
                        hint=f"ask an admin of {name} to run `flynn -a {name} network allow {app.name}`",
                    )
