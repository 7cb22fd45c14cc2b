"""Derive the router's connection limit from the machine, and warn before it is reached."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
from contextlib import suppress
from pathlib import Path

from discovery.client import Store
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Unavailable
from hostd.limits import LIMIT_CHECK_INTERVAL_S, Limit, LimitReading, LimitWarnings, relevant_count
from hostd.problems import report_conditions
from hostd.types.limits import MIB, PLATFORM_BASE_MEMORY_BYTES, platform_memory_bytes
from router.haproxy.config import BUFFER_BYTES
from router.haproxy.process import OLD_PROCESSES_MAX, Haproxy
from router.haproxy.runtime_api import RuntimeApi
from router.sleep.load import count_connections
from router.udp import UdpRouter, sessions_per_route

RESERVED_FDS = 1000
MEMORY_PER_CONNECTION_BYTES = 3 * BUFFER_BYTES + 16 * 1024
"""HAProxy's peak memory for an uploading TLS client. A client that waits for a response needs no buffer."""
_DEFAULT_MEMORY_LIMIT_BYTES = 2048 * MIB
"""The limit in the manifest. A controller that raises it sets `MEMORY_LIMIT_BYTES`."""
_IPV4_SYSCTLS = Path("/proc/sys/net/ipv4")


def connections_max() -> int:
    """Return the connection limit. Each client needs two descriptors, and together they may use a quarter of memory."""
    descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    share_bytes = platform_memory_bytes(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    job_limit_bytes = int(os.environ.get("MEMORY_LIMIT_BYTES", _DEFAULT_MEMORY_LIMIT_BYTES))
    budget_bytes = min(share_bytes, job_limit_bytes) - PLATFORM_BASE_MEMORY_BYTES
    return min((descriptors_max - RESERVED_FDS) // 2, budget_bytes // MEMORY_PER_CONNECTION_BYTES)


def source_port_count(port_range: str, reserved_ports: str) -> int:
    """Return the possible connections to one address, given `ip_local_port_range` and `ip_local_reserved_ports`."""
    low, high = map(int, port_range.split())
    count = high + 1 - low
    for part in filter(None, reserved_ports.strip().split(",")):
        first, _, last = part.partition("-")
        count -= len(range(max(low, int(first)), min(high, int(last or first)) + 1))
    return count


class RouterLimitCheck:
    """The limit warnings of one router."""

    def __init__(self, haproxy: Haproxy, udp: UdpRouter, store: Store, host_ip: str) -> None:
        self._haproxy = haproxy
        self._udp = udp
        self._settings = haproxy.settings
        self._store = store
        self._holder = f"The router at {host_ip}"
        self._warnings = LimitWarnings()

    def start(self, supervisor: Supervisor) -> None:
        """Measure periodically. The warnings end with this process."""
        source = f"limits/router/{socket.gethostname()}"
        self._report = report_conditions(
            supervisor, "limit report", self._store, source, lambda: self._warnings.conditions
        )
        supervisor.every("limit warnings", LIMIT_CHECK_INTERVAL_S, self._check)

    async def _check(self) -> None:
        with suppress(Unavailable):  # HAProxy is starting. The task that runs it reports a lasting failure.
            for line in (await RuntimeApi(self._settings).command("show info")).splitlines():
                if line.startswith("CurrConns:"):
                    self._warnings.update(await self._readings(int(line.split()[1])))
                    self._report.wake()

    async def _readings(self, client_count: int) -> list[LimitReading]:
        readings = [LimitReading(Limit.ROUTER_CONNECTIONS, self._holder, client_count, self._settings.connections_max)]
        port_count = source_port_count(
            (_IPV4_SYSCTLS / "ip_local_port_range").read_text(), (_IPV4_SYSCTLS / "ip_local_reserved_ports").read_text()
        )
        if client_count >= relevant_count(port_count) or self._haproxy.has_old_processes:
            counts = await asyncio.to_thread(count_connections)
            readings.append(LimitReading(Limit.SOURCE_PORTS, self._holder, max(counts.values(), default=0), port_count))
        readings.append(
            LimitReading(Limit.OLD_PROXIES, self._holder, self._haproxy.old_process_count, OLD_PROCESSES_MAX)
        )
        return readings + await self._udp_readings()

    async def _udp_readings(self) -> list[LimitReading]:
        """Count nginx's sockets, of which each session has one. Routes to the same instances get their sum."""
        rules = self._udp.served_rules()
        if not rules:
            return []
        counts, readings = await asyncio.to_thread(count_connections, "udp"), []
        for rule in rules:
            holder, count = f"{self._holder}, on port {rule.port},", sum(counts[server] for server in rule.servers)
            readings.append(LimitReading(Limit.UDP_SESSIONS, holder, count, sessions_per_route(len(rules))))
        return readings
