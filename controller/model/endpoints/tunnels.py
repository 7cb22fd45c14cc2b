"""Endpoints that carry one TCP connection each. `discovery.wire.attach.tunnel` defines the protocol."""

from __future__ import annotations

import hashlib

from controller.model.endpoints.base import UrlPath, WebSocketEndpoint
from controller.model.permissions import Permission

_CHECK_QUERY = {"check": "only authorize the request and name the target, without connecting to it"}

TUNNEL_TO_JOB = WebSocketEndpoint(
    UrlPath[str, int]("/apps/{app}/ports/{port}/tunnel"),
    Permission.TUNNEL_OPEN,
    query=_CHECK_QUERY | {"job": "a process type or job ID; by default web, or the only type that runs"},
)
TUNNEL_TO_RESOURCE = WebSocketEndpoint(
    UrlPath[str, str]("/apps/{app}/resources/{resource}/tunnel"),
    Permission.TUNNEL_OPEN,
    query=_CHECK_QUERY | {"login": "a digest of the password in use; the tunnel ends once that is revoked"},
)


def login_digest(password: str) -> str:
    """Identify a resource's login without revealing it. Its password is random, and it may have no user name."""
    return hashlib.sha256(password.encode()).hexdigest()[:16]
