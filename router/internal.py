"""Forward each internal route to the primary of its service.

An internal route gives a database a fixed address, `router.internal:PORT`, on every node. While the store is
unavailable, the last targets stay in effect.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from ipaddress import ip_address
from uuid import uuid4

from discovery.client import Store
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.types import Instance
from discovery.wire.errors import ServiceError
from hostd.problems import report_conditions
from hostd.types import Condition
from router import tables
from router.haproxy.config import HaproxySettings
from router.haproxy.internal import InternalHaproxy, PrimaryTarget, Targets
from router.validation import INTERNAL_PORTS

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 8000
RETRY_DELAY_S = 1.0


def _is_replaced(target: PrimaryTarget, instances: Iterable[Instance]) -> bool:
    return any(
        (instance.host, instance.port) == (target.host, target.port) and instance.meta.get("job_id") != target.job_id
        for instance in instances
    )


def select_target(
    service: str, job_id: str | None, instances: Iterable[Instance], previous: PrimaryTarget | None
) -> PrimaryTarget | None:
    """Return the target of a route. `job_id` is the value of the service's primary key, or None if there is no key.

    A primary stays the target until the key names another job. It still serves its sessions while it is deregistered,
    which happens when it drains or its hostd restarts. It is dropped once another job has its address. After
    a reboot, that is its successor, which starts as a read-only standby.
    """
    instances = list(instances)
    if previous is not None and (previous.service != service or _is_replaced(previous, instances)):
        previous = None
    if job_id is None:
        return previous
    candidates = [
        instance
        for instance in instances
        if (instance.service, instance.meta.get("job_id"), instance.protocol) == (service, job_id, "tcp")
    ]
    for instance in sorted(candidates, key=lambda candidate: candidate.port):
        with contextlib.suppress(ValueError):  # HAProxy's runtime API accepts only IP addresses.
            return PrimaryTarget(service, job_id, str(ip_address(instance.host)), instance.port)
    return previous if previous is not None and previous.job_id == job_id else None


class InternalRouter:
    """Reconciles the internal HAProxy with the store.

    `settings` are those of the main HAProxy, and `address` is the name or address to listen on. `instances` returns
    the instances of a service. The caller calls `service_changed` when they change, and stops `haproxy` at the end.
    """

    def __init__(
        self,
        settings: HaproxySettings,
        address: str,
        store: Store,
        instances: Callable[[str], Iterable[Instance]],
        host_ip: str,
    ) -> None:
        connections_max = min(settings.connections_max, CONNECTIONS_MAX)
        settings = replace(
            settings,
            directory=settings.directory / "internal",
            bind_address=address,
            connections_max=connections_max,
            source_connections_max=min(settings.source_connections_max, connections_max // 4),
        )
        self.haproxy = InternalHaproxy(settings, on_exit=self._wake)
        self.targets: Targets = {}
        self._store = store
        self._instances = instances
        self._host_ip = host_ip
        self._services_by_port: dict[int, str] = {}
        self._problems: list[Condition] = []
        self._is_loaded = False

    def start(self, supervisor: Supervisor, informers: Informers, has_instances: asyncio.Event) -> None:
        """Serve once the records are loaded and `has_instances` is set. Unreadable records keep their last value."""
        informers.watch_together(tables.INTERNAL_ROUTES, tables.PRIMARIES)
        self._routes, self._primaries = informers.of(tables.INTERNAL_ROUTES), informers.of(tables.PRIMARIES)
        self._has_instances = has_instances
        self._loop = supervisor.loop("internal routes", self._reconcile, backoff=Backoff(max_s=RETRY_DELAY_S))
        self._report = report_conditions(
            supervisor, "internal route problems", self._store, f"router-{uuid4().hex}", lambda: self._problems
        )
        self._routes.subscribe(self._wake)
        self._primaries.subscribe(self._wake)

    def service_changed(self, service: str) -> None:
        """Reconcile if a route leads to this service."""
        if service in self._services_by_port.values():
            self._wake()

    def _wake(self, *_: object) -> None:
        self._loop.wake()

    def _update_targets(self) -> None:
        routes, targets = self._routes.last_known, {}
        self._services_by_port = {port: routes[str(port)] for port in INTERNAL_PORTS if str(port) in routes}
        for port, service in self._services_by_port.items():
            job_id, previous = self._primaries.last_known.get(f"{service}/job"), self.targets.get(port)
            target = targets[port] = select_target(service, job_id, self._instances(service), previous)
            if target != previous:
                log.info("internal port %d forwards to %s", port, f"job {target.job_id}" if target else "no job")
        self.targets = targets

    async def _reconcile(self) -> float | None:
        if not self._is_loaded:
            await self._routes.synced.wait()
            await self._has_instances.wait()
            self._is_loaded = True
        self._update_targets()
        try:
            await self.haproxy.apply(self.targets)
            problems = [self._port_problem(*entry) for entry in sorted(self.haproxy.port_errors.items())]
        except (ServiceError, OSError) as error:
            message = f"jobs on {self._host_ip} may not reach databases: the router's internal proxy failed: {error}"
            problems = [Condition("internal-route", message, "the router keeps retrying; see `flynn -a router log`")]
        if problems != self._problems:
            for problem in problems:
                log.error("%s", problem.message)
            self._problems = problems
            self._report.wake()
        return RETRY_DELAY_S if problems else None

    def _port_problem(self, port: int, reason: str) -> Condition:
        return Condition(
            "internal-route",
            f"jobs on {self._host_ip} cannot reach the database on port {port}: {reason}",
            f"stop the program that `ss -ltnp 'sport = :{port}'` shows on that node",
            subject=f"{self._host_ip}:{port}",
        )
