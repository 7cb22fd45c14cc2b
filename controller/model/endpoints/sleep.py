"""Endpoints for the sleep of idle apps."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.formations import SleepSettings, SleepStatus
from controller.model.permissions import Permission

GET_SLEEP = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/sleep"), Permission.FORMATION_READ, response=SleepStatus)
SET_SLEEP = JsonEndpoint(
    "PUT", UrlPath[str]("/apps/{app}/sleep"), Permission.ROUTE_WRITE, body=SleepSettings, response=SleepStatus
)
