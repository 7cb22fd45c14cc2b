"""Handlers for the log drains of an app, and of the whole cluster."""

from __future__ import annotations

from controller.model.endpoints.log_drains import (
    ADD_CLUSTER_DRAIN,
    ADD_DRAIN,
    LIST_CLUSTER_DRAINS,
    LIST_DRAINS,
    REMOVE_CLUSTER_DRAIN,
    REMOVE_DRAIN,
)
from controller.model.logs import LogDrainInfo, NewLogDrain
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state import log_drains

endpoints = EndpointGroup()


@endpoints.add(LIST_DRAINS)
async def list_drains(request: ApiRequest[None]) -> list[LogDrainInfo]:
    """List an app's log drains with their status."""
    return await log_drains.list_drains(request.backend.store, request.backend.hosts, request.app.id)


@endpoints.add(ADD_DRAIN)
async def add_drain(request: ApiRequest[NewLogDrain]) -> LogDrainInfo:
    """Send an app's future log lines to a receiver."""
    return await log_drains.add_drain(request.backend.store, request.app.id, request.body)


@endpoints.add(REMOVE_DRAIN)
async def remove_drain(request: ApiRequest[None]) -> None:
    """Remove a log drain of an app."""
    await log_drains.remove_drain(request.backend.store, request.app.id, request.http.path["drain"])


@endpoints.add(LIST_CLUSTER_DRAINS)
async def list_cluster_drains(request: ApiRequest[None]) -> list[LogDrainInfo]:
    """List the cluster-wide log drains with their status."""
    return await log_drains.list_drains(request.backend.store, request.backend.hosts, "")


@endpoints.add(ADD_CLUSTER_DRAIN)
async def add_cluster_drain(request: ApiRequest[NewLogDrain]) -> LogDrainInfo:
    """Send the future log lines of all apps, including the system apps, to a receiver."""
    return await log_drains.add_drain(request.backend.store, "", request.body)


@endpoints.add(REMOVE_CLUSTER_DRAIN)
async def remove_cluster_drain(request: ApiRequest[None]) -> None:
    """Remove a cluster-wide log drain."""
    await log_drains.remove_drain(request.backend.store, "", request.http.path["drain"])
