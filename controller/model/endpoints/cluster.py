"""Endpoints that describe the cluster."""

from __future__ import annotations

from controller.model.cluster import ClusterInfo, DashboardInfo, ProductionReadiness
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

GET_CLUSTER = JsonEndpoint("GET", UrlPath[()]("/cluster"), Permission.CLUSTER_READ, response=ClusterInfo)
GET_READINESS = JsonEndpoint(
    "GET", UrlPath[()]("/cluster/readiness"), Permission.NODE_READ, response=ProductionReadiness
)
GET_DASHBOARD = JsonEndpoint(
    "GET",
    UrlPath[()]("/dashboard"),
    Permission.PUBLIC,
    response=DashboardInfo,
    query={"address": "the node address that the client uses"},
)
