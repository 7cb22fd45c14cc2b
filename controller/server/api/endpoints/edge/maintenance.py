"""Handlers for an app's maintenance mode."""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.endpoints.maintenance import GET_MAINTENANCE, SET_MAINTENANCE
from controller.model.routes import Maintenance
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.store import event_put
from router.settings import read_policy, update_policy

endpoints = EndpointGroup()


@endpoints.add(GET_MAINTENANCE)
async def get_maintenance(request: ApiRequest[None]) -> Maintenance:
    """Get whether an app is in maintenance mode."""
    policy = await read_policy(request.backend.store.raw, request.app.id)
    return Maintenance(is_enabled=policy.is_in_maintenance)


@endpoints.add(SET_MAINTENANCE)
async def set_maintenance(request: ApiRequest[Maintenance]) -> Maintenance:
    """Turn an app's maintenance mode on or off."""
    store, app, maintenance = request.backend.store, request.app, request.body
    await update_policy(store.raw, app.id, lambda policy: replace(policy, is_in_maintenance=maintenance.is_enabled))
    await store.add_events([event_put("maintenance", app.id, app.id, maintenance)])
    return maintenance
