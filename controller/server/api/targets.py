"""Find the app or team that a request acts on. An object that the caller may not see is reported as missing."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from controller import tables
from controller.model.apps import App
from controller.model.auth import PrincipalKind, Team
from controller.model.changes import StoredChange
from controller.model.endpoints.changes import CANCEL_CHANGE
from controller.model.permissions import AccessTarget, Permission
from controller.model.resources import Resource
from controller.server.api.routing import ApiEndpoint, ApiRequest
from controller.server.auth.directory import team_not_found
from controller.server.changes.engine.records import change_not_found, read_change
from controller.state.deployments import deployment_not_found
from controller.state.resources.records import find_resource, resource_not_found
from controller.state.store import ControllerStore, app_not_found
from controller.state.trash import deleted_app_not_found
from discovery.errors import RecordUnreadable
from discovery.wire.errors import NotFound


async def resolve_target(endpoint: ApiEndpoint, request: ApiRequest[Any]) -> AccessTarget:
    """Return the target of a request, and note it in the audit entry. Raises a subclass of `NotFound`."""
    target, error_if_hidden = await _find_target(endpoint, request)
    if isinstance(target, Team):
        request.audit.team_id = target.id
    else:
        request.audit.app = target
    if error_if_hidden:
        request.check_visible([target], error_if_hidden)
    return target


async def _find_target(endpoint: ApiEndpoint, request: ApiRequest[Any]) -> tuple[AccessTarget, NotFound | None]:
    backend, path = request.backend, request.http.path
    if name := path.get("app"):
        return await backend.store.app(name), app_not_found(name)
    if name := path.get("deleted_app"):
        return (await backend.trash.get(name)).app, deleted_app_not_found(name)
    if name := path.get("deployment"):
        stored = await tables.APPS.get(backend.store.raw, (await backend.deployments.get(name)).app_id)
        if stored is None:
            raise deployment_not_found(name)
        return stored, deployment_not_found(name)
    if name := path.get("change"):
        record = await read_change(backend.store.raw, name)
        app = await app_by_id(backend.store, record.change.app_id) if record.change.app_id else None
        if endpoint.path == CANCEL_CHANGE.path.template and (held_app := await _held_app(request, record)):
            return held_app, None
        return app, None if can_see_change(request, record, app) else change_not_found(name)
    if name := path.get("team"):
        return (await backend.directory.read()).team(name), team_not_found(name)
    if name := path.get("resource"):
        owners = await resource_owners(backend.store, find_resource(await backend.resources.inventory.read(), name))
        return max(owners, key=lambda app: request.can(Permission.APP_READ, app)), resource_not_found(name)
    # Only an endpoint that declares the parameter limits its response to that app.
    if "app" in endpoint.query and (name := request.http.query.get("app")):
        return await backend.store.app(name), app_not_found(name)
    return None, None


async def _held_app(request: ApiRequest[Any], record: StoredChange) -> App | None:
    """Return an app that the caller may deploy, and whose later changes wait for this one."""
    apps = (app for app in await request.backend.store.apps() if app.id in record.queues)
    return next((app for app in apps if request.can(Permission.DEPLOYMENT_CREATE, app)), None)


def is_own_change(request: ApiRequest[Any], record: StoredChange) -> bool:
    """Return whether the caller submitted a change. An API token may have fewer rights than its user's other ones."""
    caller, submitter = request.principal, record.submitter
    if caller.kind is PrincipalKind.USER:
        return caller.user_id == submitter.user_id
    return (caller.name, caller.token_id) == (submitter.name, submitter.token_id)


def can_see_change(request: ApiRequest[Any], record: StoredChange, app: App | None) -> bool:
    """A change is visible with its app. One without an app is visible to its submitter and to cluster-wide roles."""
    return request.can(Permission.APP_READ, app) or (app is None and is_own_change(request, record))


async def resource_owners(store: ControllerStore, resource: Resource) -> list[App | None]:
    """Return the apps that use a resource, or else its last one. `None`, the cluster, stands for a purged app."""
    return [await app_by_id(store, app_id) for app_id in resource.attachments or [resource.last_app_id]]


async def app_by_id(store: ControllerStore, app_id: str) -> App | None:
    """Return a readable app that exists or can be restored. Only a role on the whole cluster covers `None`."""
    with suppress(RecordUnreadable):
        if app := await tables.APPS.get(store.raw, app_id):
            return app
        if deleted := await tables.TRASH.get(store.raw, app_id):
            return deleted.app
    return None
