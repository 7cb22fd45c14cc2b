"""Decide which apps can connect to an app's ports. A *client* is the stored name of a team, a network or an app."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from controller.model.apps import COMPOSE_PROJECT_META_KEY, TEAM_NETWORK, App, Link, ProcessNetworks, is_system
from controller.model.errors import AppNotFound
from controller.model.names import parse_process_type
from controller.state.ownership import service_owner
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, Invalid
from hostd.types.network import OTHER_TYPES

MEMBERSHIPS_MAX = 128
"""The limit for the networks of all process types of an app. Each can add a firewall rule to every node."""


def team_client(team_id: str) -> str:
    """Return the client for all apps of a team. An empty ID means the apps without a team."""
    return f"team:{team_id}"


def _group_client(app: App) -> str:
    """Return the client for the apps that reach each other by default: those of a fork, or else those of a team."""
    return f"fork:{app.fork.id}" if app.fork else team_client(app.team_id or "")


def app_client(app: App) -> str:
    """Return the client for one app. It includes the creation time, because a new app can take a deleted app's ID."""
    return f"app:{app.id}:{app.created_at}"


def process_client(app: App, type: str = "") -> str:
    """Return the client for one process type of an app with networks, or by default for its other jobs."""
    return f"{app_client(app)}/{type}"


def network_clients(app: App, *networks: ProcessNetworks) -> tuple[str, ...]:
    """Return the clients for networks of an app. The same name means another network in each team or fork."""
    team, names = _group_client(app), sorted({name for item in networks for name in item.names})
    return tuple(team if name == TEAM_NETWORK else f"{team}/{name}" for name in names)


def networks_by_type(app: App) -> dict[str, ProcessNetworks]:
    """Return an app's networks. An unlisted type, which a rollback can bring back, gets what all listed ones have."""
    if not app.networks:
        return {}
    listed = app.networks.values()
    common = ProcessNetworks(
        names=tuple(sorted(set.intersection(*(set(item.names) for item in listed)))),
        is_internal=any(item.is_internal for item in listed),
        closed_resources=tuple(sorted({name for item in listed for name in item.closed_resources})),
    )
    return app.networks | {OTHER_TYPES: common}


def clients_of(app: App) -> tuple[str, ...]:
    """Return the clients that an app's jobs act as, unless their type has networks. The first reaches its databases."""
    own = (process_client(app), *network_clients(app, *app.networks.values())) if app.networks else ()
    return tuple(dict.fromkeys((*own, _group_client(app), app_client(app))))


def admitted_clients(app: App) -> set[str]:
    """Return the clients that can connect to all ports of an app."""
    allowed_clients = () if app.fork else app.allowed_clients or ()
    return {process_client(app) if app.networks else _group_client(app), *allowed_clients}


def check_networks(networks: Mapping[str, ProcessNetworks]) -> None:
    """Raise `ServiceError` if networks are invalid."""
    for type in networks:
        parse_process_type(type)
    if sum(len(item.names) for item in networks.values()) > MEMBERSHIPS_MAX:
        raise Invalid(f"the process types join more than {MEMBERSHIPS_MAX} networks in total", hint="merge some")


def _can_link(app: App, target: App) -> bool:
    project = app.meta.get(COMPOSE_PROJECT_META_KEY)
    if project and (project, app.team_id) == (target.meta.get(COMPOSE_PROJECT_META_KEY), target.team_id):
        return True  # A project's plan is checked before its networks are set.
    admitted = admitted_clients(target).union(network_clients(target, *(target.networks or {}).values()))
    return is_system(target) or not admitted.isdisjoint(clients_of(app))


async def check_new_links(store: ControllerStore, app: App, links: Iterable[Link]) -> None:
    """Raise `Conflict` if a link that the app does not have yet leads to an app that would refuse its connections."""
    for link in links:
        if link not in (app.links or ()) and (name := service_owner(link.service)):
            with suppress(AppNotFound):  # A link's target need not exist yet.
                target = await store.app(name)
                if not _can_link(app, target):
                    scope = "network" if target.team_id == app.team_id else "team"
                    raise Conflict(
                        f"{app.name} cannot link to {name}, which is not in the same {scope} and does not allow it",
                        hint=f"ask an admin of {name} to run `flynn -a {name} network allow {app.name}`",
                    )
