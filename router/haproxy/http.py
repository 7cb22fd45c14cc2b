"""Render the HTTP frontend. All functions are pure.

The frontend looks up each request's route in a map. A route without flags maps to its backend's name, and its requests
skip all further rules. Any other route maps to `|BACKEND|,FLAG,FLAG,`.

Source: HAProxy configuration manual, sections 4.2 and 7.
"""

from __future__ import annotations

from collections.abc import Mapping

from router.haproxy.config import CLIENT_KEY, HaproxySettings, connection_limit_rules
from router.rules import RouteFlag
from router.table import RoutingTable

WILDCARD_LABELS_MAX = 5

PROXY_HEADERS = "|".join(
    (
        # A client could list the router's headers here, and a proxy inside the app would then strip them.
        "connection$",
        "forwarded$|x[-_]forwarded[-_]|x[-_]real[-_]ip$|x[-_]client[-_]ip$|true[-_]client[-_]ip$|x[-_]request[-_]start$",
        "proxy$",  # CGI programs would read it as HTTP_PROXY.
    )
)
"""Request headers that only the router may set. They are removed from client requests.

Underscores match too, because CGI and WSGI do not distinguish them from dashes.
"""

SAFE_REQUEST_ID_ACL = "{ req.hdr(x-request-id) -m reg ^[A-Za-z0-9_-]{20,200}$ }"
"""An ACL that accepts a client's own request ID if it is safe to log."""

RESERVED_LOCAL_CONNS = 20
"""Connections reserved for this host, because hostd replaces a router that fails its health check."""

MAINTENANCE_BODY = "This site is down for maintenance. Please try again later.\\n"
NOT_FOUND_BODY = "No app is routed here.\\nAdd a route: flynn route add http DOMAIN\\n"


def has_flag(flag: RouteFlag) -> str:
    """Return an ACL that matches if the request's route has a flag."""
    return f"{{ var(txn.flags) -m sub ,{flag}, }}"


def http_sections(table: RoutingTable, settings: HaproxySettings, descriptors: Mapping[int, int]) -> list[str]:
    """Render the HTTP frontend and its own backends. `descriptors` maps each port to its listening socket."""
    return [
        "frontend http",
        *_listeners(settings, descriptors),
        *_connection_rules(settings),
        *_header_rules(),
        *_lookup_rules(settings),
        *_option_rules(),
        *_backend_rules(),
        "",
        *_unknown_host_backend(settings),
    ]


def _listeners(settings: HaproxySettings, descriptors: Mapping[int, int]) -> list[str]:
    return [
        f"    bind fd@{descriptors[settings.http_port]}",
        f"    bind fd@{descriptors[settings.https_port]} ssl crt-list {settings.crt_list} alpn h2,http/1.1",
    ]


def _connection_rules(settings: HaproxySettings) -> list[str]:
    remote_connections_max = settings.connections_max - RESERVED_LOCAL_CONNS
    source_limit = settings.source_connections_max
    return [
        "    tcp-request connection set-var(sess.local_addr) dst",
        "    tcp-request connection set-var-fmt(sess.client) %[src]",  # Format the address once per connection.
        "    acl is_local src,strcmp(sess.local_addr) eq 0",
        f"    tcp-request connection reject if {{ fe_conn gt {remote_connections_max} }} !is_local",
        *connection_limit_rules(settings, settings.connections_max * 3 // 4),
        # One HTTP/2 connection can carry a hundred concurrent requests, each with its own backend connection.
        f"    http-request track-sc1 {CLIENT_KEY} table h2-sources if {{ fc_http_major 2 }}",
        f"    http-request deny deny_status 429 if {{ fc_http_major 2 }} {{ sc1_conn_cur gt {source_limit} }}",
    ]


def _header_rules() -> list[str]:
    return [
        f"    http-request del-header '^({PROXY_HEADERS})' -m reg",
        "    http-request add-header Connection upgrade if { req.hdr(upgrade) -m found }",
        "    http-request add-header X-Forwarded-For %[var(sess.client)]",
        "    http-request add-header X-Forwarded-Host %[req.hdr(host)]",
        "    http-request add-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]",
        "    http-request add-header X-Forwarded-Port %[dst_port]",
        "    http-request add-header X-Request-Start t=%[date(0,ms)]",
        "    http-request set-header X-Request-Id %[uuid] unless " + SAFE_REQUEST_ID_ACL,
    ]


def _lookup_rules(settings: HaproxySettings) -> list[str]:
    """Set `txn.backend`, and `txn.flags` if the route has any."""
    lookup = f"map_beg({settings.map_file})"
    has_no_route = "!{ var(txn.route) -m found }"
    lines = [
        # Fast path: most requests match as sent. Otherwise strip the port from the host and lowercase it.
        f"    http-request set-var(txn.backend) base,concat(/),{lookup}",
        "    http-request allow if { var(txn.backend) -m beg http- }",
        "    http-request set-var(txn.host) req.hdr(host),field(1,:),lower",
        "    http-request set-var(txn.path) path,concat(/)",
        f"    http-request set-var(txn.route) var(txn.host),concat(,txn.path),{lookup}",
    ]
    for label_count in range(1, WILDCARD_LABELS_MAX + 1):
        lines += [
            f"    http-request set-var(txn.parent) var(txn.host),field({label_count + 1},.,0) if {has_no_route}",
            f"    http-request set-var(txn.route) str(*.),concat(,txn.parent),concat(,txn.path),{lookup}"
            f" if {has_no_route}",
        ]
    return [
        *lines,
        "    http-request set-var(txn.backend) var(txn.route),word(1,|)",
        "    http-request set-var(txn.flags) var(txn.route),word(2,|)",
    ]


def _option_rules() -> list[str]:
    """Render the rules that may answer a request instead of its app."""
    return [
        f'    http-request return status 503 content-type text/plain string "{MAINTENANCE_BODY}" '
        f"hdr Cache-Control no-store hdr Retry-After 60 if {has_flag(RouteFlag.MAINTENANCE)}",
    ]


def _backend_rules() -> list[str]:
    return [
        # The health check, for local clients only. It also works if an app uses the host's address as its domain.
        "    acl is_health_check path /ping",
        "    acl is_addressed_by_ip req.hdr(host),field(1,:),strcmp(sess.local_addr) eq 0",
        "    use_backend unknown-host if is_health_check is_local is_addressed_by_ip",
        "    use_backend %[var(txn.backend)]",
        "    default_backend unknown-host",
    ]


def _unknown_host_backend(settings: HaproxySettings) -> list[str]:
    """Render the backend that returns 404 for unrouted requests and answers the router's health check."""
    address = settings.bind_address or "127.0.0.1"
    return [
        "backend unknown-host",
        # The health check is forwarded from the HTTP port to the TLS port, so it tests both ports.
        "    acl is_health_check path /ping",
        "    acl is_local src,strcmp(sess.local_addr) eq 0",
        f'    http-request return status 404 content-type text/plain string "{NOT_FOUND_BODY}" '
        "unless is_health_check is_local",
        "    http-request return status 200 if { ssl_fc }",
        f"    http-request set-header Host {address}",
        "    http-reuse never",
        f"    server tls {address}:{settings.https_port} ssl verify none",
        "",
    ]
