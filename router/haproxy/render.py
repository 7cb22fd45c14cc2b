"""Assemble HAProxy's configuration file from its sections."""

from __future__ import annotations

from collections.abc import Mapping

from router.haproxy import config
from router.haproxy.http import http_sections
from router.haproxy.tcp import tcp_sections
from router.table import Backend, RoutingTable


def render(table: RoutingTable, settings: config.HaproxySettings, descriptors: Mapping[int, int]) -> str:
    """Render the configuration file. `descriptors` maps each port to its listening socket."""
    lines = [
        *config.global_section(settings, descriptors),
        *config.defaults_section(settings),
        *config.source_tables(),
        *http_sections(table, settings, descriptors),
        *tcp_sections(table, settings, descriptors),
    ]
    for backend in (*table.backends, *(Backend(name, "", "http", False, ()) for name in config.SPARE_BACKENDS)):
        lines += config.backend_section(backend, settings)
    if table.ca_pem:
        lines += config.cluster_ca_backend(settings)
    return "\n".join(lines)
