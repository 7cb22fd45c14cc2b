"""Endpoints for an app's maintenance mode."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.routes import Maintenance

GET_MAINTENANCE = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/maintenance"), Permission.ROUTE_READ, response=Maintenance
)
SET_MAINTENANCE = JsonEndpoint(
    "PUT", UrlPath[str]("/apps/{app}/maintenance"), Permission.MAINTENANCE_WRITE, body=Maintenance, response=Maintenance
)
