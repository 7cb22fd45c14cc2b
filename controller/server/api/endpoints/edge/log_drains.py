"""Endpoints for the log drains of an app, and of the whole cluster."""

from __future__ import annotations

from controller.loops import log_drains
from controller.model.logs import LogDrainInfo, NewLogDrain
from controller.model.permissions import Permission
from controller.server.api.routing import ApiRequest, EndpointGroup

endpoints = EndpointGroup()


@endpoints.add("GET", "/apps/{app}/drains", Permission.DRAIN_READ)
async def list_drains(request: ApiRequest[None]) -> list[LogDrainInfo]:
    """List an app's log drains with their status."""
    return await log_drains.list_drains(request.backend.store, request.backend.hosts, request.app.id)


@endpoints.add("POST", "/apps/{app}/drains", Permission.DRAIN_WRITE)
async def add_drain(request: ApiRequest[NewLogDrain]) -> LogDrainInfo:
    """Send an app's future log lines to a receiver."""
    return await log_drains.add_drain(request.backend.store, request.app.id, request.body)


@endpoints.add("DELETE", "/apps/{app}/drains/{drain}", Permission.DRAIN_WRITE)
async def remove_drain(request: ApiRequest[None]) -> None:
    """Remove a log drain of an app."""
    await log_drains.remove_drain(request.backend.store, request.app.id, request.http.path["drain"])


@endpoints.add("GET", "/drains", Permission.CLUSTER_DRAIN_MANAGE)
async def list_cluster_drains(request: ApiRequest[None]) -> list[LogDrainInfo]:
    """List the cluster-wide log drains with their status."""
    return await log_drains.list_drains(request.backend.store, request.backend.hosts, "")


@endpoints.add("POST", "/drains", Permission.CLUSTER_DRAIN_MANAGE)
async def add_cluster_drain(request: ApiRequest[NewLogDrain]) -> LogDrainInfo:
    """Send the future log lines of all apps, including the system apps, to a receiver."""
    return await log_drains.add_drain(request.backend.store, "", request.body)


@endpoints.add("DELETE", "/drains/{drain}", Permission.CLUSTER_DRAIN_MANAGE)
async def remove_cluster_drain(request: ApiRequest[None]) -> None:
    """Remove a cluster-wide log drain."""
    await log_drains.remove_drain(request.backend.store, "", request.http.path["drain"])
