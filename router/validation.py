"""Validate routes and their certificates."""

from __future__ import annotations

import ipaddress
import os
import re
import ssl
from collections.abc import Sequence
from typing import NoReturn

import msgspec

from hostd.types.network import PROXY_PORTS
from router.errors import InvalidCertificate, InvalidRoute
from router.names import is_host_name, normalize_host, validate_domain
from router.types import RATE_LIMIT_MAX_PER_MIN, RESPONSE_TIMEOUT_MAX_S, Route

CERTIFICATE_PEM_MAX_BYTES = 15_000
"""The limit for a chain and its key. A runtime API command must fit into HAProxy's buffer, 16 KiB by default."""
ALLOWED_NETWORKS_MAX = 100
BASIC_AUTH_USERS_MAX = 100
HSTS_MAX_AGE_MAX_S = 10 * 366 * 86400
_RESERVED_PORTS = {
    "tcp": {80: "HTTP routes", 443: "HTTP routes"} | dict.fromkeys(PROXY_PORTS, "databases"),
    "udp": {53: "the nodes' DNS server", 443: "HTTP/3", 1113: "the nodes' probes", 51820: "WireGuard"}
    | dict.fromkeys((68, 546), "the nodes' DHCP clients"),
}
_HTTP_OPTIONS = {
    "path": "a path",
    "is_sticky": "sticky sessions",
    "certificate": "its own certificate",
    "private_key": "its own certificate",
    "backend_protocol": "a backend protocol",
    "https_redirect": "an HTTPS redirect",
    "hsts_max_age_s": "HSTS",
    "redirect_host": "a redirect",
    "basic_auth": "basic authentication",
    "is_compressed": "compression",
    "rate_limit_per_min": "a rate limit",
    "response_timeout_s": "a response timeout",
}
_TCP_OPTIONS = {"proxy_protocol": "the PROXY protocol", "proxy_token": "a PROXY token", "tls_mode": "a TLS mode"}
_UNSUPPORTED_OPTIONS = {
    "http": _TCP_OPTIONS,
    "tcp": _HTTP_OPTIONS,
    "udp": _HTTP_OPTIONS | _TCP_OPTIONS | {"domain": "a domain"},
}
"""By kind of route, the fields that must have their default value, each with its name in messages."""
_DEFAULT_ROUTE = Route(id="", kind="http", service="")
_OMITTED_WHILE_UNUSED = [name for name in Route.__struct_fields__ if getattr(_DEFAULT_ROUTE, name) is msgspec.UNSET]
"""The fields that release 1.0.0 does not know."""
_TOKEN_PATTERN = re.compile(r"[0-9a-f]*")
_PATH_PATTERN = re.compile(r"/([A-Za-z0-9._~!$&'()*+,;=:@%-]+/)*")


def validate_route(route: Route) -> Route:
    """Validate a route and return it normalized: the domain in lowercase, the path enclosed in slashes.

    Raises:
        InvalidCertificate: The certificate and key cannot be served.
        InvalidRoute: The domain, path or port cannot be routed, or an option is invalid for this kind of route.
    """
    if not route.service:
        raise InvalidRoute("the route does not specify a service")
    unused_fields = {name: msgspec.UNSET for name in _OMITTED_WHILE_UNUSED if not getattr(route, name)}
    route = msgspec.structs.replace(route, **unused_fields)
    for field, option in _UNSUPPORTED_OPTIONS[route.kind].items():
        if getattr(route, field) != getattr(_DEFAULT_ROUTE, field):
            raise InvalidRoute(
                f"{route.kind.upper()} routes cannot have {option}",
                hint=f"`flynn route add {route.kind} --help` lists their options",
            )
    route = msgspec.structs.replace(route, allowed_networks=_validate_networks(route.allowed_networks))
    return _validate_http_route(route) if route.kind == "http" else _validate_port_route(route)


def parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    """Parse an address, or a network without host bits. Return `None` for any other text."""
    try:
        return None if "%" in text else ipaddress.ip_network(text)  # Python accepts arbitrary text as an IPv6 zone.
    except ValueError:
        return None


def _validate_networks(networks: Sequence[str]) -> tuple[str, ...]:
    """Return the networks in canonical CIDR notation, without duplicates."""
    if len(networks) > ALLOWED_NETWORKS_MAX:
        raise InvalidRoute(f"too many allowed networks ({len(networks)})", hint=f"use at most {ALLOWED_NETWORKS_MAX}")
    canonical_networks = []
    for text in networks:
        if (network := parse_network(text)) is None:
            hint = "use an address, or a network without host bits, such as 192.0.2.0/24 or 2001:db8::/32"
            raise InvalidRoute(f"invalid network {text[:80]!r}", hint=hint)
        canonical_networks.append(str(network))
    return tuple(dict.fromkeys(canonical_networks))


