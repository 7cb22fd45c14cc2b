"""Endpoints that list, drain and add nodes, and predict the cost of losing one."""

from __future__ import annotations

from controller.model.alerts import JoinCommand, NodeList
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.survival import SurvivalReport

LIST_NODES = JsonEndpoint("GET", UrlPath[()]("/nodes"), Permission.NODE_READ, response=NodeList)
DRAIN_NODE = JsonEndpoint("PUT", UrlPath[str]("/nodes/{node}/drain"), Permission.NODE_DRAIN)
UNDRAIN_NODE = JsonEndpoint("DELETE", UrlPath[str]("/nodes/{node}/drain"), Permission.NODE_DRAIN)
CREATE_JOIN_TOKEN = JsonEndpoint("POST", UrlPath[()]("/join-tokens"), Permission.NODE_JOIN, response=JoinCommand)
GET_SURVIVAL = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/survival"), Permission.RESOURCE_LIST, response=SurvivalReport
)
