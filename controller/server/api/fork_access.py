"""Keep a fork closed until its data is masked, and keep its restrictions out of reach of roles on the fork alone."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from controller import tables
from controller.model.apps import App, AppChange, is_allowed_to, is_worker
from controller.model.auth import PrincipalKind
from controller.model.deployments import NewDeployment
from controller.model.forks import ForkAllowance
from controller.model.formations import Scale
from controller.model.permissions import Permission
from controller.model.resources import NewResource
from controller.server.api.routing import ApiEndpoint, ApiRequest
from controller.server.api.targets import app_by_id, resource_owners
from controller.state.ownership import service_owner
from discovery.wire.errors import Conflict, Forbidden

_PERMISSIONS_OF_ORIGINALS = {
    Permission.APP_RENAME,
    Permission.DRAIN_WRITE,
    Permission.FORMATION_AUTOSCALE,
    Permission.MEMBER_WRITE,
    Permission.NETWORK_WRITE,
    Permission.ROUTE_WRITE,
    Permission.WEBHOOK_WRITE,
}
"""These open a fork or let its data out, so the caller must also hold them on the apps that it copies."""
_EARLY_PERMISSIONS = {Permission.APP_DELETE, Permission.CHANGE_MANAGE}
"""Besides reads, only these apply to a fork whose data is not yet copied and masked."""


async def check_request(endpoint: ApiEndpoint, request: ApiRequest[Any]) -> None:
    """Raise `Conflict` or `Forbidden` if an authorized request would bypass the mask or a restriction of a fork."""
    is_read = endpoint.method == "GET" and endpoint.kind != "websocket"
    if is_read or endpoint.permission in _EARLY_PERMISSIONS:
        return
    for involved in filter(None, [request.target_app, *await _resource_owners(request)]):
        await _check_prepared(request, involved)
    if (app := request.target_app) is None or not app.fork:
        return
    if endpoint.permission in _PERMISSIONS_OF_ORIGINALS:
        await check_on_originals(request, endpoint.permission)
    match body := request.body:
        case AppChange() if await _changes_reach(request, app.fork.id, body):
            await check_on_originals(request, Permission.APP_UPDATE)
        case Scale() | NewDeployment():
            await _check_workers(request, body.release_id, body.processes)
        case _ if endpoint.permission is Permission.FORMATION_AUTOSCALE and endpoint.method == "PUT":
            await _check_workers(request, "", {request.http.path["type"]: 1})


async def check_on_originals(request: ApiRequest[Any], permission: Permission) -> None:
    """Raise `Forbidden` unless the caller holds a permission on every app that the request's fork copies."""
    app, store = request.app, request.backend.store
    record = await tables.FORKS.get(store.raw, app.fork.id) if app.fork else None
    for original_id in record.app_ids if record else [app.parent_id]:
        if not request.can(permission, await app_by_id(store, original_id)):
            raise Forbidden(
                f"{app.name} is a fork, so this needs the permission {permission} on the apps that it copies",
                hint="ask the person who created the fork",
            )


async def _resource_owners(request: ApiRequest[Any]) -> list[App | None]:
    source = request.body.source if isinstance(request.body, NewResource) else None
    name = source.resource if source else request.http.path.get("resource")
    resource = await tables.RESOURCES.get(request.backend.store.raw, name) if name else None
    return await resource_owners(request.backend.store, resource) if resource and resource.review_app_id else []


async def _check_prepared(request: ApiRequest[Any], app: App) -> None:
    if app.fork and not app.fork.is_ready:
        record = await tables.FORKS.get(request.backend.store.raw, app.fork.id)
        if record and not record.is_prepared:
            hint = f"wait for `flynn change follow {record.change_id}`"
            raise Conflict(f"the data of the fork {app.name} is still being copied or masked", hint=hint)


async def _changes_reach(request: ApiRequest[Any], fork_id: str, change: AppChange) -> bool:
    """Return whether a change alters the app's networks, or adds a link that leaves the fork."""
    # A commit's review copy has no copied data, and its compose file decides its networks, which stay within the fork.
    is_commit = request.principal.kind is PrincipalKind.COMMIT
    if change.networks is not None and change.networks != (request.app.networks or {}) and not is_commit:
        return True
    new_links = [link for link in change.links or () if link.service and link not in (request.app.links or ())]
    own_names = {app.name for app in await request.backend.forks.apps_of(fork_id)} if new_links else set()
    return any(service_owner(link.service) not in own_names for link in new_links)


async def _check_workers(request: ApiRequest[Any], release_id: str, counts: Mapping[str, int]) -> None:
    app = request.app
    if is_allowed_to(app, ForkAllowance.WORKERS) or not any(counts.values()) or not (release_id or app.release_id):
        return
    release = await request.backend.store.release(app.id, release_id or app.release_id)
    for type, process in release.processes.items():
        if counts.get(type) and is_worker(app, type, process):
            hint = f"someone who may fork the original can run `flynn fork allow {app.name} workers`"
            raise Forbidden(f"{app.name} is a fork, so its worker {type} is off", hint=hint)
