"""The version of the controller's API. docs/api.md has the compatibility rules."""

from __future__ import annotations

from discovery.wire.errors import Invalid

API_VERSION = 4
"""Increases with each release that adds an endpoint, a field or a value."""
FIRST_API_VERSION = 1
"""The API of release 0.3.0, whose clients and servers state no version."""
API_VERSION_HEADER = "Flynn-API-Version"
SERVER_VERSION_HEADER = "Flynn-Version"
UPDATE_CLIENT_HINT = "update flynn with the line that `flynn cluster installer --update` prints, or from the dashboard"


class ClientOutdated(Invalid):
    """The client is too old for this request."""

    code = "client_outdated"


def parse_api_version(header: str | None) -> int:
    """Return the version in an `API_VERSION_HEADER`, which may be absent. Raises `Invalid`."""
    if header is None:
        return FIRST_API_VERSION
    if not (header.isascii() and header.isdigit() and len(header) < 10):
        raise Invalid(f"invalid {API_VERSION_HEADER} header", hint=f"use a number, such as {API_VERSION}")
    return int(header)
