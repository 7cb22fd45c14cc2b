"""Publish this router's `LoadReport`, from which the controller puts apps to sleep and scales them.

HAProxy is polled only for the services in the report, and the report is written only when it changes.

A paused app (see `router.sleep.holder`) leaves the report once HAProxy has no server for it and no request is left. The
controller stops its jobs only when it has left every report, so no request reaches a job that is being stopped. If a
request turns up first, the router wakes the app instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from uuid import uuid4

import msgspec

from discovery.client import Store
from discovery.errors import LeaseNotFound
from discovery.wire.errors import ServiceError, Unavailable
from router.client import LOAD_INTERVAL_S, LOAD_PREFIX
from router.haproxy.process import Haproxy
from router.haproxy.runtime_api import RuntimeApi
from router.haproxy.stats import parse_stats
from router.sleep.holder import RequestHolder
from router.table import Backend, BackendServer
from router.types import LoadReport, ServiceLoad

log = logging.getLogger(__name__)

LEASE_TTL_S = 15
_BACKENDS_PER_COMMAND = 100
"""A command line must fit into one of HAProxy's buffers."""
_TCP_ESTABLISHED = "01"


def count_connections() -> Counter[tuple[str, int]]:
    """Count this network namespace's established IPv4 connections by remote address. Source: proc_net(5)."""
    counts = Counter[tuple[str, int]]()
    for line in Path("/proc/net/tcp").read_text(encoding="ascii").splitlines()[1:]:
        _, _, remote, state, _ = line.split(maxsplit=4)
        if state == _TCP_ESTABLISHED:
            address, port = (int(part, 16) for part in remote.split(":"))
            counts[socket.inet_ntoa(address.to_bytes(4, sys.byteorder)), port] += 1
    return counts


class LoadReporter:
    """Measures and publishes the load of the apps that have `sleep_after_s` or `reports_load`."""

    def __init__(self, haproxy: Haproxy, holder: RequestHolder, store: Store, host_ip: str) -> None:
        self._haproxy = haproxy
        self._api = RuntimeApi(haproxy.settings)
        self._holder = holder
        self._store = store
        self._host_ip = host_ip
        self._key = LOAD_PREFIX + uuid4().hex
        self._lease = 0
        self._loads: dict[str, ServiceLoad] = {}
        self._published: dict[str, ServiceLoad] | None = {}
        self._last_servers: dict[str, tuple[BackendServer, ...]] = {}
        """By service. A paused app has no servers, but an old process may still be connected to its last ones."""

    async def run(self) -> None:
        """Report until cancelled. The report then expires with its lease."""
        while True:
            changed = self._holder.changed
            backends = self._reported_backends()
            if not backends and not self._loads and not self._lease:
                await changed.wait()
                continue
            try:
                await self._measure(backends)
                await self._publish()
            except ServiceError as error:
                log.warning("failed to report the load: %s", error.message)
            await asyncio.sleep(LOAD_INTERVAL_S)

    def _reported_backends(self) -> dict[str, Backend]:
        """Return the backends to measure, by their names in the current HAProxy process."""
        policies = self._haproxy.running_table.policies
        app_ids = {id for id, policy in policies.items() if policy.sleep_after_s > 0 or policy.reports_load}
        return {
            name: backend
            for name, backend in (self._haproxy.running_backends() if app_ids else {}).items()
            if backend.owner in app_ids
            and (backend.servers or backend.service in self._loads or not self._holder.is_paused(backend.owner))
        }

    async def _measure(self, backends: Mapping[str, Backend]) -> None:
        """Update `_loads`. Raises `Unavailable` if HAProxy does not respond or was reloaded meanwhile."""
        servers = {backend.service: backend.servers for backend in backends.values()}
        self._last_servers = {service: servers[service] or self._last_servers.get(service, ()) for service in servers}
        previous, self._loads = self._loads, await self._poll(backends)
        for service, load in list(self._loads.items()):
            if not self._holder.is_paused(load.app_id):
                continue
            if load.concurrent_requests or load.request_count != previous.get(service, load).request_count:
                self._holder.wake(load.app_id)
            elif not servers[service]:
                del self._loads[service]

    async def _poll(self, backends: Mapping[str, Backend]) -> dict[str, ServiceLoad]:
        names = list(backends)
        stats: dict[str, dict[str, int]] = {}
        for start in range(0, len(names), _BACKENDS_PER_COMMAND):
            commands = (f"show stat {name} 2 -1" for name in names[start : start + _BACKENDS_PER_COMMAND])
            stats |= parse_stats(await self._api.command(";".join(commands)), ("scur", "stot"))
        if stats.keys() != backends.keys():
            raise Unavailable("HAProxy is being reloaded")
        # An old process has no admin socket any more, but the kernel still lists its connections.
        connections = await asyncio.to_thread(count_connections) if self._haproxy.has_old_processes else Counter()
        concurrent, total = Counter[str](), Counter[str]()
        for name, backend in backends.items():
            concurrent[backend.service] += stats[name]["scur"]
            total[backend.service] += stats[name]["stot"]
        loads = {}
        for service, app_id in {backend.service: backend.owner for backend in backends.values()}.items():
            connection_count = sum(connections[server.host, server.port] for server in self._last_servers[service])
            loads[service] = ServiceLoad(
                app_id=app_id,
                concurrent_requests=max(concurrent[service], connection_count) + self._holder.held_by_service[service],
                request_count=total[service] + self._holder.request_counts[service],
            )
        return loads

    async def _publish(self) -> None:
        if not self._loads:
            with contextlib.suppress(LeaseNotFound):
                if self._lease:
                    await self._store.lease_revoke(self._lease)
            self._lease = 0
            return
        if self._lease:
            try:
                await self._store.lease_keep_alive(self._lease)
            except LeaseNotFound:
                self._lease = 0
        if not self._lease:
            self._lease, self._published = await self._store.lease_grant(LEASE_TTL_S), None
        if self._loads != self._published:
            self._published = None  # A write whose response is lost may have been applied.
            report = LoadReport(host_ip=self._host_ip, services=self._loads)
            await self._store.put(self._key, msgspec.json.encode(report), lease=self._lease)
            self._published = self._loads
