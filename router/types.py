"""Routes: from a domain and path, or from a TCP port, to a service."""

from __future__ import annotations

from typing import Literal

import msgspec


class Route(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A route to a service. `owner` is the ID of the app that it belongs to.

    An `http` route has a `domain`, which may be a wildcard such as `*.example.com`, and a `path` that starts and ends
    with `/`. `certificate` and `private_key` are PEM. If they are empty, the default certificate is served.

    A `tcp` route has a `port` and no domain. With a `proxy_token` (hex), each connection starts with a PROXY protocol
    v2 header. The header carries the client's address, and as its unique ID the HMAC-SHA256 of that address, keyed
    with the token.
    """

    id: str
    kind: Literal["http", "tcp"]
    service: str
    owner: str = ""
    domain: str = ""
    path: str = "/"
    port: int = 0
    is_sticky: bool = False
    certificate: str = ""
    private_key: str = ""
    proxy_token: str = ""
    created_at: float = 0

    @property
    def pem(self) -> str:
        """The certificate and its private key as a single PEM bundle."""
        return f"{self.certificate.strip()}\n{self.private_key.strip()}\n"


class RouteStatus(Route, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A route and its status. `problem` explains why a router cannot serve it as configured."""

    problem: str = ""
