"""Endpoints for an app's access log."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, StreamEndpoint, UrlPath
from controller.model.endpoints.logs import LINES_QUERY
from controller.model.logs import AccessLogSetting
from controller.model.permissions import Permission
from hostd.types.logs import LogLine

GET_ACCESS_LOG_SETTING = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/access-log"), Permission.ROUTE_READ, response=AccessLogSetting
)
SET_ACCESS_LOG_SETTING = JsonEndpoint(
    "PUT",
    UrlPath[str]("/apps/{app}/access-log"),
    Permission.ROUTE_WRITE,
    body=AccessLogSetting,
    response=AccessLogSetting,
)
STREAM_ACCESS_LOG = StreamEndpoint(
    "GET", UrlPath[str]("/apps/{app}/access-log/lines"), Permission.ACCESS_LOG_READ, event=LogLine, query=LINES_QUERY
)
