"""Record the rename of an app, and derive its new routes. `controller.loops.rollouts.rename` describes the steps."""

from __future__ import annotations

from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.deployments import Deployment, RenamePlan
from controller.model.errors import AppExists
from controller.model.names import parse_app_name
from controller.model.releases import Release
from controller.state import grants, ownership, shared_variables
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore, new_id
from discovery import clock
from discovery.client import compare_missing
from discovery.kit.table import Transaction
from discovery.types import Put
from discovery.wire.errors import Conflict, Invalid
from router.errors import InvalidRoute, RouteExists
from router.names import cluster_suffix
from router.routes import Routes, find_conflict, route_key, route_name
from router.settings import read_settings
from router.tables import LAST_ADDED, ROUTES
from router.types import UNKNOWN_OWNER, EdgeSettings, Route
from router.validation import validate_route

MOVED_ROUTES_MAX = 60
"""Each moved route takes two of a transaction's 128 operations."""


def renamed_route(route: Route, rename: RenamePlan, settings: EdgeSettings) -> Route:
    """Return a route with the new service. `OLD.DOMAIN`, its aliases and the names below them get the new name."""

    def renamed_host(name: str) -> str:
        suffix = cluster_suffix(name, settings)
        if suffix and f".{name}".endswith(f".{rename.old_name}.{suffix}"):
            return name.removesuffix(f"{rename.old_name}.{suffix}") + f"{rename.new_name}.{suffix}"
        return name

    if (domain := renamed_host(route.domain)) != route.domain:
        route = replace(route, domain=domain, certificate="", private_key="")
    service = ownership.renamed_service(route.service, rename.new_name)
    return replace(route, service=service, redirect_host=renamed_host(route.redirect_host))


async def move_default_routes(
    store: ControllerStore, transaction: Transaction, app_id: str, rename: RenamePlan
) -> None:
    """Move the routes whose domain changes. Raises `RouteExists`, `InvalidRoute` or `RecordUnreadable`."""
    await transaction.exists(LAST_ADDED)
    transaction.add(Put(LAST_ADDED.key(), app_id.encode()))
    routes, settings = await Routes(store.raw).claims(), await read_settings(store.raw)
    moved_count = 0
    for claim in routes:
        is_affected = claim.owner in (app_id, UNKNOWN_OWNER)
        if not is_affected or renamed_route(claim, rename, settings).domain == claim.domain:
            continue
        name = route_key(claim).removeprefix(ROUTES.prefix)
        route = await transaction.get(ROUTES, name)
        if route is None or route.owner != app_id:
            continue
        new_route = validate_route(renamed_route(route, rename, settings))
        is_default = new_route.domain.startswith(f"{rename.new_name}.")
        if conflict := await find_conflict(new_route, routes, settings, is_default=is_default):
            hint = "remove that route first, or choose another name"
            raise RouteExists(f"{route_name(conflict)} is already routed", hint=hint)
        moved_count += 1
        if moved_count > MOVED_ROUTES_MAX:  # They move together, because some paths may protect others.
            message = f"{rename.old_name} has more than {MOVED_ROUTES_MAX} routes under its default domain"
            raise InvalidRoute(message, hint="remove some, and add them again after the rename")
        transaction.delete(ROUTES, name)
        value = ROUTES.encode(new_route, replacing=await transaction.value(ROUTES, name))
        transaction.add(Put(route_key(new_route), value))


async def begin_rename(store: ControllerStore, app: App, name: str) -> Deployment:
    """Reserve the name and record the rename.

    Raises:
        Invalid: The name is malformed or unchanged.
        AlreadyExists: The name or its domain is in use.
        Conflict: A deployment, a push or a restore of the app is in progress, or an app refers to its URL.
        GrantMissing: The current release could not start its jobs.
    """
    deployments = DeploymentStore(store)
    await store.raise_guard_failure(app.id, "")
    app, formations, guards = await deployments.read_for_planning(app.id, "")
    if parse_app_name(name) == app.name:
        raise Invalid(f"the app is already named {name}", hint="choose another name")
    if app.release_id:
        await grants.check_release(store, app, await store.release(app.id, app.release_id))
    await shared_variables.check_unused(store, app.team_id or "", [shared_variables.url_key(app.name)])
    name_error = AppExists(f"an app named {name} already exists", hint="choose another name")
    busy_error = Conflict(f"a push or a restore of {app.name} is in progress", hint="try again when it has finished")
    for key, error in {
        tables.APP_NAMES.key(name): name_error,
        tables.APPS.key(name): name_error,
        tables.TRASH.key(name): name_error,
        tables.PUSH_LOCKS.key(app.id): busy_error,
        tables.RESTORE_JOURNALS.key(app.id): busy_error,
        tables.ROUTE_MOVES.key(app.id): busy_error,  # A parked route would not be checked for conflicts.
    }.items():
        if await store.raw.get(key):
            raise error
        guards.append(compare_missing(key))
    rename = RenamePlan(old_name=app.name, new_name=name)
    await move_default_routes(store, Transaction(store.raw), app.id, rename)  # Only a check: it is never committed.
    counts = formations[0].processes if formations else {}
    deployment = Deployment(
        id=new_id(),
        app_id=app.id,
        old_release_id=app.release_id,
        new_release_id=(await _create_release(store, app, rename)).id if app.release_id else "",
        status="pending",
        timeout_s=app.deploy_timeout_s,
        processes=counts,
        old_processes=counts,
        rename=rename,
        created_at=clock.now_s(),
    )
    if not await deployments.begin(app, deployment, guards):
        raise Conflict(f"{app.name} changed while the rename was planned", hint="try again", retry=True)
    return deployment


async def _create_release(store: ControllerStore, app: App, rename: RenamePlan) -> Release:
    name, settings = rename.new_name, await read_settings(store.raw)
    routes = [renamed_route(route, rename, settings) for route in await Routes(store.raw).list(app.id)]
    release = await shared_variables.with_own_values(store, await store.release(app.id, app.release_id), routes)
    return await store.create_release(
        replace(
            release.with_reason(f"rename to {name}"),
            id=new_id(),
            processes=ownership.renamed_processes(release.processes, name),
            rollback_to=0,
            created_at=clock.now_s(),
        )
    )
