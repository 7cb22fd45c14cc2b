"""Endpoints for the persistent volumes of an app."""

from __future__ import annotations

from controller.api.routing import ApiRequest, EndpointGroup
from controller.auth.permissions import Permission
from controller.types import (
    AppVolume,
    MoveVolume,
)

endpoints = EndpointGroup()


@endpoints.add("GET", "/apps/{app}/volumes", Permission.VOLUME_READ)
async def list_volumes(request: ApiRequest[None]) -> list[AppVolume]:
    """List an app's volumes."""
    await request.backend.jobs.wait_for_hosts()
    return await request.backend.volumes.list_volumes(request.app)


@endpoints.add("POST", "/apps/{app}/volumes/{volume}/reset", Permission.VOLUME_WRITE)
async def reset_volume(request: ApiRequest[None]) -> None:
    """Replace a volume with an empty one."""
    await request.backend.jobs.wait_for_hosts()
    await request.backend.volumes.reset(request.app, request.http.path["volume"])


@endpoints.add("PUT", "/apps/{app}/volumes/{volume}/node", Permission.VOLUME_WRITE)
async def move_volume(request: ApiRequest[MoveVolume]) -> list[AppVolume]:
    """Start moving a volume to another node."""
    await request.backend.jobs.wait_for_hosts()
    return await request.backend.volumes.move(request.app, request.http.path["volume"], request.body.host_id)
