"""Endpoints for current usage, its history, and Prometheus."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.metrics import DEFAULT_RANGE, RANGES_S, ClusterUsage, MetricSeries
from controller.model.permissions import Permission

_RANGE_QUERY = {"range": f"one of {', '.join(RANGES_S)}; the default is {DEFAULT_RANGE}"}

GET_APP_METRICS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/metrics"), Permission.FORMATION_READ, response=MetricSeries, query=_RANGE_QUERY
)
GET_NODE_METRICS = JsonEndpoint(
    "GET", UrlPath[str]("/nodes/{node}/metrics"), Permission.NODE_READ, response=MetricSeries, query=_RANGE_QUERY
)
GET_USAGE = JsonEndpoint("GET", UrlPath[()]("/usage"), Permission.APP_LIST, response=ClusterUsage)
SCRAPE_METRICS = JsonEndpoint("GET", UrlPath[()]("/metrics"), Permission.APP_LIST, response=bytes)
