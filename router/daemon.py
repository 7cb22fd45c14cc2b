"""The router job: watch routes and service instances, and keep HAProxy serving them.

Run as `python3 -m router.daemon` on the host's network. It is configured by environment variables:

    DISCOVERD               The address of the discovery store.
    HOST_IP                 This host's address, under which the router publishes its ports.
    ROUTER_USER             The user that HAProxy runs as.
    SOURCE_CONNECTIONS_MAX  The connection limit per client address. Defaults to a quarter of the total.
    TLS_DIR                 The directory with the CA bundle that verifies the platform's services.

While discovery is unavailable, the last routing table stays in effect. If HAProxy exits, it is restarted immediately.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import resource
import signal
import tempfile
from pathlib import Path
from uuid import uuid4

import msgspec

from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire import clock
from discovery.wire import logging as wire_logging
from discovery.wire.errors import ServiceError
from discovery.wire.tls.services import TlsFiles
from hostd.types import HOST_SERVICE, INTERNAL_ROUTER_HOST, ROUTED_PORTS_PREFIX, ROUTER_STATS_SOCKET, serious_conditions
from router.client import PORTS_REPLIES_PREFIX, PORTS_REQUEST_KEY, PROBLEMS_PREFIX, Routes, decode_route, validate_route
from router.errors import InvalidCertificate
from router.expired import ExpiredInstances, has_expired
from router.haproxy.config import BUFFER_BYTES, HaproxySettings
from router.haproxy.process import Haproxy
from router.internal import InternalRouter
from router.metrics import RouteMetrics
from router.records import EdgeRecords
from router.sleep.holder import RequestHolder
from router.sleep.load import LoadReporter
from router.table import RoutingTable, build_table
from router.types import Route
from router.udp import UdpRouter

log = logging.getLogger(__name__)

CONTROL_SERVICES = frozenset({"controller", "gitreceive"})
"""These services depend on their node's disk and clock, so their requests avoid nodes with a serious condition."""
RETRY_DELAY_S = 1.0
PUBLISH_INTERVAL_S = 20
SERVER_CLEANUP_INTERVAL_S = 10.0
PROBE_INTERVAL_S = 1.0
CA_POLL_INTERVAL_S = 1.0
PROBE_TIMEOUT_S = 1.5
"""This exceeds TCP's initial retransmission timeout of one second, so that one lost packet is tolerated."""
RELOAD_DEFERRED_MESSAGE = (
    "not applied yet: waiting up to 15 minutes for connections from before earlier reloads to close"
)
RESERVED_FDS = 1000
MEMORY_PER_CONNECTION_BYTES = 3 * BUFFER_BYTES + 16 * 1024
"""HAProxy's peak memory for an uploading TLS client. A client that waits for a response needs no buffer."""
CONNECTIONS_MEMORY_MAX_BYTES = 1792 * 1024**2
"""The part of the job's memory limit that connections may use."""

DRAIN_TIMEOUT_S = 25.0
"""The grace period for in-flight requests after the stop signal. The job's stop timeout is slightly longer."""


