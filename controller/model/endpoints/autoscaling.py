"""Endpoints for the autoscaling rules of an app."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.formations import AutoscaleRule, AutoscaleStatus, NewAutoscaleRule
from controller.model.permissions import Permission

LIST_AUTOSCALE_RULES = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/autoscaling"), Permission.FORMATION_READ, response=list[AutoscaleStatus]
)
SET_AUTOSCALE_RULE = JsonEndpoint(
    "PUT",
    UrlPath[str, str]("/apps/{app}/autoscaling/{type}"),
    Permission.FORMATION_AUTOSCALE,
    body=NewAutoscaleRule,
    response=AutoscaleRule,
)
REMOVE_AUTOSCALE_RULE = JsonEndpoint(
    "DELETE", UrlPath[str, str]("/apps/{app}/autoscaling/{type}"), Permission.FORMATION_AUTOSCALE
)
