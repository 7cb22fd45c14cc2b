"""Keep routing to the instances of a host whose lease has expired, if their service has no other instance.

Jobs keep running while hostd is down, but their registrations expire with the host's lease. An expired instance may
have exited. Its port is then closed, because an app's ports are reserved for it. The client gets a 503, as it would
without that instance.
"""

from __future__ import annotations

from collections.abc import Iterable

from discovery.types import Instance
from hostd.types.platform import HOST_SERVICE

RETENTION_S = 120.0
"""Longer than hostd may take to start. The limit also ends the traffic to a node that was removed."""


def has_expired(instance: Instance, host_instances: Iterable[Instance]) -> bool:
    """Return whether a removed instance expired with its host's lease, rather than being deregistered.

    `host_instances` are the hosts that were registered at some time after the removal. A host registers itself before
    its jobs, so a host registration that is newer than the instance means that the host has returned in the meantime.
    """
    host_id = instance.id if instance.service == HOST_SERVICE else instance.meta.get("host_id")
    return host_id is not None and not any(
        host.id == host_id and host.created_index < instance.created_index for host in host_instances
    )


class ExpiredInstances:
    """The instances that expired in the last `RETENTION_S`. Times are in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._by_service: dict[str, dict[str, tuple[Instance, float]]] = {}

    def all(self) -> list[Instance]:
        """Return the instances of all services, including the hosts themselves."""
        return [instance for entries in self._by_service.values() for instance, _ in entries.values()]

    def of(self, service: str) -> list[Instance]:
        """Return the instances of one service."""
        return [instance for instance, _ in self._by_service.get(service, {}).values()]

    def add(self, instance: Instance, now_s: float) -> None:
        """Record that an instance has expired."""
        self._by_service.setdefault(instance.service, {})[instance.id] = instance, now_s

    def discard_replaced_by(self, instance: Instance) -> None:
        """Discard a service's expired instances, because it has a new one. A host replaces only its own entry."""
        if instance.service == HOST_SERVICE:
            self._by_service.get(HOST_SERVICE, {}).pop(instance.id, None)
        else:
            self._by_service.pop(instance.service, None)

    def discard_old(self, now_s: float) -> bool:
        """Discard the instances that expired more than `RETENTION_S` ago. Return whether there were any."""
        old_instances = [
            instance
            for entries in self._by_service.values()
            for instance, expired_s in entries.values()
            if now_s - expired_s > RETENTION_S
        ]
        for instance in old_instances:
            del self._by_service[instance.service][instance.id]
        self._by_service = {service: entries for service, entries in self._by_service.items() if entries}
        return bool(old_instances)
