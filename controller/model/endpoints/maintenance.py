"""Endpoints for an app's maintenance mode and its own pages."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.routes import Maintenance, PagesChange
from router.types import AppPages

GET_MAINTENANCE = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/maintenance"), Permission.ROUTE_READ, response=Maintenance
)
SET_MAINTENANCE = JsonEndpoint(
    "PUT", UrlPath[str]("/apps/{app}/maintenance"), Permission.MAINTENANCE_WRITE, body=Maintenance, response=Maintenance
)
GET_PAGES = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/pages"), Permission.ROUTE_READ, response=AppPages)
UPDATE_PAGES = JsonEndpoint(
    "PATCH", UrlPath[str]("/apps/{app}/pages"), Permission.MAINTENANCE_WRITE, body=PagesChange, response=AppPages
)