class RouterDaemon:
    """Tracks the desired state (routes and instances) and reconciles HAProxy with it."""

    def __init__(
        self,
        settings: HaproxySettings,
        store: Store,
        services: Services,
        host_ip: str = "",
        ca_file: Path | None = None,
        internal_address: str = INTERNAL_ROUTER_HOST,
        stats_socket: Path | None = None,
    ) -> None:
        self._ca_file = ca_file
        self._ca_pem = ca_file.read_text(encoding="ascii") if ca_file else ""
        self._host_ip = host_ip
        self._ports: list[int] = []
        self._ports_changed = asyncio.Event()
        self._haproxy = Haproxy(settings)
        self._store = store
        self._services = services
        self._routes: dict[str, Route] = {}
        self._metrics = RouteMetrics(self._haproxy, self._routes.values())
        self._stats_socket = stats_socket
        self._certificate_problems: dict[str, str] = {}
        self._published_problems: dict[str, str] = {}
        self._problems_changed = asyncio.Event()
        self._udp = UdpRouter(settings, self._problems_changed.set)
        self._instances: dict[tuple[str, str], Instance] = {}
        self._expired = ExpiredInstances()
        self._internal = InternalRouter(settings, internal_address, store, self._instances.values(), host_ip)
        self._unreachable_hosts: frozenset[str] = frozenset()
        self._has_routes = asyncio.Event()
        self._has_instances = asyncio.Event()
        self._table_changed = asyncio.Event()
        self._records = EdgeRecords(store, self._table_changed.set)
        self._is_draining = asyncio.Event()
        self._holder = RequestHolder(settings, store, self._known_instances, self._table_changed.set)

    def desired_table(self) -> RoutingTable:
        """Return the routing table for the current routes and instances."""
        by_service: dict[str, list[Instance]] = {}
        for instance in self._instances.values():
            by_service.setdefault(instance.service, []).append(instance)
        unhealthy_hosts = {
            instance.host for instance in by_service.get(HOST_SERVICE, ()) if serious_conditions(instance.meta)
        }
        for instance in self._fallback_instances(set(by_service)):
            by_service.setdefault(instance.service, []).append(instance)
        for service in CONTROL_SERVICES & by_service.keys():
            healthy_instances = [
                instance
                for instance in by_service[service]
                if instance.host not in unhealthy_hosts | self._unreachable_hosts
            ]
            by_service[service] = healthy_instances or by_service[service]
        for instances in by_service.values():
            instances[:] = filter(self._holder.is_usable, instances)
        return build_table(
            self._routes.values(),
            by_service,
            self._unreachable_hosts,
            ca_pem=self._ca_pem,
            settings=self._records.settings,
            policies=self._records.policies,
            certificates=self._haproxy.certificates.selection.records,
        )

    def _fallback_instances(self, registered_services: set[str]) -> list[Instance]:
        # Compare the owner, because a new app can take a deleted app's name. System apps have no reserved ports.
        owners = {r.service: r.owner for r in self._routes.values() if r.service not in CONTROL_SERVICES}
        return [
            instance
            for instance in self._expired.all()
            if instance.service not in registered_services
            and owners.get(instance.service) == instance.meta.get("app", "")
            and instance.host not in self._unreachable_hosts
        ]

    async def run(self) -> None:
        """Serve until cancelled, then drain and stop both HAProxy processes."""
        try:
            async with asyncio.TaskGroup() as group:
                # These tasks continue during the drain, so that sessions to a former primary are still closed.
                group.create_task(self._watch_instances())
                group.create_task(self._internal.run(self._has_instances))
                group.create_task(self._holder.run())
                group.create_task(self._release_held_requests())
                try:
                    await self._serve_public_routes()
                finally:
                    self._is_draining.set()
                    await asyncio.gather(
                        self._haproxy.drain(DRAIN_TIMEOUT_S), self._internal.haproxy.drain(DRAIN_TIMEOUT_S)
                    )
        finally:
            await asyncio.gather(self._haproxy.stop(), self._internal.haproxy.stop())

    async def _release_held_requests(self) -> None:
        """Keep answering held requests during the drain, when no table is applied any more."""
        await self._is_draining.wait()
        while True:
            self._table_changed.clear()
            self._holder.update(self.desired_table())
            await self._table_changed.wait()

    async def _serve_public_routes(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_routes())
            group.create_task(self._records.run())
            group.create_task(self._haproxy.certificates.watch(self._store))
            group.create_task(self._haproxy.certificates.run(self._table_changed.set))
            await self._haproxy.certificates.is_current.wait()
            await self._records.wait_current()
            await self._holder.is_current.wait()
            await self._has_routes.wait()
            await self._has_instances.wait()
            group.create_task(self._reconcile())
            group.create_task(self._udp.run())
            group.create_task(self._delete_drained_servers())
            group.create_task(self._probe_hosts())
            group.create_task(LoadReporter(self._haproxy, self._holder, self._store, self._host_ip).run())
            group.create_task(self._publish_problems())
            if self._stats_socket:
                group.create_task(self._metrics.serve(self._stats_socket))
            if self._ca_file:
                group.create_task(self._watch_ca(self._ca_file))
            if self._host_ip:
                group.create_task(self._publish_ports())
                group.create_task(self._udp.publish_ports(self._store, self._host_ip))
                group.create_task(self._report_backend_ports())

    async def _watch_ca(self, path: Path) -> None:
        """Reload HAProxy when hostd has replaced the CA bundle."""
        while True:
            await asyncio.sleep(CA_POLL_INTERVAL_S)
            try:
                ca_pem = path.read_text(encoding="ascii")
            except OSError as error:
                log.warning("failed to read the CA bundle, keeping the previous one: %s", error)
                continue
            if ca_pem != self._ca_pem:
                self._ca_pem = ca_pem
                self._table_changed.set()

    async def _watch_routes(self) -> None:
        async for event in Routes(self._store).watch():
            if event.is_current:
                self._has_routes.set()
            else:
                old_route = self._routes.get(event.key)
                self._update_route(event.key, event.value)
                self._haproxy.certificates.selection.replace_route(old_route, self._routes.get(event.key))
            self._table_changed.set()

    def _update_route(self, key: str, value: bytes | None) -> None:
        """Apply a change to a stored route. An invalid route is degraded or skipped, so it cannot affect others."""
        old_route = self._routes.pop(key, None)
        if old_route is not None:
            self._certificate_problems.pop(old_route.id, None)
        if value is None:
            return
        try:
            route = decode_route(value)
            try:
                route = validate_route(route)
            except InvalidCertificate as error:
                self._certificate_problems[route.id] = f"served without its certificate: {error.message}"
                route = msgspec.structs.replace(route, certificate="", private_key="")
            self._routes[key] = route
        except Exception as error:  # noqa: BLE001 — a bad route must not stop the router
            log.error("ignoring invalid route %s: %s", key, error)

    def problems(self) -> dict[str, str]:
        """Return the problem of each route that cannot be served as configured, by route ID."""
        errors = self._haproxy.port_errors
        port_problems = {
            r.id: f"not served: port {r.port}: {errors[r.port]}"
            for r in self._routes.values()
            if r.kind == "tcp" and r.port in errors
        }
        deferred_routes = {
            r.id: RELOAD_DEFERRED_MESSAGE
            for r in self._routes.values()
            if self._haproxy.is_reload_deferred and r.kind != "udp" and not self._haproxy.serves(r)
        }
        certificate_problems = self._haproxy.certificates.problems() | self._certificate_problems
        return certificate_problems | deferred_routes | port_problems | self._udp.problems()

    async def _publish_problems(self) -> None:
        """Publish `problems` for `flynn route`, under a lease that expires when this router stops."""
        key = PROBLEMS_PREFIX + uuid4().hex
        while True:
            self._problems_changed.clear()
            problems = self.problems()
            try:
                if problems:
                    lease = await self._store.lease_grant(3 * PUBLISH_INTERVAL_S)
                    await self._store.put(key, msgspec.json.encode(problems), lease=lease)
                elif self._published_problems:
                    await self._store.delete(key)
                self._published_problems = problems
            except ServiceError as error:
                log.warning("failed to publish route status: %s", error)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PUBLISH_INTERVAL_S):
                    await self._problems_changed.wait()

    async def _publish_ports(self) -> None:
        """Publish the bound TCP route ports, so that hostd opens them to jobs. Other programs' ports stay closed."""
        published_ports = None
        while await self._ports_changed.wait():
            self._ports_changed.clear()
            while (ports := self._ports) != published_ports:
                try:
                    await self._store.put(ROUTED_PORTS_PREFIX + self._host_ip, msgspec.json.encode(ports))
                    published_ports = ports
                except ServiceError:
                    published_ports = None
                    await asyncio.sleep(RETRY_DELAY_S)

    async def _report_backend_ports(self) -> None:
        """On request, report the ports that this router may connect to, so that the controller does not reuse them."""
        async for event in self._store.watch(PORTS_REQUEST_KEY):
            if event.value is not None:
                ports = {server.port for backend in self._haproxy.running_table.backends for server in backend.servers}
                ports |= {instance.port for instance in self._known_instances()}
                ports |= {target.port for target in self._internal.targets.values() if target}
                ports |= self._udp.backend_ports()
                reply = msgspec.json.encode((event.value.decode(), sorted(ports)))
                try:
                    await self._store.put(PORTS_REPLIES_PREFIX + self._host_ip, reply)
                except ServiceError as error:  # the controller retries
                    log.warning("failed to report backend ports: %s", error.message)

    def _known_instances(self) -> list[Instance]:
        return [*self._expired.all(), *self._instances.values()]

    async def _watch_instances(self) -> None:
        async for event in self._services.watch():
            if event.instance is None:
                self._has_instances.set()
            elif event.kind == "down":
                await self._remove_instance(event.instance)
            else:
                if event.kind == "up":
                    self._expired.discard_replaced_by(event.instance)
                self._instances[event.instance.service, event.instance.id] = event.instance
            self._internal.changed.set()
            self._table_changed.set()

    async def _remove_instance(self, instance: Instance) -> None:
        if instance.service == HOST_SERVICE or any(r.service == instance.service for r in self._routes.values()):
            # Query the hosts, because the event for this instance's host may follow. Discovery answers from memory.
            with contextlib.suppress(ServiceError):
                if has_expired(instance, await self._services.instances(HOST_SERVICE)):
                    self._expired.add(instance, clock.monotonic_s())
        self._instances.pop((instance.service, instance.id), None)

    async def _probe_hosts(self) -> None:
        """Exclude hosts that this router cannot reach. Lease expiry is slower, and does not happen without a quorum."""
        while True:
            if self._expired.discard_old(clock.monotonic_s()):
                self._table_changed.set()
            hosts = {i.host: i.port for i in self._known_instances() if i.service == HOST_SERVICE}
            async with asyncio.TaskGroup() as group:
                probes = {h: group.create_task(_is_reachable(h, port)) for h, port in hosts.items() if len(hosts) > 1}
            unreachable_hosts = frozenset(host for host, probe in probes.items() if not probe.result())
            if unreachable_hosts != self._unreachable_hosts:
                log.info("unreachable hosts: %s", ", ".join(sorted(unreachable_hosts)) or "none")
                self._unreachable_hosts = unreachable_hosts
                self._table_changed.set()
            await asyncio.sleep(PROBE_INTERVAL_S)

    async def _reconcile(self) -> None:
        exit_future: asyncio.Future[int] | None = None
        while True:
            self._table_changed.clear()
            retry_delay_s: float | None = RETRY_DELAY_S
            try:
                old_pid = self._haproxy.pid
                table = self.desired_table()
                self._udp.update(table.udp)
                async with self._metrics.changing_backends():
                    await self._haproxy.apply(table)
                self._udp.set_has_http3(bool(self._haproxy.running_table.http3_hosts))
                self._ports = self._haproxy.tcp_ports()
                self._ports_changed.set()
                if self._haproxy.pid != old_pid:
                    log.info("HAProxy %d serves %d routes", self._haproxy.pid, len(self._routes))
                    if exit_future is not None:
                        exit_future.cancel()
                    exit_future = asyncio.ensure_future(self._haproxy.wait_exited())
                    exit_future.add_done_callback(lambda _: self._table_changed.set())
                if self.problems() != self._published_problems:
                    self._problems_changed.set()
                if not self._haproxy.port_errors and not self._haproxy.is_reload_deferred:
                    retry_delay_s = None  # Otherwise poll for a port to be freed or an old process to exit.
            except Exception as error:  # The last table stays in effect until the retry.
                log.error("failed to apply the routing table: %s", error, exc_info=not isinstance(error, ServiceError))
            self._holder.update(self._haproxy.running_table)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(retry_delay_s):
                    await self._table_changed.wait()
            if exit_future is not None and exit_future.done():
                log.warning("HAProxy exited with status %s, restarting it", exit_future.result())
                exit_future = None

    async def _delete_drained_servers(self) -> None:
        while True:
            await asyncio.sleep(SERVER_CLEANUP_INTERVAL_S)
            with contextlib.suppress(ServiceError):
                await self._haproxy.delete_drained_servers()


