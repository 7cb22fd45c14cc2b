"""Track the service instances, and the hosts that this router can reach."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection

from discovery import clock
from discovery.client import Services
from discovery.kit.informer import InstanceInformer
from discovery.kit.reachability import is_host_reachable
from discovery.kit.supervisor import Supervisor
from discovery.types import Instance, InstanceEvent
from hostd.types.conditions import serious_conditions
from hostd.types.platform import HOST_SERVICE
from router.expired import ExpiredInstances, has_expired

log = logging.getLogger(__name__)

CONTROL_SERVICES = frozenset({"controller", "gitreceive"})
"""These services depend on their node's disk and clock, so their requests avoid nodes with a serious condition."""
PROBE_INTERVAL_S = 1.0


class InstanceTracker:
    """The instances by service. `on_change` is called with each service whose usable instances may have changed."""

    def __init__(self, services: Services, on_change: Callable[[str], None]) -> None:
        self._services = services
        self._on_change = on_change
        self._informer = InstanceInformer(services, "", self._apply)
        self._by_service: dict[str, dict[str, Instance]] = {}
        self._removed: dict[tuple[str, str], Instance] = {}
        """The removed instances that stay in `_by_service` until it is known whether they have expired."""
        self._expired = ExpiredInstances()
        self.synced = self._informer.synced
        self.unreachable_hosts: frozenset[str] = frozenset()

    def start(self, supervisor: Supervisor) -> None:
        """Follow the instances and probe the hosts."""
        self._removals = supervisor.loop("removed instances", self._classify_removals)
        self._probes = supervisor.loop("host probes", self._probe_hosts)
        supervisor.start("instances", self._informer.run)

    def registered(self, service: str) -> list[Instance]:
        """Return a service's instances, without the expired ones."""
        return list(self._by_service.get(service, {}).values())

    def known(self) -> list[Instance]:
        """Return the instances of all services, including the expired ones."""
        return [*self._expired.all(), *self._removed.values(), *self._informer.instances.values()]

    def is_removed(self, instance: Instance) -> bool:
        """Return whether a known instance has left discovery, and has not been found to have only expired."""
        return (instance.service, instance.id) in self._removed

    def routable(self, service: str, owners: Collection[str]) -> list[Instance]:
        """Return the instances for the routes to a service. `owners` are the apps that these routes belong to."""
        instances = self.registered(service)
        if service in CONTROL_SERVICES:  # System apps have no reserved ports, so expired instances are never used.
            unhealthy_hosts = {host.host for host in self.registered(HOST_SERVICE) if serious_conditions(host.meta)}
            return [i for i in instances if i.host not in unhealthy_hosts | self.unreachable_hosts] or instances
        # Compare the owner, because a new app can take a deleted app's name.
        return instances or [
            instance
            for instance in self._expired.of(service)
            if set(owners) == {instance.meta.get("app", "")} and instance.host not in self.unreachable_hosts
        ]

    def _apply(self, event: InstanceEvent) -> None:
        instance = event.instance
        if instance is None:
            return
        if event.kind == "down":
            self._removed[instance.service, instance.id] = instance
            self._removals.wake()
            return
        if event.kind == "up":
            self._expired.discard_replaced_by(instance)
            for service, id in list(self._removed):
                if service == instance.service and (service != HOST_SERVICE or id == instance.id):
                    self._drop(service, id)
        self._by_service.setdefault(instance.service, {})[instance.id] = instance
        self._notify(instance.service)

    def _drop(self, service: str, id: str) -> None:
        del self._removed[service, id], self._by_service[service][id]
        if not self._by_service[service]:
            del self._by_service[service]

    def _notify(self, service: str) -> None:
        self._on_change(service)
        if service == HOST_SERVICE:
            self._probes.wake()
            for control_service in CONTROL_SERVICES:
                self._on_change(control_service)

    async def _classify_removals(self) -> None:
        removed, hosts = dict(self._removed), None
        try:
            # Query the hosts, because the event for an instance's host may follow. Discovery answers from memory.
            hosts = await self._services.instances(HOST_SERVICE)
        finally:  # Without an answer, the instances count as deregistered.
            for key, instance in removed.items():
                if self._removed.get(key) is instance:
                    self._drop(*key)
                    if hosts is not None and has_expired(instance, hosts):
                        self._expired.add(instance, clock.monotonic_s())
                        self._probes.wake()
                    self._notify(instance.service)

    async def _probe_hosts(self) -> float | None:
        """Exclude hosts that this router cannot reach. Lease expiry is slower, and does not happen without a quorum."""
        expired_services = {instance.service for instance in self._expired.all()}
        if self._expired.discard_old(clock.monotonic_s()):
            for service in expired_services:
                self._on_change(service)
        hosts = {host.host: host.port for host in (*self._expired.of(HOST_SERVICE), *self.registered(HOST_SERVICE))}
        async with asyncio.TaskGroup() as group:
            probes = {h: group.create_task(is_host_reachable(h, port)) for h, port in hosts.items() if len(hosts) > 1}
        unreachable_hosts = frozenset(host for host, probe in probes.items() if not probe.result())
        if changed_hosts := unreachable_hosts ^ self.unreachable_hosts:
            log.info("unreachable hosts: %s", ", ".join(sorted(unreachable_hosts)) or "none")
            self.unreachable_hosts = unreachable_hosts
            for service in {instance.service for instance in self.known() if instance.host in changed_hosts}:
                self._on_change(service)
        return clock.until_tick_s(PROBE_INTERVAL_S) if probes or expired_services else None
