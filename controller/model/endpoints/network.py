"""Endpoints that let other teams' apps connect to an app's ports."""

from __future__ import annotations

from controller.model.apps import NetworkAccess, NetworkPeer
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

GET_NETWORK_ACCESS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/network"), Permission.NETWORK_READ, response=NetworkAccess
)
ALLOW_NETWORK_PEER = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/network/allow"),
    Permission.NETWORK_WRITE,
    body=NetworkPeer,
    response=NetworkAccess,
)
REVOKE_NETWORK_PEER = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/network/revoke"),
    Permission.NETWORK_WRITE,
    body=NetworkPeer,
    response=NetworkAccess,
)
