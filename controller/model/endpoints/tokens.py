"""Endpoints for the caller's identity and tokens."""

from __future__ import annotations

from controller.model.auth import CallerInfo, NewToken, TokenInfo
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

_PERMISSION_QUERY = {"name": "the permission", "target_id": "the ID of an app or team, or empty for the cluster"}

GET_CALLER = JsonEndpoint("GET", UrlPath[()]("/me"), Permission.CALLER_READ, response=CallerInfo)
CHECK_CALLER_PERMISSION = JsonEndpoint(
    "GET", UrlPath[()]("/me/permission"), Permission.CALLER_READ, query=_PERMISSION_QUERY
)
SIGN_OUT = JsonEndpoint("DELETE", UrlPath[()]("/me/token"), Permission.CALLER_READ)
LIST_TOKENS = JsonEndpoint(
    "GET",
    UrlPath[()]("/tokens"),
    Permission.TOKEN_MANAGE,
    response=list[TokenInfo],
    query={"all": "include those of all users"},
)
CREATE_TOKEN = JsonEndpoint("POST", UrlPath[()]("/tokens"), Permission.TOKEN_MANAGE, body=NewToken, response=TokenInfo)
REVOKE_TOKEN = JsonEndpoint("DELETE", UrlPath[str]("/tokens/{token_id}"), Permission.TOKEN_MANAGE)
