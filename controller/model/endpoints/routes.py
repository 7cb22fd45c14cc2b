"""Endpoints for HTTP, TCP and UDP routes."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.routes import AppProbe, DomainSetup, NewRoute, RouteChange, RouteMove, RouteUrl
from router.types import Route, RouteStatus

URLS_QUERY = {"address": "the IP address at which the client reaches the cluster"}

LIST_ALL_ROUTES = JsonEndpoint("GET", UrlPath[()]("/routes"), Permission.ROUTE_LIST_ALL, response=list[RouteStatus])
LIST_ROUTES = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/routes"), Permission.ROUTE_READ, response=list[RouteStatus])
LIST_URLS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/urls"), Permission.APP_READ, response=list[RouteUrl], query=URLS_QUERY
)
PROBE_APP = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/probe"),
    Permission.DEPLOYMENT_WATCH,
    response=AppProbe,
    query={"route": "the ID of the route to request, instead of the first"},
)
GET_DOMAIN_SETUP = JsonEndpoint(
    "GET",
    UrlPath[str, str]("/apps/{app}/routes/{route}/dns"),
    Permission.ROUTE_READ,
    response=DomainSetup,
    query={"check": "also look the name up, which can take some seconds"},
)
ADD_ROUTE = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/routes"), Permission.ROUTE_WRITE, body=NewRoute, response=Route
)
UPDATE_ROUTE = JsonEndpoint(
    "POST", UrlPath[str, str]("/apps/{app}/routes/{route}"), Permission.ROUTE_WRITE, body=RouteChange, response=Route
)
MOVE_ROUTE = JsonEndpoint(
    "PUT", UrlPath[str, str]("/apps/{app}/routes/{route}/app"), Permission.ROUTE_WRITE, body=RouteMove, response=Route
)
REMOVE_ROUTE = JsonEndpoint("DELETE", UrlPath[str, str]("/apps/{app}/routes/{route}"), Permission.ROUTE_WRITE)