async def _is_reachable(host: str, port: int) -> bool:
    """Return whether a host is reachable. A refused connection counts, because hostd is down during an update."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port)
            writer.close()
    except ConnectionRefusedError:
        return True
    except (OSError, TimeoutError):
        return False
    return True


def connections_max() -> int:
    """Return the connection limit. Each client needs two descriptors, and together they may use a quarter of memory."""
    descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    budget_bytes = min(memory_bytes // 4, CONNECTIONS_MEMORY_MAX_BYTES)
    return min((descriptors_max - RESERVED_FDS) // 2, budget_bytes // MEMORY_PER_CONNECTION_BYTES)


async def main() -> None:
    """Run the router until SIGTERM or SIGINT."""
    wire_logging.configure()
    address, connection_limit = os.environ["DISCOVERD"], connections_max()
    with tempfile.TemporaryDirectory(prefix="router-", ignore_cleanup_errors=True) as directory:
        settings = HaproxySettings(
            directory=Path(directory),
            user=os.environ.get("ROUTER_USER", ""),
            connections_max=connection_limit,
            source_connections_max=int(os.environ.get("SOURCE_CONNECTIONS_MAX") or connection_limit // 4),
        )
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            async with Store(address) as store, Services(address) as services:
                tls = TlsFiles.from_environment(os.environ)
                ca_file = tls.ca_file if tls else None
                host_ip, stats_socket = os.environ.get("HOST_IP", ""), Path(ROUTER_STATS_SOCKET)
                await RouterDaemon(settings, store, services, host_ip, ca_file, stats_socket=stats_socket).run()


if __name__ == "__main__":
    asyncio.run(main())
