"""Decide whether this node should get visitors' traffic. HAProxy reports that at `NODE_HEALTH_PATH`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Set

from discovery.kit.informer import Informers
from discovery.types import Instance
from hostd.tables import INTERNAL_ROUTES, NODES, UPDATING_NODE
from hostd.types.platform import HOST_SERVICE
from router.instances import InstanceTracker
from router.table import RoutingTable


def is_withdrawn_for_work(host_ip: str, busy_hosts: Collection[str], reachable_hosts: Iterable[str]) -> bool:
    """Return whether a node that is draining or updating can leave its traffic to another one."""
    return host_ip in busy_hosts and any(host not in busy_hosts for host in reachable_hosts)


def is_cut_off(
    hosts: Set[str], unreachable_hosts: Set[str], members: Iterable[Instance], services: Iterable[Set[str]]
) -> bool:
    """Return whether a node has lost both the majority and something that its apps need.

    The majority replaces what it has lost. A node without it serves only as long as it needs no other one. `members`
    are those of the databases, whose primary stops without them. `services` has the hosts of each routed service.
    """
    if not unreachable_hosts or 2 * len(unreachable_hosts) < len(hosts):
        return False
    has_lost_member = any(member.host in unreachable_hosts for member in members)
    return has_lost_member or any(service and service <= unreachable_hosts for service in services)


class NodeHealth:
    """The inputs of the decision. They keep their last values while the store is unavailable."""

    def __init__(self, host_ip: str, instances: InstanceTracker) -> None:
        self._host_ip = host_ip
        self._instances = instances
        self._informers: Informers | None = None

    async def start(self, informers: Informers, on_change: Callable[[str], None]) -> None:
        """Follow the records, and return once they are known."""
        self._informers = informers
        for informer in (informers.of(NODES), informers.of(UPDATING_NODE), informers.of(INTERNAL_ROUTES)):
            informer.subscribe(on_change)
        await informers.wait_synced(NODES, UPDATING_NODE, INTERNAL_ROUTES)

    def is_withdrawn(self, table: RoutingTable) -> bool:
        """Return whether the health URL must fail."""
        if self._informers is None:
            return False
        of, registered, unreachable = self._informers.of, self._instances.registered, self._instances.unreachable_hosts
        updating_id = of(UPDATING_NODE).last_known.get("")
        busy = {node.address for node in of(NODES).last_known.values() if node.is_draining or node.id == updating_id}
        hosts = {host.host for host in registered(HOST_SERVICE)} | unreachable
        databases = (name for name in of(INTERNAL_ROUTES).last_known.values() if not name.startswith("backups-"))
        return is_withdrawn_for_work(self._host_ip, busy, hosts - unreachable) or is_cut_off(
            hosts,
            unreachable,
            (member for name in databases for member in registered(name)),
            ({instance.host for instance in registered(backend.service)} for backend in table.backends),
        )
