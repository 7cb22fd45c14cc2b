"""Endpoints for an app's whole configuration."""

from __future__ import annotations

from controller.model.app_config import AppConfig, ApplyRequest, PlanSummary
from controller.model.changes import Change
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.endpoints.changes import DISCARD_QUERY
from controller.model.permissions import Permission

EXPORT_CONFIG = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/config"),
    Permission.RELEASE_READ,
    response=AppConfig,
    query={"secrets": "include the values of variables and files"},
)
PLAN_CONFIG = JsonEndpoint(
    "POST", UrlPath[()]("/config/plan"), Permission.APP_LIST, body=ApplyRequest, response=PlanSummary
)
APPLY_CONFIG = JsonEndpoint(
    "POST",
    UrlPath[()]("/config/apply"),
    Permission.CHANGE_MANAGE,
    body=ApplyRequest,
    response=Change,
    query=DISCARD_QUERY,
)
