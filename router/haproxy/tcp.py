"""Render the frontends of TCP routes. All functions are pure.

A port has either one route without a domain, or routes that are selected by the SNI in the client's first TLS message.
Connections of a route that terminates TLS then pass through one internal frontend. All ports share that frontend,
because HAProxy loads every certificate once per `bind` line.

Source: HAProxy configuration manual, `tcp-request content` and `req.ssl_sni`; PostgreSQL manual, "SSL Session
Encryption" in the frontend/backend protocol.
"""

from __future__ import annotations

import base64
import itertools
from collections.abc import Sequence

from router.haproxy.config import HaproxySettings, connection_limit_rules
from router.haproxy.ports import TLS_TERMINATOR_PORT, Descriptors, bind_line
from router.table import RoutingTable, TcpRule

CLIENT_HELLO_TIMEOUT_S = 5
POSTGRES_SSL_REQUEST_HEX = "0000000804d2162f"
POSTGRES_SCRIPT = """
core.register_action("accept_postgres_tls", { "tcp-req" }, function(txn)
    txn.req:remove(0, 8)
    txn.res:send("S")
end)
"""
"""By default, a PostgreSQL client starts its TLS handshake only after the server has accepted an SSLRequest."""


def tcp_sections(table: RoutingTable, settings: HaproxySettings, descriptors: Descriptors) -> list[str]:
    """Render one frontend per port."""
    lines = []
    if any(rule.domain for rule in table.tcp):
        lines += ["global", f"    lua-load {settings.postgres_script}", ""]
    for port, group in itertools.groupby(table.tcp, lambda rule: rule.port):
        rules = list(group)
        lines += [
            f"frontend tcp-{port}",
            bind_line(descriptors, port),
            "    mode tcp",
            *connection_limit_rules(settings, settings.connections_max // 8),
            "    timeout client 1h",
            *(_sni_rules(rules) if rules[0].domain else _plain_rules(rules[0])),
            "",
        ]
    if terminating_rules := [rule for rule in table.tcp if rule.terminates_tls]:
        lines += _tls_terminator(terminating_rules, settings, descriptors[TLS_TERMINATOR_PORT][0])
    return lines


def _plain_rules(rule: TcpRule) -> list[str]:
    return [
        *(f"    acl is_allowed src {network}" for network in rule.allowed_networks),
        *(["    tcp-request connection reject unless is_allowed"] if rule.allowed_networks else []),
        *([f"    unique-id-format {_signed_source(rule.proxy_token)}"] if rule.proxy_token else []),
        f"    default_backend {rule.backend}",
    ]


def _sni_rules(rules: Sequence[TcpRule]) -> list[str]:
    """Select a route by SNI, and close the connection if there is none. The most specific name wins."""
    lines = [
        f"    tcp-request inspect-delay {CLIENT_HELLO_TIMEOUT_S}s",
        f"    tcp-request content lua.accept_postgres_tls if {{ req.payload(0,8) -m bin {POSTGRES_SSL_REQUEST_HEX} }}",
        "    tcp-request content reject unless { req.ssl_sni -m found }",
        "    tcp-request content set-var(txn.sni) req.ssl_sni,lower,rtrim(.)",
    ]
    for rule in sorted(rules, key=lambda rule: (rule.domain.startswith("*."), -len(rule.domain))):
        for name in (rule.domain, *rule.aliases):
            pattern = f"end {name[1:]}" if name.startswith("*.") else f"str {name}"
            lines.append(
                f"    tcp-request content set-var(txn.backend,ifnotset) str({rule.backend}) "
                f"if {{ var(txn.sni) -m {pattern} }}"
            )
        if rule.allowed_networks:
            lines += [f"    acl allows-{rule.backend} src {network}" for network in rule.allowed_networks]
            lines.append(
                f"    tcp-request content reject if {{ var(txn.backend) -m str {rule.backend} }} !allows-{rule.backend}"
            )
    return [
        *lines,
        "    tcp-request content reject unless { var(txn.backend) -m found }",
        "    unique-id-format %[var(txn.backend)]",
        *(
            f"    use_backend to-tls-terminator if {{ var(txn.backend) -m str {rule.backend} }}"
            for rule in rules
            if rule.terminates_tls
        ),
        "    use_backend %[var(txn.backend)]",
    ]


def _tls_terminator(rules: Sequence[TcpRule], settings: HaproxySettings, descriptor: int) -> list[str]:
    """Render the internal frontend. The PROXY header tells it the client's address and the selected backend."""
    return [
        "backend to-tls-terminator",
        "    mode tcp",
        "    timeout server 1h",
        f"    server local abns@{settings.tls_terminator_name} send-proxy-v2 proxy-v2-options unique-id",
        "",
        "frontend tls-terminator",
        # libpq requires this ALPN name with sslnegotiation=direct. Other clients connect without ALPN.
        f"    bind fd@{descriptor} accept-proxy ssl crt-list {settings.crt_list} alpn postgresql",
        "    mode tcp",
        "    timeout client 1h",
        *(f"    use_backend {rule.backend} if {{ fc_pp_unique_id -m str {rule.backend} }}" for rule in rules),
        "",
    ]


def _signed_source(token: str) -> str:
    """Return the log format of the client's address signed with `token`. The token itself is never sent."""
    return f"%[src,hmac(sha256,{base64.b64encode(token.encode()).decode()}),hex]"
