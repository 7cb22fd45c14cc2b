"""Endpoints that describe the API itself."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

PING = JsonEndpoint("GET", UrlPath[()]("/ping"), Permission.PUBLIC, response=bytes)
GET_OPENAPI_DOCUMENT = JsonEndpoint("GET", UrlPath[()]("/openapi.json"), Permission.PUBLIC, response=bytes)
