"""Endpoints for formations: the desired number of jobs of each process type."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.formations import Formation, Scale
from controller.model.permissions import Permission

LIST_FORMATIONS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/formations"), Permission.FORMATION_READ, response=list[Formation]
)
SCALE_APP = JsonEndpoint(
    "PUT", UrlPath[str]("/apps/{app}/scale"), Permission.FORMATION_SCALE, body=Scale, response=Formation
)
GET_WAITING_REASONS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/waiting-reasons"), Permission.FORMATION_READ, response=dict[str, str]
)
