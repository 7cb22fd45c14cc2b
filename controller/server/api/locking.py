"""Take the app's lock for a request that is an operation by itself, such as a restart."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from controller import tables
from controller.model.changes import AppHold
from controller.model.permissions import check_permission
from controller.server.api.routing import ApiEndpoint, ApiHandler, ApiRequest
from controller.state.app_lock import hold_app_lock

WAIT_TIMEOUT_S = 1.0
"""Long enough for another request. After that the client waits, because a request occupies a seat of its caller."""


async def call_with_app_lock(handler: ApiHandler, endpoint: ApiEndpoint, request: ApiRequest[Any]) -> object:
    """Call the handler of an authorized request. Raises the errors of `hold_app_lock`."""
    store, app = request.backend.store.raw, request.target_app
    if callable(endpoint.takes_app_lock) and not endpoint.takes_app_lock(request):
        return await handler(request)
    name = request.http.path.get("resource")
    resource = await tables.RESOURCES.get(store, name) if name else None
    app_ids = {*(resource.attachments if resource else ()), *([app.id] if app else [])}
    description = f"{endpoint.handler.__name__.replace('_', ' ')} by {request.principal.name}"
    hold = AppHold(app_ids=tuple(sorted(app_ids)), description=f"the request to {description}")
    async with hold_app_lock(store, hold, timeout_s=WAIT_TIMEOUT_S, despite=endpoint.despite):
        if app and (current := await tables.APPS.get(store, app.id)):  # The previous holder may have changed it.
            check_permission(request.principal, endpoint.permission, current)
            request = replace(request, target=current)
        return await handler(request)
