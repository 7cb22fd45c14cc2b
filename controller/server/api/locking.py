"""Take the app's lock for a request that is an operation by itself, such as a restart."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from controller import tables
from controller.model.changes import AppHold
from controller.model.forks import NewFork
from controller.model.permissions import Permission, check_permission
from controller.model.resources import NewResourceJob
from controller.server.api.routing import ApiEndpoint, ApiHandler, ApiRequest
from controller.state.app_lock import hold_app_lock

WAIT_TIMEOUT_S = 1.0
"""Long enough for another request. After that the client waits, because a request occupies a seat of its caller."""


async def call_with_app_lock(handler: ApiHandler, endpoint: ApiEndpoint, request: ApiRequest[Any]) -> object:
    """Call the handler of an authorized request. Raises `DeploymentInProgress`, with `LOCK_HOLDER_DETAIL`."""
    store, app = request.backend.store.raw, request.target_app
    if _is_exempt(endpoint, request):
        return await handler(request)
    name = request.http.path.get("resource")
    resource = await tables.RESOURCES.get(store, name) if name else None
    app_ids = {*(resource.attachments if resource else ()), *([app.id] if app else [])}
    description = f"{endpoint.handler.__name__.replace('_', ' ')} by {request.principal.name}"
    hold = AppHold(app_ids=tuple(sorted(app_ids)), description=f"the request to {description}")
    async with hold_app_lock(store, hold, timeout_s=WAIT_TIMEOUT_S):
        if app and (current := await tables.APPS.get(store, app.id)):  # The previous holder may have changed it.
            check_permission(request.principal, endpoint.permission, current)
            request = replace(request, target=current)
        return await handler(request)


def _is_exempt(endpoint: ApiEndpoint, request: ApiRequest[Any]) -> bool:
    app, body = request.target_app, request.body
    if endpoint.permission is Permission.APP_DELETE:
        # A review app or a fork is deleted with its data, so nothing stays half done.
        return app is not None and bool(app.fork)
    if isinstance(body, NewResourceJob):
        return not body.takes_app_lock  # An operator needs a console to inspect a migration that hangs.
    return isinstance(body, NewFork) and body.is_from_backup
