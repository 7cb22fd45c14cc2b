"""Forward each internal route to the primary of its service.

An internal route gives a database a fixed address, `router.internal:PORT`, on every node. While the store is
unavailable, the last targets stay in effect.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable
from dataclasses import replace
from ipaddress import ip_address
from uuid import uuid4

import msgspec

from discovery.client import Store
from discovery.types import Instance
from discovery.wire.errors import ServiceError
from hostd.types import PROBLEMS_PREFIX, Condition
from router.client import INTERNAL_PORTS, INTERNAL_PREFIX, INTERNAL_ROUTES_PREFIX, internal_route_key, primary_key
from router.haproxy.config import HaproxySettings
from router.haproxy.internal import InternalHaproxy, PrimaryTarget, Targets

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 8000
RETRY_DELAY_S = 1.0
PUBLISH_INTERVAL_S = 20
VALUE_MAX_BYTES = 256
"""Stored values are truncated to this length, because jobs write them. Every job ID and service name is shorter."""


def select_target(
    service: str, job_id: str | None, instances: Iterable[Instance], previous: PrimaryTarget | None
) -> PrimaryTarget | None:
    """Return the target of a route. `job_id` is the value of the service's primary key, or None if there is no key.

    A primary stays the target until the key names another job. It still serves its sessions while it is deregistered,
    which happens when it drains or its hostd restarts.
    """
    if previous is not None and previous.service != service:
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
    """Reconciles the internal HAProxy with the store. Its failures are published, and are never raised.

    `settings` are those of the main HAProxy, and `address` is the name or address to listen on. `instances` is a live
    view of all service instances. The caller sets `changed` when it changes.
    """

    def __init__(
        self, settings: HaproxySettings, address: str, store: Store, instances: Collection[Instance], host_ip: str
    ) -> None:
        connections_max = min(settings.connections_max, CONNECTIONS_MAX)
        settings = replace(
            settings,
            directory=settings.directory / "internal",
            bind_address=address,
            connections_max=connections_max,
            source_connections_max=min(settings.source_connections_max, connections_max // 4),
        )
        self.changed = asyncio.Event()
        self.haproxy = InternalHaproxy(settings, on_exit=self.changed.set)
        self.targets: Targets = {}
        self._store = store
        self._instances = instances
        self._host_ip = host_ip
        self._services_by_port: dict[int, str] = {}
        self._job_ids_by_key: dict[str, str] = {}
        self._has_routes = asyncio.Event()
        self._problems: list[Condition] = []
        self._problems_changed = asyncio.Event()

    async def run(self, has_instances: asyncio.Event) -> None:
        """Wait for `has_instances`, then serve until cancelled. The caller then stops `haproxy`."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_store())
            await self._has_routes.wait()
            await has_instances.wait()
            group.create_task(self._reconcile())
            group.create_task(self._publish_problems())

    async def _watch_store(self) -> None:
        async for event in self._store.watch(INTERNAL_PREFIX):
            value = None if event.value is None else event.value[:VALUE_MAX_BYTES].decode(errors="replace")
            if event.is_current:
                self._has_routes.set()
            elif event.key.startswith(INTERNAL_ROUTES_PREFIX):
                self._update_route(event.key, value)
            elif event.key != primary_key(event.key.split("/")[-2]):
                continue
            elif value is None:
                self._job_ids_by_key.pop(event.key, None)
            else:
                self._job_ids_by_key[event.key] = value
            self.changed.set()

    def _update_route(self, key: str, service: str | None) -> None:
        port = next((port for port in INTERNAL_PORTS if internal_route_key(port) == key), None)
        if port is None:
            log.error("ignoring internal route %r: its port is not in the internal range", key)
        elif service is None:
            self._services_by_port.pop(port, None)
        else:
            self._services_by_port[port] = service

    def _update_targets(self) -> None:
        targets = {}
        for port, service in self._services_by_port.items():
            job_id, previous = self._job_ids_by_key.get(primary_key(service)), self.targets.get(port)
            target = targets[port] = select_target(service, job_id, self._instances, previous)
            if target != previous:
                log.info("internal port %d forwards to %s", port, f"job {target.job_id}" if target else "no job")
        self.targets = targets

    async def _reconcile(self) -> None:
        while True:
            self.changed.clear()
            try:
                self._update_targets()
                await self.haproxy.apply(self.targets)
                problems = [self._port_problem(*entry) for entry in sorted(self.haproxy.port_errors.items())]
            except Exception as error:  # noqa: BLE001 — the main routing must not be affected
                message = f"jobs on {self._host_ip} cannot reach databases: the router's internal proxy failed: {error}"
                problems = [
                    Condition("internal-route", message, "the router keeps retrying; see `flynn -a router log`")
                ]
            if problems != self._problems:
                for problem in problems:
                    log.error("%s", problem.message)
                self._problems = problems
                self._problems_changed.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RETRY_DELAY_S if problems else None):
                    await self.changed.wait()

    def _port_problem(self, port: int, reason: str) -> Condition:
        return Condition(
            "internal-route",
            f"jobs on {self._host_ip} cannot reach the database on port {port}: {reason}",
            f"stop the program that `ss -ltnp 'sport = :{port}'` shows on that node",
            subject=f"{self._host_ip}:{port}",
        )

    async def _publish_problems(self) -> None:
        """Publish the problems for `hostd doctor`, under a lease that expires when this router stops."""
        key = f"{PROBLEMS_PREFIX}router-{uuid4().hex}"
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PUBLISH_INTERVAL_S if self._problems else None):
                    await self._problems_changed.wait()
            self._problems_changed.clear()
            try:
                if problems := self._problems:
                    lease = await self._store.lease_grant(3 * PUBLISH_INTERVAL_S)
                    await self._store.put(key, msgspec.json.encode(problems), lease=lease)
                else:
                    await self._store.delete(key)
            except ServiceError as error:
                log.warning("failed to publish the status of internal routes: %s", error)
