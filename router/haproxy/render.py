"""Assemble HAProxy's configuration file from its sections."""

from __future__ import annotations

from router.haproxy import config
from router.haproxy.http import http_sections
from router.haproxy.ports import Descriptors
from router.haproxy.spares import spare_backends
from router.haproxy.tcp import tcp_sections
from router.table import RoutingTable


def render(table: RoutingTable, settings: config.HaproxySettings, descriptors: Descriptors) -> str:
    """Render the configuration file."""
    lines = [
        *config.global_section(settings, descriptors),
        *(config.http3_section() if table.http3_hosts else ()),
        *config.defaults_section(),
        *config.source_tables(),
        *http_sections(table, settings, descriptors),
    ]
    for backend in (*table.backends, *spare_backends(len(table.backends))):
        lines += config.backend_section(backend, settings)
    if table.ca_pem:
        lines += config.cluster_ca_backend(settings)
    return "\n".join(lines + tcp_sections(table, settings, descriptors))
