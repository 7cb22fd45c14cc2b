"""Endpoints for the grants of an app."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.grants import AppGrant, GrantEdit
from controller.model.permissions import Permission

LIST_GRANTS = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/grants"), Permission.RELEASE_READ, response=list[AppGrant])
EDIT_GRANTS = JsonEndpoint("PATCH", UrlPath[str]("/apps/{app}/grants"), Permission.GRANT_WRITE, body=GrantEdit)
