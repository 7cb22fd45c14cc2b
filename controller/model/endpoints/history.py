"""Endpoints for an app's history."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.history import AppTimeline, RestorePlan
from controller.model.permissions import Permission

_TIME_QUERY = {"at": "the Unix time to restore; default: the newest backups"}

GET_HISTORY = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/history"), Permission.RESOURCE_LIST, response=AppTimeline)
PLAN_APP_RESTORE = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/restore-plan"), Permission.RESOURCE_LIST, response=RestorePlan, query=_TIME_QUERY
)
PLAN_RESOURCE_RESTORE = JsonEndpoint(
    "GET",
    UrlPath[str, str]("/apps/{app}/resources/{resource}/restore-plan"),
    Permission.RESOURCE_LIST,
    response=RestorePlan,
    query=_TIME_QUERY,
)
