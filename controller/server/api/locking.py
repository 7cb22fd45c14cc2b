"""Take the app's lock for a request that is an operation by itself, such as a restart."""

from __future__ import annotations

from typing import Any

from controller import tables
from controller.model.apps import REVIEW_PARENT_META_KEY
from controller.model.changes import AppHold
from controller.model.permissions import Permission
from controller.server.api.routing import ApiEndpoint, ApiHandler, ApiRequest
from controller.state.app_lock import hold_app_lock

WAIT_TIMEOUT_S = 1.0
"""Long enough for another request. After that the client waits, because a request occupies a seat of its caller."""


async def call_with_app_lock(handler: ApiHandler, endpoint: ApiEndpoint, request: ApiRequest[Any]) -> object:
    """Call the handler of an authorized request. Raises `DeploymentInProgress`, with `LOCK_HOLDER_DETAIL`."""
    store, app = request.backend.store.raw, request.target_app
    if app and endpoint.permission is Permission.APP_DELETE and REVIEW_PARENT_META_KEY in app.meta:
        return await handler(request)  # A review app or a fork is deleted with its data, so nothing stays half done.
    name = request.http.path.get("resource")
    resource = await tables.RESOURCES.get(store, name) if name else None
    app_ids = {*(resource.attachments if resource else ()), *([app.id] if app else [])}
    description = f"{endpoint.handler.__name__.replace('_', ' ')} by {request.principal.name}"
    hold = AppHold(app_ids=tuple(sorted(app_ids)), description=f"the request to {description}")
    async with hold_app_lock(store, hold, timeout_s=WAIT_TIMEOUT_S):
        return await handler(request)
