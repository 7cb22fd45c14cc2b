"""Defend the dashboard against other web sites, including the cluster's own apps.

Apps share a site with the dashboard, so a browser sends even SameSite cookies with their requests, and they can set
cookies for the parent domain. The defenses are therefore the exact origin (RFC 6454) and the `__Host-` cookie prefix.
"""

from __future__ import annotations

import re

from starlette.requests import HTTPConnection
from starlette.responses import Response

from controller.client.asynchronous import ControllerClient
from controller.model.endpoints.cluster import GET_DASHBOARD
from discovery import clock
from discovery.wire.errors import Forbidden, NotFound

SESSION_COOKIE = "session"
ORIGINS_MAX_AGE_S = 10.0
UNKNOWN_HOST_RETRY_S = 1.0
RESPONSE_HEADERS = [
    ("Strict-Transport-Security", "max-age=31536000"),
    ("X-Content-Type-Options", "nosniff"),
    ("X-Frame-Options", "DENY"),
    ("Referrer-Policy", "same-origin"),  # With `no-referrer`, browsers send `Origin: null` with forms.
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Origin-Agent-Cluster", "?1"),
]
_COOKIE_VALUE = re.compile(r"[\w.~%+/=:-]{0,3800}", re.ASCII)
_LOCAL_URL = re.compile(r"/(?!/)[!-\[\]-~]{0,2000}")


def content_security_policy(*, allows_inline_styles: bool = False) -> str:
    styles = "'self' 'unsafe-inline'" if allows_inline_styles else "'self'"
    return (
        f"default-src 'none'; script-src 'self'; style-src {styles}; img-src 'self' data:; font-src 'self'; "
        "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    )


def local_url(url: str) -> str:
    """Return `url` if it is a path on this origin, and `/` otherwise. Browsers treat a backslash as a slash."""
    return url if _LOCAL_URL.fullmatch(url) else "/"


def read_cookie(connection: HTTPConnection, name: str) -> str:
    """Return the cookie `__Host-NAME`, or an empty string if it is missing or malformed.

    The name must match byte for byte, because a browser enforces the prefix only for that exact spelling.
    """
    for pair in ";".join(connection.headers.getlist("cookie")).split(";"):
        key, _, value = pair.strip(" ").partition("=")
        if key == f"__Host-{name}" and _COOKIE_VALUE.fullmatch(value.strip('"')):
            return value.strip('"')
    return ""


def set_cookie(response: Response, name: str, value: str, max_age_s: int | None = None) -> None:
    """Set the cookie `__Host-NAME` to a URL-safe value. An empty value deletes it."""
    assert _COOKIE_VALUE.fullmatch(value)
    response.set_cookie(f"__Host-{name}", value, max_age_s if value else 0, secure=True, httponly=True, samesite="lax")


def is_from_other_origin(connection: HTTPConnection) -> bool:
    """Return whether the browser reports that another origin caused the request (W3C Fetch Metadata)."""
    return connection.headers.get("sec-fetch-site", "none") not in ("none", "same-origin")


def check_origin(connection: HTTPConnection, origin: str) -> None:
    """Raise `Forbidden` for any request from another origin, except for following a link."""
    is_safe = connection.scope.get("method") in ("GET", "HEAD")  # A WebSocket has no method.
    stated = connection.headers.getlist("origin")
    is_link = is_safe and connection.headers.get("sec-fetch-dest") == "document"
    if not is_link and (is_from_other_origin(connection) or (stated != [origin] and (stated or not is_safe))):
        raise Forbidden("the request did not come from the dashboard", hint=f"open {origin} and try again")


class KnownOrigins:
    """A cache of the origins at which the dashboard is routed."""

    def __init__(self, api: ControllerClient) -> None:
        self._api = api
        self._origins: tuple[str, ...] = ()
        self._loaded_s = float("-inf")

    async def origin_of(self, connection: HTTPConnection) -> str:
        """Return the origin that the `Host` header names. Raises `NotFound` if it is not the dashboard's."""
        origin = "https://" + connection.headers.get("host", "").lower().removesuffix(":443")
        max_age_s = ORIGINS_MAX_AGE_S if origin in self._origins else UNKNOWN_HOST_RETRY_S
        if clock.monotonic_s() - self._loaded_s > max_age_s:
            self._origins = (await self._api.send(GET_DASHBOARD())).origins
            self._loaded_s = clock.monotonic_s()
        if origin not in self._origins:
            raise NotFound("the dashboard is not served at this address", hint="run `flynn dashboard` for its URL")
        return origin
