"""The router job: watch routes and service instances, and keep HAProxy serving them.

Run as `python3 -m controller.start router` on the host's network. It is configured by environment variables:

    DISCOVERD               The address of the discovery store.
    HOST_IP                 This host's address, under which the router publishes its ports.
    MEMORY_LIMIT_BYTES      The job's memory limit, if it is above the one in the manifest.
    ROUTER_USER             The user that HAProxy runs as.
    SOURCE_CONNECTIONS_MAX  The connection limit per client address. Defaults to a quarter of the total.
    TLS_DIR                 The directory with the CA bundle that verifies the platform's services.

While discovery is unavailable, the last routing table stays in effect. If HAProxy exits, it is restarted immediately.
A task that fails is reported and retried, while HAProxy keeps serving.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import socket
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from uuid import uuid4

from discovery.client import Services, Store
from discovery.kit import logging as wire_logging
from discovery.kit.backoff import Backoff
from discovery.kit.health import TaskHealth
from discovery.kit.informer import Informer, Informers
from discovery.kit.leased import LeasedRecords
from discovery.kit.supervisor import supervise
from discovery.kit.table import Transaction, transact
from discovery.kit.workqueue import WorkQueue
from discovery.types import Instance
from discovery.wire.tls.services import TlsFiles
from hostd.problems import report_task_failures
from hostd.tables import FORWARDED_PORTS, ROUTED_TCP_PORTS, ROUTED_UDP_PORTS
from hostd.types.platform import HOST_SERVICE, ROUTER_STATS_SOCKET, ROUTER_WITHDRAWAL_SOCKET
from router import tables
from router.capacity import RouterLimitCheck, connections_max
from router.files import watch_directory
from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy
from router.instances import InstanceTracker
from router.metrics import RouteMetrics
from router.node_health import NodeHealth
from router.records import EdgeRecords
from router.sleep.holder import RequestHolder
from router.sleep.load import LoadReporter
from router.table import RoutingTable, build_table, with_instances
from router.types import CERTIFICATE_PROBLEM_PREFIX, Route
from router.udp import UdpRouter
from router.withdrawals import WithdrawalServer

log = logging.getLogger(__name__)

RETRY_DELAY_S = 1.0
PROBLEMS_TTL_S = 60
SERVER_CLEANUP_INTERVAL_S = 10.0
RESYNC_INTERVAL_S = 60.0
RELOAD_DEFERRED_MESSAGE = (
    "not applied yet: waiting up to 15 minutes for connections from before earlier reloads to close"
)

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
        stats_socket: Path | None = None,
        withdrawal_socket: Path | None = None,
    ) -> None:
        self._ca_file = ca_file
        self._ca_pem = ca_file.read_text(encoding="ascii") if ca_file else ""
        self._host_ip = host_ip
        self._store = store
        self._stats_socket = stats_socket
        self._withdrawal_socket = withdrawal_socket
        self.health = TaskHealth()
        self._haproxy = Haproxy(settings)
        self._withdrawals = WithdrawalServer(lambda: self._haproxy.running_table)
        self._haproxy_exit: asyncio.Future[int] | None = None
        self._watched_pid = 0
        self._records = EdgeRecords(self._records_changed, self._haproxy.certificates.selection.replace_route)
        self._instances = InstanceTracker(services, self._service_changed)
        self._node_health = NodeHealth(host_ip, self._instances)
        self._metrics = RouteMetrics(self._haproxy, self._records.routes.values())
        self._udp = UdpRouter(settings, self._status_changed)
        self._holder = RequestHolder(
            settings, store, self._instances.known, self._instances.is_removed, self._service_changed
        )
        self._load = LoadReporter(self._haproxy, self._holder, store, host_ip)
        self._table: RoutingTable | None = None
        """The desired table, apart from the servers of `_changed_services`. `None` if it must be built again."""
        self._changed_services: set[str] = set()
        self._table_loop: WorkQueue | None = None
        self._id = uuid4().hex
        self._problem_records = LeasedRecords(store, tables.ROUTE_PROBLEMS, PROBLEMS_TTL_S)
        self._ports: tuple[list[int], list[int]] | None = None
        """The bound TCP and UDP ports, once HAProxy has started."""

    async def run(self) -> None:
        """Serve until cancelled, then drain and stop HAProxy."""
        try:
            # These tasks continue during the drain, so that held requests are still released.
            async with supervise(self.health) as supervisor:
                informers = Informers(self._store, supervisor)
                # A moved route and its certificate change their owner in one transaction. With separate watches, the
                # owners would differ for a moment, and the certificate would not be served.
                informers.watch_together(tables.ROUTES, tables.CERTIFICATES)
                report_task_failures(supervisor, self._store, "router", socket.gethostname())
                self._records.start(informers)
                self._instances.start(supervisor)
                self._holder.start(supervisor, informers)
                try:
                    await self._serve_public_routes(informers)
                finally:
                    self._table_loop = supervisor.loop("held requests during the drain", self._release_held_requests)
                    await asyncio.gather(self._udp.stop(), self._haproxy.drain(DRAIN_TIMEOUT_S))
        finally:
            await self._haproxy.stop()

    async def _serve_public_routes(self, informers: Informers) -> None:
        async with supervise(self.health) as supervisor:
            self._haproxy.certificates.start(supervisor, informers, self._records_changed)
            await informers.wait_synced(
                tables.ROUTES, tables.SETTINGS, tables.POLICIES, tables.PAGES, tables.CERTIFICATES, tables.SLEEP_STATES
            )
            await self._instances.synced.wait()
            await self._node_health.start(informers, self._wake_table_loop)
            self._table_loop = supervisor.loop("routing table", self._reconcile, backoff=Backoff(max_s=RETRY_DELAY_S))
            self._cleanup_loop = supervisor.loop("drained servers", self._delete_drained_servers)
            self._problems_loop = supervisor.loop("route problems", self._publish_problems)
            self._ports_loop = supervisor.every("routed ports", RESYNC_INTERVAL_S, self._publish_ports)
            self._udp.start(supervisor)
            self._load.start(supervisor)
            informers.of(tables.SLEEP_STATES).subscribe(self._load.wake)
            if stats_socket := self._stats_socket:
                supervisor.start("statistics socket", lambda: self._metrics.serve(stats_socket))
            if withdrawal_socket := self._withdrawal_socket:
                supervisor.start("withdrawal socket", lambda: self._withdrawals.serve(withdrawal_socket))
            if ca_file := self._ca_file:
                ca_loop = supervisor.every("CA bundle", RESYNC_INTERVAL_S, lambda: self._read_ca(ca_file))
                supervisor.start("CA directory", lambda: watch_directory(ca_file.parent, ca_loop.wake))
            if self._host_ip:
                RouterLimitCheck(self._haproxy, self._udp, self._store, self._host_ip).start(supervisor)
                request = informers.of(tables.PORTS_REQUEST)
                request.subscribe(supervisor.queue("backend ports", lambda _: self._report_backend_ports(request)).add)
            await asyncio.Future()

    def desired_table(self) -> RoutingTable:
        """Return the routing table. After a change of instances, only their services' backends are built again."""
        records, unreachable_hosts = self._records, self._instances.unreachable_hosts
        table, self._table = self._table, None  # After an exception, start from scratch.
        if table is None:
            routes = records.served_routes()
            table = build_table(
                routes,
                self._usable_instances(routes),
                unreachable_hosts,
                ca_pem=self._ca_pem,
                settings=records.settings,
                policies=records.policies,
                pages=records.pages,
                certificates=self._haproxy.certificates.selection.records,
            )
        elif self._changed_services:
            routes = [route for service in self._changed_services for route in records.served_routes(service)]
            table = with_instances(table, routes, self._usable_instances(routes), unreachable_hosts)
        if (is_withdrawn := self._node_health.is_withdrawn(table)) != table.is_withdrawn:
            table = dataclasses.replace(table, is_withdrawn=is_withdrawn)
        self._table, self._changed_services = table, set()
        return table

    def _usable_instances(self, routes: Iterable[Route]) -> dict[str, list[Instance]]:
        owners_by_service: dict[str, set[str]] = {}
        for route in routes:
            owners_by_service.setdefault(route.service, set()).add(route.owner)
        return {
            service: list(filter(self._holder.is_usable, self._instances.routable(service, owners)))
            for service, owners in owners_by_service.items()
        }

    def _records_changed(self) -> None:
        self._table = None
        self._wake_table_loop()

    def _service_changed(self, service: str) -> None:
        if self._records.served_routes(service):
            self._changed_services.add(service)
            self._wake_table_loop()
        elif service == HOST_SERVICE or self._instances.unreachable_hosts:  # These decide the node's health.
            self._wake_table_loop()

    def _wake_table_loop(self, *_: object) -> None:
        if self._table_loop:
            self._table_loop.wake()

    def _status_changed(self) -> None:
        self._problems_loop.wake()
        http3_ports = [self._haproxy.settings.https_port] if self._haproxy.running_table.http3_hosts else []
        ports = self._haproxy.tcp_ports(), http3_ports + self._udp.ports()
        if self._haproxy.is_alive and ports != self._ports:
            self._ports = ports
            self._ports_loop.wake()

    async def _reconcile(self) -> float | None:
        haproxy, table = self._haproxy, self.desired_table()
        if self._haproxy_exit and self._haproxy_exit.done():
            log.warning("HAProxy exited with status %s, restarting it", self._haproxy_exit.result())
            self._haproxy_exit = None
        self._udp.update(table.udp)
        try:
            async with self._metrics.changing_backends():
                await haproxy.apply(table)
        finally:  # After a failed reload, the changes that need none have still been applied.
            self._watch_haproxy()
            self._holder.update(haproxy.running_table)
            self._withdrawals.table_applied.notify()
            self._load.wake()
            self._status_changed()
            if haproxy.has_draining_servers:
                self._cleanup_loop.add_after("", SERVER_CLEANUP_INTERVAL_S)
        # Poll for a port to be freed or an old process to exit.
        return RETRY_DELAY_S if haproxy.port_errors or haproxy.is_reload_deferred else None

    def _watch_haproxy(self) -> None:
        """Reconcile as soon as the current process exits."""
        if self._haproxy.pid != self._watched_pid:
            self._watched_pid = self._haproxy.pid
            log.info("HAProxy %d serves %d routes", self._haproxy.pid, len(self._records.routes))
            self._haproxy_exit = asyncio.ensure_future(self._haproxy.wait_exited())
            self._haproxy_exit.add_done_callback(self._wake_table_loop)

    async def _release_held_requests(self) -> None:
        """Keep answering held requests during the drain, when no table is applied any more."""
        self._holder.update(self.desired_table())

    async def _delete_drained_servers(self) -> float | None:
        await self._haproxy.delete_drained_servers()
        return SERVER_CLEANUP_INTERVAL_S if self._haproxy.has_draining_servers else None

    async def _read_ca(self, path: Path) -> None:
        """Reload HAProxy if hostd has replaced the CA bundle."""
        ca_pem = path.read_text(encoding="ascii")
        if ca_pem != self._ca_pem:
            self._ca_pem = ca_pem
            self._records_changed()

    def _problems(self) -> Iterator[tuple[str, str, str]]:
        """Yield the app ID, the route ID and the problem of what is not served as configured, the worst last."""
        haproxy, udp_problems, selection = self._haproxy, self._udp.problems(), self._haproxy.certificates.selection
        for name, problem in haproxy.certificates.problems().items():
            yield selection.owner(name) or "", CERTIFICATE_PROBLEM_PREFIX + name, problem
            yield from ((route.owner, route.id, problem) for route in selection.routes(name))
        yield from ((route.owner, route.id, problem) for route, problem in self._records.problems())
        if not (udp_problems or haproxy.port_errors or haproxy.is_reload_deferred):
            return
        for route in self._records.routes.values():
            if route.id in udp_problems:
                yield route.owner, route.id, udp_problems[route.id]
            elif route.kind == "tcp" and route.port in haproxy.port_errors:
                yield route.owner, route.id, f"not served: port {route.port}: {haproxy.port_errors[route.port]}"
            elif route.kind != "udp" and haproxy.is_reload_deferred and not haproxy.serves(route):
                yield route.owner, route.id, RELOAD_DEFERRED_MESSAGE

    async def _publish_problems(self) -> float | None:
        """Publish each app's problems for `flynn route`."""
        records: dict[str, dict[str, str]] = {}
        for app_id, route_id, problem in self._problems():
            records.setdefault(f"{self._id}/{app_id}", {})[route_id] = problem
        return await self._problem_records.publish(records)

    async def _publish_ports(self) -> None:
        """Publish the routes' bound ports, so that hostd opens them to jobs. Other programs' ports stay closed."""
        if not self._host_ip or self._ports is None:
            return
        tcp_ports, udp_ports = self._ports

        async def publish(transaction: Transaction) -> None:
            await transaction.put(ROUTED_TCP_PORTS, self._host_ip, tcp_ports)
            if udp_ports:
                await transaction.put(ROUTED_UDP_PORTS, self._host_ip, udp_ports)
            elif await transaction.exists(ROUTED_UDP_PORTS, self._host_ip):
                transaction.delete(ROUTED_UDP_PORTS, self._host_ip)

        await transact(self._store, publish)

    async def _report_backend_ports(self, request: Informer[str]) -> None:
        """Report the ports that this node may connect to, so that the controller does not reuse them."""
        if request_id := request.readable.get(""):
            ports = {server.port for backend in self._haproxy.running_table.backends for server in backend.servers}
            ports |= {instance.port for instance in self._instances.known()}
            ports |= set(await FORWARDED_PORTS.get(self._store, self._host_ip) or ())
            ports |= self._udp.backend_ports()
            await tables.PORTS_REPLIES.put(self._store, self._host_ip, (request_id, frozenset(ports)))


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
                await RouterDaemon(
                    settings,
                    store,
                    services,
                    host_ip,
                    ca_file,
                    stats_socket=stats_socket,
                    withdrawal_socket=Path(ROUTER_WITHDRAWAL_SOCKET),
                ).run()


if __name__ == "__main__":
    asyncio.run(main())
