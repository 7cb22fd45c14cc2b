"""Translate each database's fixed address, `router.internal:PORT`, to its current primary in the node's NAT rules.

No process carries the traffic. While hostd or the store is down, the last rules stay in effect. The routes are cached
until the next boot, because a deregistered primary's address is not in the store.

A session ends when its server stops being a target. The server may have lost power and the client may be silent, so
hostd aborts the client's socket. It then deletes the conntrack entry, which alone would reset the client's next packet.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from ipaddress import IPv4Address

import msgspec

from discovery import clock
from discovery.client import Services, Store
from discovery.kit.backoff import Backoff
from discovery.kit.files import write_private
from discovery.kit.informer import Informers, InstanceInformer
from discovery.kit.reachability import is_host_reachable
from discovery.kit.supervisor import Supervisor
from discovery.types import InstanceEvent
from hostd.config import HostdConfig
from hostd.runtime.network.link_forwarder import LinkForwarder
from hostd.runtime.network.route_targets import InternalRoute, RouteTarget, updated_route
from hostd.tables import FORWARDED_PORTS, INTERNAL_ROUTES, PRIMARIES, STANDBYS
from hostd.types.network import INTERNAL_ROUTER_PORTS, READ_PORT_OFFSET, ROUTE_PORTS
from hostd.types.platform import HOST_PORT
from netns.conntrack import TranslatedFlow, delete_flows, translated_flows
from netns.nat import SocketAddress
from netns.sockets import abort_connections
from netns.syscalls import closing

_log = logging.getLogger(__name__)

PROBE_INTERVAL_S = 3.0
UNREACHABLE_SESSION_TIMEOUT_S = 50.0
"""How long sessions wait for an unreachable server that no other member replaces."""
_BACKOFF = Backoff(max_s=1.0)

NamespaceOpener = Callable[[str], AbstractContextManager[int | None]]
"""Yields the descriptor of a job's network namespace, or None if the job is not running."""