def _validate_http_options(route: Route) -> Route:
    """Validate the options of an HTTP route whose domain is normalized."""
    if not 0 <= route.hsts_max_age_s <= HSTS_MAX_AGE_MAX_S:
        raise InvalidRoute(f"invalid HSTS lifetime of {route.hsts_max_age_s} s", hint="use at most ten years")
    if not 0 <= (route.rate_limit_per_min or 0) <= RATE_LIMIT_MAX_PER_MIN:
        hint = f"use 1 to {RATE_LIMIT_MAX_PER_MIN} requests per minute"
        raise InvalidRoute(f"invalid rate limit {route.rate_limit_per_min}", hint=hint)
    if not 0 <= (route.response_timeout_s or 0) <= RESPONSE_TIMEOUT_MAX_S:
        hint = f"use 1 to {RESPONSE_TIMEOUT_MAX_S} seconds"
        raise InvalidRoute(f"invalid response timeout of {route.response_timeout_s} s", hint=hint)
    if len(route.basic_auth) > BASIC_AUTH_USERS_MAX:
        raise InvalidRoute(f"too many users ({len(route.basic_auth)})", hint=f"use at most {BASIC_AUTH_USERS_MAX}")
    for user in route.basic_auth:
        if not 0 < len(user.username) <= 100 or ":" in user.username or not user.username.isprintable():
            hint = "use 1 to 100 characters, without a colon or control characters"
            raise InvalidRoute(f"invalid user name {user.username[:80]!r}", hint=hint)
        has_safe_ids = all(re.fullmatch(r"[\w./*-]{1,100}", text, re.ASCII) for text in (route.id, route.login_salt))
        if not has_safe_ids or not re.fullmatch(r"[0-9a-f]{64}", user.digest):
            raise InvalidRoute(f"the login of {user.username!r} is malformed", hint="set the password again")
    if route.inherited_salt and not route.basic_auth:
        route = msgspec.structs.replace(route, inherited_salt="")
    if not route.redirect_host:
        return route
    target = normalize_host(route.redirect_host)
    if target.startswith("*.") or target == route.domain:
        hint = "redirect to another host name, without a wildcard"
        raise InvalidRoute(f"{route.domain} cannot redirect to {target}", hint=hint)
    return msgspec.structs.replace(route, redirect_host=target)


def _validate_port_route(route: Route) -> Route:
    if not 1 <= route.port <= 65535:
        raise InvalidRoute(f"invalid port {route.port}", hint="use a port from 1 to 65535")
    if user := _RESERVED_PORTS[route.kind].get(route.port):
        raise InvalidRoute(
            f"{route.kind.upper()} port {route.port} is reserved for {user}",
            hint="choose another port, or omit the port to get a free one",
        )
    if not _TOKEN_PATTERN.fullmatch(route.proxy_token):
        raise InvalidRoute("the route's PROXY token is not hexadecimal")
    if route.tls_mode == "off":
        if route.domain:
            raise InvalidRoute(
                "a TCP route can have a domain only with TLS, because it is selected by SNI",
                hint="set the TLS mode to terminate or passthrough, or omit the domain",
            )
        return route
    # Without a domain, the route would receive the connections for other apps' names, under their certificates.
    if not route.domain:
        raise InvalidRoute("a TCP route with TLS needs a domain", hint="give the name that clients connect to")
    return msgspec.structs.replace(route, domain=validate_domain(route.domain))


def _validate_http_route(route: Route) -> Route:
    domain = normalize_host(route.domain)
    path = "/" + route.path.strip("/") + "/" if route.path.strip("/") else "/"
    if len(path) > 500 or not _PATH_PATTERN.fullmatch(path):
        raise InvalidRoute(
            f"path {route.path[:80]!r} cannot be routed", hint="use a path such as /api/, without spaces or a query"
        )
    if bool(route.certificate) != bool(route.private_key):
        raise InvalidRoute("a certificate and its private key must be given together")
    if route.certificate:
        if not is_host_name(domain):
            raise InvalidRoute(f"{domain} cannot have a certificate, because clients send no SNI for an address")
        if "CERTIFICATE-----" not in route.pem:
            raise InvalidCertificate(
                "no PEM certificate was found", hint="use a file that contains `-----BEGIN CERTIFICATE-----`"
            )
        if "PRIVATE KEY-----" not in route.pem:
            raise InvalidCertificate(
                "no PEM private key was found",
                hint="use the certificate's key file, which contains a line such as `-----BEGIN PRIVATE KEY-----`",
            )
        validate_key_pair(route.pem)
    return _validate_http_options(msgspec.structs.replace(route, domain=domain, path=path, port=0))


def validate_key_pair(pem: str) -> None:
    """Load a certificate and its key as a TLS server would. One bad pair would make HAProxy reject every reload.

    Raises:
        InvalidCertificate: The pair cannot be served.
    """

    def reject_passphrase() -> NoReturn:
        raise InvalidCertificate(
            "the private key has a passphrase", hint="remove it with `openssl pkey -in KEY -out PLAIN`"
        )

    with os.fdopen(os.memfd_create("pair"), "w") as file:  # Keep the key off the disk.
        file.write(pem)
        file.flush()
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password=reject_passphrase)
        except (OSError, ValueError) as error:
            reason = (getattr(error, "reason", "") or "invalid PEM data").replace("_", " ")
            raise InvalidCertificate(
                f"the certificate and its key cannot be served: {reason}",
                hint="use PEM files: the site's certificate followed by its chain, and the matching private key",
            ) from error
