"""Refuse changes to a suspended app, except those with which a cluster admin repairs or deletes it."""

from __future__ import annotations

from typing import Any

from controller.model.apps import App, is_system
from controller.model.auth import RoleChoice
from controller.model.errors import AppSuspended
from controller.model.permissions import Permission, has_role
from controller.server.api.routing import ApiEndpoint, ApiRequest
from controller.server.api.tenancy import is_root_transfer
from hostd.tables import SUSPENSIONS

_UNAFFECTED_PERMISSIONS = {
    Permission.CHANGE_MANAGE,
    Permission.GRANT_WRITE,
    Permission.MEMBER_WRITE,
    Permission.RESOURCE_ADMINISTER,
}
"""Changes must stay cancellable, access must stay revocable, and a database may also serve other apps."""
_REPAIR_PERMISSIONS = {
    Permission.APP_DELETE,
    Permission.APP_MOVE,
    Permission.APP_PURGE,
    Permission.APP_RESTORE,
    Permission.APP_UPDATE,
    Permission.DRAIN_WRITE,
    Permission.FORMATION_AUTOSCALE,
    Permission.FORMATION_SCALE,
    Permission.JOB_ATTACH,
    Permission.JOB_EXEC,
    Permission.JOB_STOP,
    Permission.MAINTENANCE_WRITE,
    Permission.NETWORK_WRITE,
    Permission.RELEASE_CREATE,
    Permission.RELEASE_SET_CURRENT,
    Permission.REPOSITORY_RESET,
    Permission.ROUTE_WRITE,
    Permission.SCHEDULE_WRITE,
    Permission.WEBHOOK_WRITE,
}
"""These need no new job."""


async def check_request(endpoint: ApiEndpoint, request: ApiRequest[Any]) -> None:
    """Raise `AppSuspended` if a suspension forbids an authorized request."""
    app, is_read = request.target_app, endpoint.method == "GET" and endpoint.kind != "websocket"
    if app is None or is_read or is_system(app) or endpoint.permission in _UNAFFECTED_PERMISSIONS:
        return
    await _check_app(endpoint, request, app)
    if endpoint.permission is Permission.APP_DELETE:  # This purges the review apps and forks.
        for review_app in await request.backend.store.forks_of(app.id):
            await _check_app(endpoint, request, review_app)


async def _check_app(endpoint: ApiEndpoint, request: ApiRequest[Any], app: App) -> None:
    if await request.backend.store.raw.get(SUSPENSIONS.key(app.id)) is None:
        return
    hint = f"the cluster's operator can run `hostd resume {app.name}` as root on a node"
    if has_role(request.principal, RoleChoice(role="admin")):
        if endpoint.permission in _REPAIR_PERMISSIONS or is_root_transfer(request):
            return
        if endpoint.permission is Permission.DEPLOYMENT_CREATE:
            formation = await request.backend.store.formation(app.id, app.release_id)
            if not formation.processes and not any(request.body.processes.values()):
                return  # Without jobs, a deployment only switches the release.
            hint = f"scale it to 0 first, or run `hostd resume {app.name}` as root on a node"
    raise AppSuspended(f"app {app.name} is suspended", hint=hint)
