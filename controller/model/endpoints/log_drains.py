"""Endpoints for the log drains of an app, and of the whole cluster."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.logs import LogDrainInfo, NewLogDrain
from controller.model.permissions import Permission

LIST_DRAINS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/drains"), Permission.DRAIN_READ, response=list[LogDrainInfo]
)
ADD_DRAIN = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/drains"), Permission.DRAIN_WRITE, body=NewLogDrain, response=LogDrainInfo
)
REMOVE_DRAIN = JsonEndpoint("DELETE", UrlPath[str, str]("/apps/{app}/drains/{drain}"), Permission.DRAIN_WRITE)
LIST_CLUSTER_DRAINS = JsonEndpoint(
    "GET", UrlPath[()]("/drains"), Permission.CLUSTER_DRAIN_MANAGE, response=list[LogDrainInfo]
)
ADD_CLUSTER_DRAIN = JsonEndpoint(
    "POST", UrlPath[()]("/drains"), Permission.CLUSTER_DRAIN_MANAGE, body=NewLogDrain, response=LogDrainInfo
)
REMOVE_CLUSTER_DRAIN = JsonEndpoint("DELETE", UrlPath[str]("/drains/{drain}"), Permission.CLUSTER_DRAIN_MANAGE)