class InternalRouteForwarder:
    """The internal routes of one node.

    `job_addresses` returns the address of each local job by its ID. `install` must write `forwards()` to the kernel.
    """

    def __init__(
        self,
        config: HostdConfig,
        links: LinkForwarder,
        job_addresses: Callable[[], Mapping[str, IPv4Address]],
        install: Callable[[], Awaitable[None]],
    ) -> None:
        self._host_ip = config.host_ip
        self._gateway = IPv4Address(config.gateway)
        self._cache_file = config.run_dir / "internal-routes.json"
        self._links = links
        self._job_addresses = job_addresses
        self._install = install
        self._routes: dict[int, InternalRoute] = {}
        self._service_names: set[str] = set()
        self._has_routes = asyncio.Event()
        self._is_installed = False
        self._retired: dict[int | None, set[RouteTarget]] = {None: set()}
        """By port, the former targets that may still have sessions. After a restart, None stands for all ports."""
        self._unreachable_ages = clock.AgeTracker()
        with suppress(OSError, ValueError):
            self._routes = msgspec.json.decode(self._cache_file.read_bytes(), type=dict[int, InternalRoute])

    def forwards(self) -> dict[int, SocketAddress]:
        """Return the server for new connections, by port of the gateway."""
        return {port: servers[0] for port, servers in self._servers().items() if servers}

    def ports_to_test(self) -> list[int]:
        """Return one port of the gateway for each node with a primary of PostgreSQL or Valkey.

        MariaDB would log each empty connection, and an idle backup store would start.
        """
        routes = {port: r for port, r in self._routes.items() if r.service.startswith(("postgres-", "redis-"))}
        return list({route.primary.host: port for port, route in routes.items() if route.primary}.values())

    def leads_to(self, job_id: str) -> bool:
        """Return whether a job is a target. Its rules must then be replaced before another job gets its address."""
        return any(target.job_id == job_id for route in self._routes.values() for target in route.readers)

    def _targets(self) -> dict[int, tuple[RouteTarget, ...]]:
        writers = {port: (route.primary,) for port, route in self._routes.items() if route.primary}
        return {port + READ_PORT_OFFSET: route.readers for port, route in self._routes.items()} | writers

    def _servers(self) -> dict[int, list[SocketAddress]]:
        """Return the targets' addresses. A packet is translated only once, so a local one has its job's address."""
        local_jobs = self._job_addresses()
        return {
            port: [
                (local_jobs[target.job_id] if target.host == self._host_ip else IPv4Address(target.host), target.port)
                for target in targets
                if target.host != self._host_ip or target.job_id in local_jobs
            ]
            for port, targets in self._targets().items()
        }

    def start(self, supervisor: Supervisor, store: Store, services: Services, open_netns: NamespaceOpener) -> None:
        """Follow the store. The instances are watched only once there is a route."""
        self._open_netns = open_netns
        self._informers = Informers(store, supervisor)
        self._informers.watch_together(INTERNAL_ROUTES, PRIMARIES, STANDBYS)
        self._instances = InstanceInformer(services, "", self._on_instance_event)
        self._loop = supervisor.loop("internal routes", self._reconcile, backoff=_BACKOFF)
        self._probes = supervisor.loop("database probes", self._end_unreachable_sessions)
        self._report = supervisor.queue("forwarded ports", partial(self._report_ports, store))
        supervisor.start("watch database servers", self._watch_instances)
        for table in (INTERNAL_ROUTES, PRIMARIES, STANDBYS):
            self._informers.of(table).subscribe(self._loop.wake)

    async def _watch_instances(self) -> None:
        await self._has_routes.wait()
        await self._instances.run()

    def _on_instance_event(self, event: InstanceEvent) -> None:
        if event.instance is None or event.instance.service in self._service_names:
            self._loop.wake()

    async def _reconcile(self) -> None:
        await self._informers.wait_synced(INTERNAL_ROUTES)
        if self._informers.of(INTERNAL_ROUTES).revisions:
            self._has_routes.set()
            await self._instances.synced.wait()
        elif not self._routes and not self._has_routes.is_set():
            self._retired.pop(None, None)
        self._set_routes(self._desired_routes())
        if not self._is_installed:
            await self._install()
            self._is_installed = True
            self._report.wake()
            self._probes.wake()
        for port, retired in list(self._retired.items()):
            await self._end_stale_sessions(port, retired)
            del self._retired[port]

    def _desired_routes(self) -> dict[int, InternalRoute]:
        """Return the routes by port. An unreadable record keeps its last value."""
        records, primaries, standbys = map(self._informers.of, (INTERNAL_ROUTES, PRIMARIES, STANDBYS))
        services = {port: route.service for port, route in self._routes.items() if str(port) in records.unreadable}
        for name, service in records.last_known.items():
            if name.isdecimal() and int(name) in INTERNAL_ROUTER_PORTS:
                services[int(name)] = service
        instances, standby_ids, routes = defaultdict(list), defaultdict(list), {}
        for name, job_id in standbys.last_known.items():
            standby_ids[name.partition("/")[0]].append(job_id)
        for instance in self._instances.instances.values():
            instances[instance.service].append(instance)
        for port, service in services.items():
            route = self._routes.get(port)
            if route is None or route.service != service:
                route = InternalRoute(service)
            primary_id = primaries.last_known.get(f"{service}/job")
            routes[port] = updated_route(route, primary_id, standby_ids[service], instances[service], self._host_ip)
        return routes

    def _set_routes(self, routes: dict[int, InternalRoute]) -> None:
        self._service_names = {route.service for route in routes.values()}
        if routes == self._routes:
            return
        old_targets, self._routes, self._is_installed = self._targets(), routes, False
        new_targets = self._targets()
        for port in sorted({*old_targets, *new_targets}):
            old, new = old_targets.get(port, ()), new_targets.get(port, ())
            if old[:1] != new[:1]:
                _log.info("internal port %d forwards to %s", port, f"job {new[0].job_id}" if new else "no job")
            if retired := {*old} - {*new}:
                self._retired.setdefault(port, set()).update(retired)
        try:
            write_private(self._cache_file, msgspec.json.encode(routes).decode())
        except OSError as error:
            _log.warning("failed to cache the internal routes: %s", error)
            with suppress(OSError):
                self._cache_file.unlink()  # A restart must not bring back a former primary.

    async def _report_ports(self, store: Store, _: str) -> None:
        if ports := {target.port for route in self._routes.values() for target in route.readers}:
            await FORWARDED_PORTS.put(store, self._host_ip, sorted(ports))
        elif await store.get(FORWARDED_PORTS.key(self._host_ip)):
            await FORWARDED_PORTS.delete(store, self._host_ip)

    async def _sessions(self, port: int | None = None) -> list[TranslatedFlow]:
        """Return the connections through one route or all. Published ports are reachable at the gateway too."""
        flows = await translated_flows(self._gateway, port)
        return [flow for flow in flows if flow.destination[1] in ROUTE_PORTS]

    async def _end_stale_sessions(self, port: int | None, retired: set[RouteTarget]) -> None:
        """End the sessions whose server is not a target, or is a retired one whose successor has the same address."""
        if flows := await self._sessions(port):
            servers, former = self._servers(), {(IPv4Address(target.host), target.port) for target in retired}
            await self._end_sessions(
                [flow for flow in flows if flow.server not in {*servers.get(flow.destination[1], ())} - former]
            )

    async def _end_unreachable_sessions(self) -> float | None:
        """Give clients a connect timeout and a keepalive. Without their own, they wait for minutes or forever."""
        ports_by_host = {target.host: target.port for route in self._routes.values() for target in route.readers}
        ports_by_host.pop(self._host_ip, None)

        async def probe(host: str, port: int) -> bool:  # hostd comes first, because databases log empty connections.
            return await is_host_reachable(host, HOST_PORT) or await is_host_reachable(host, port)

        started_s = clock.monotonic_s()
        results = await asyncio.gather(*(probe(host, port) for host, port in ports_by_host.items()))
        unreachable = [host for host, is_reachable in zip(ports_by_host, results, strict=True) if not is_reachable]
        abandoned = self._unreachable_ages.older_than(UNREACHABLE_SESSION_TIMEOUT_S, unreachable)
        if not unreachable:
            return clock.until_tick_s(PROBE_INTERVAL_S) if ports_by_host else None
        flows = await self._sessions()
        await self._end_sessions(
            [flow for flow in flows if str(flow.server[0]) in (abandoned if flow.is_answered else unreachable)]
        )
        return max(0.0, started_s + PROBE_INTERVAL_S - clock.monotonic_s())

    async def _end_sessions(self, flows: Sequence[TranslatedFlow]) -> None:
        if not flows:
            return
        _log.info("ending %d database sessions to former or unreachable servers", len(flows))
        job_ids = {address: job_id for job_id, address in self._job_addresses().items()}
        flows_by_job = defaultdict(list)
        for flow in flows:
            flows_by_job[job_ids.get(flow.client[0])].append(flow)
        for job_id, own_flows in flows_by_job.items():
            try:
                await self._abort_sockets(job_id, own_flows)
            except OSError as error:
                _log.warning("sessions of %s end only with their next packet: %s", job_id or "the host", error)
        await delete_flows(flows)

    async def _abort_sockets(self, job_id: str | None, flows: Sequence[TranslatedFlow]) -> None:
        """Abort the client sockets of a job, or without one those of the host."""
        connections = [(flow.client, flow.destination) for flow in flows]
        namespace: AbstractContextManager[int | None]
        if job_id is None:
            namespace = closing(os.open("/proc/thread-self/ns/net", os.O_RDONLY))
        else:
            for alias, port in self._links.route_aliases(job_id).items():
                connections += [(flow.client, alias) for flow in flows if flow.destination[1] == port]
            namespace = self._open_netns(job_id)
        with namespace as netns_fd:
            if netns_fd is not None:
                await asyncio.to_thread(abort_connections, netns_fd, connections)
