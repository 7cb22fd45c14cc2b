"""The router's noun: a route from a domain and path, or a TCP port, to a service."""

from __future__ import annotations

from typing import Literal

import msgspec


class Route(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A route. `owner` is the app id that it belongs to; a domain may be `*.example.com`.

    A path starts and ends with `/`.
    A `tcp` route has `port` and no domain. `certificate` and `private_key` are PEM; empty = the default certificate.
    With a `proxy_token` (hex) a TCP connection begins with a PROXY header, version 2, which tells the client's address
    and has as its unique id the HMAC-SHA256 of that address, keyed with the token.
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
        """The certificate and its key as the one text that a TLS server reads."""
        return f"{self.certificate.strip()}\n{self.private_key.strip()}\n"


class RouteStatus(Route, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A route as it is shown; `problem` is what keeps a router from serving it as it is."""

    problem: str = ""
