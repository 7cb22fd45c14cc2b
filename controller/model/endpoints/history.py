"""Endpoints for an app's history."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.history import AppTimeline, RestorePlan
from controller.model.permissions import Permission

GET_HISTORY = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/history"), Permission.RESOURCE_LIST, response=AppTimeline)
PLAN_RESOURCE_RESTORE = JsonEndpoint(
    "GET",
    UrlPath[str, str]("/apps/{app}/resources/{resource}/restore-plan"),
    Permission.RESOURCE_LIST,
    response=RestorePlan,
    query={"at": "the Unix time to restore; default: the newest backups"},
)
