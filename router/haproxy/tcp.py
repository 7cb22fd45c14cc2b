"""Render the frontends of TCP routes. All functions are pure."""

from __future__ import annotations

import base64
from collections.abc import Mapping

from router.haproxy.config import HaproxySettings, connection_limit_rules
from router.table import RoutingTable


def tcp_sections(table: RoutingTable, settings: HaproxySettings, descriptors: Mapping[int, int]) -> list[str]:
    """Render one frontend per port. `descriptors` maps each port to its listening socket."""
    lines = []
    for rule in table.tcp:
        lines += [
            f"frontend tcp-{rule.port}",
            f"    bind fd@{descriptors[rule.port]}",
            "    mode tcp",
            *connection_limit_rules(settings, settings.connections_max // 8),
            "    timeout client 1h",
            *([f"    unique-id-format {_signed_source(rule.proxy_token)}"] if rule.proxy_token else []),
            f"    default_backend {rule.backend}",
            "",
        ]
    return lines


def _signed_source(token: str) -> str:
    """Return the log format of the client's address signed with `token`. The token itself is never sent."""
    return f"%[src,hmac(sha256,{base64.b64encode(token.encode()).decode()}),hex]"
