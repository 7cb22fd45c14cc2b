"""Derive the `NetworkPolicy` that isolates teams, networks and forks, and publish it for the nodes to enforce.

A port belongs to the same app on every node (`controller.state.fleet.ports`), so the policy lists only port numbers. It
does not change when jobs start, stop or move. Each app has its own record. The part of a record that derives from an
unreadable one stays as it was published, so nothing is opened and no running app is cut off.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import APPLIANCE_META_KEY, App, ProcessNetworks, is_allowed_to, is_confined, is_system
from controller.model.errors import ReleaseNotFound
from controller.model.forks import ForkAllowance
from controller.model.resources import BACKUP_PROVIDER, Appliance, CopySource, Inventory
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.network_access import (
    admitted_clients,
    app_client,
    clients_of,
    network_clients,
    networks_by_type,
    process_client,
)
from controller.state.resources.inventory import INVENTORY_TABLES, cached_inventory
from controller.state.store import ControllerStore
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table
from hostd.tables import APP_NETWORKS, EXTRA_APP_PORTS, NETWORK_POLICY
from hostd.types.network import (
    BACKUP_CLIENT,
    OTHER_TYPES,
    PLATFORM_CLIENT,
    PROXY_PORTS,
    AppNetwork,
    ExtraPorts,
    NetworkPolicy,
    NetworkRights,
)

_UNREADABLE_RETRY_DELAY_S = 60.0
_SWITCH_TABLES: tuple[Table[Any], ...] = (tables.TEAMS, NETWORK_POLICY, APP_NETWORKS, EXTRA_APP_PORTS)


def _is_appliance(app: App) -> bool:
    return is_system(app) and APPLIANCE_META_KEY in app.meta


def _needs_policy(app: App) -> bool:
    return bool(app.team_id or app.networks) or is_confined(app)


def _confined(app: App, record: AppNetwork) -> AppNetwork:
    """Close the Internet and the rest of the cluster to a fork or its server. Its internal networks stay internal."""
    if not is_confined(app):
        return record
    is_outbound = bool(app.fork) and is_allowed_to(app, ForkAllowance.OUTBOUND)
    processes = {
        type: replace(item, is_outbound_only=True)
        if is_outbound and not item.is_internal
        else replace(item, is_internal=True)
        for type, item in record.processes.items()
    }
    return replace(
        record,
        is_internal=not is_outbound,
        is_outbound_only=is_outbound,
        processes=processes,
        skips_drains=not (app.fork and is_allowed_to(app, ForkAllowance.DRAINS)),
    )


def _identity(app: App) -> AppNetwork:
    """Return whom an app acts as and admits. An appliance runs its tenants' commands, so it is not the platform."""
    if _is_appliance(app):
        return AppNetwork(clients=(app_client(app),), admitted_clients=(app_client(app),))
    if is_system(app):
        return AppNetwork(clients=(PLATFORM_CLIENT,))
    return AppNetwork(clients=clients_of(app), admitted_clients=tuple(sorted(admitted_clients(app))))


def _running_copies(inventory: Inventory, appliance: Appliance) -> list[CopySource]:
    """Return what is being copied into an appliance. A live copy reads the backups after its dump has failed."""
    return [
        replace(item.source, is_from_backup=True) if item.load_error else item.source
        for item in inventory.resources_in(appliance)
        if item.source and not item.copy_error
    ]


def _routes_used_by(inventory: Inventory, appliance: Appliance) -> set[int]:
    """Return the ports of an appliance, of the sources of its running copies, and of the backup stores in use."""

    def servers_of(resource_names: Sequence[str]) -> list[Appliance]:
        resources = filter(None, map(inventory.resource, resource_names))
        return [inventory.appliances[resource.appliance] for resource in resources if resource.appliance]

    sources = _running_copies(inventory, appliance)
    servers = [appliance, *servers_of([source.resource for source in sources])]
    restored = servers_of([source.resource for source in sources if source.is_from_backup])
    stores = servers_of([name for server in (appliance, *restored) for name in server.repositories])
    return {server.port for server in (*servers, *stores)}


def _restores_from_bucket(inventory: Inventory, appliance: Appliance) -> bool:
    """Return whether a server is being filled from backups that may be outside the cluster."""
    copies = _running_copies(inventory, appliance)
    originals = filter(None, (inventory.resource(source.resource) for source in copies if source.is_from_backup))
    names = [name for item in originals for name in inventory.appliances[item.appliance].repositories]
    return any(not repository.appliance for repository in filter(None, map(inventory.resource, names)))


class NetworkPolicyPublisher:
    """Keeps the stored policy current. It runs in the leader.

    The policy is enabled once a team, a network or a fork exists, and every app has had its pass.
    """

    def __init__(self, store: ControllerStore, informers: Informers, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._informers = informers
        self._desired = desired
        self._hosts = hosts
        self._apps = informers.of(tables.APPS)
        self._reservations = informers.of(tables.PORT_RESERVATIONS)
        self._stored = informers.of(APP_NETWORKS)
        self._owners_by_port: dict[str, str] = {}
        self._ports_by_owner: defaultdict[str, set[str]] = defaultdict(set)
        self._inventory: Inventory | None = None
        self._is_enabled: bool | None = None
        self._unvisited_ids: set[str] = set()

    def start(self, supervisor: Supervisor) -> None:
        """Start a queue of app IDs, and the loop that writes `NETWORK_POLICY`."""
        self._queue = supervisor.queue("network rules", self._reconcile_app)
        self._switch = supervisor.loop("network policy", self._reconcile_policy)
        self._desired.subscribe(self._add)
        self._stored.subscribe(self._queue.add)
        self._reservations.subscribe(self._on_reservation_change)
        self._hosts.subscribe_apps(supervisor, self._add)
        self._apps.subscribe(self._on_app_change)
        for table in INVENTORY_TABLES:
            self._informers.of(table).subscribe(self._on_inventory_change)
        for table in _SWITCH_TABLES:
            self._informers.of(table).subscribe(self._switch.wake)

    def _add(self, app_id: str) -> None:
        if self._is_enabled:
            self._queue.add(app_id)

    def _on_app_change(self, app_id: str) -> None:
        app = self._apps.readable.get(app_id)
        if self._is_enabled or (app is not None and _needs_policy(app)):
            self._switch.wake()

    def _on_inventory_change(self, _: str) -> None:
        self._inventory = None
        for appliance in self._informers.of(tables.APPLIANCES).readable.values():
            self._add(appliance.id)

    def _on_reservation_change(self, name: str) -> None:
        if (owner_id := self._owners_by_port.pop(name, None)) is not None:
            self._ports_by_owner[owner_id].discard(name)
            self._add(owner_id)
        if (reservation := self._reservations.last_known.get(name)) is not None:
            self._owners_by_port[name] = reservation.app_id
            self._ports_by_owner[reservation.app_id].add(name)
            self._add(reservation.app_id)

    async def _reconcile_policy(self) -> None:
        await self._desired.wait_synced()
        await self._informers.wait_synced(tables.PORT_RESERVATIONS, *_SWITCH_TABLES, *INVENTORY_TABLES)
        is_stored = bool(self._informers.of(NETWORK_POLICY).revisions)
        is_enabled = bool(
            self._informers.of(tables.TEAMS).revisions
            or any(map(_needs_policy, self._apps.readable.values()))
            or (is_stored and self._apps.unreadable)
        )
        if not is_enabled and (is_stored or self._is_enabled):
            await NETWORK_POLICY.delete(self._store.raw)  # before the records that it refers to
        if is_enabled != self._is_enabled:
            self._is_enabled, self._unvisited_ids = is_enabled, set(self._stored.revisions)
            if is_enabled:
                self._unvisited_ids |= self._apps.revisions.keys() | self._owners_by_port.values()
            for app_id in sorted(self._unvisited_ids):
                self._queue.add(app_id)
        if is_enabled and not self._unvisited_ids:
            await NETWORK_POLICY.put(self._store.raw, "", self._enabled_policy())

    def _enabled_policy(self) -> NetworkPolicy:
        extension = self._informers.of(EXTRA_APP_PORTS)
        extra_ports = extension.last_known.get("", ExtraPorts()) if extension.revisions else UNSET
        return NetworkPolicy(is_enabled=True, has_app_records=True, extra_ports=extra_ports)

    async def _reconcile_app(self, app_id: str) -> None:
        if self._is_enabled is None:
            return
        was_unvisited, record = app_id in self._unvisited_ids, AppNetwork()
        if was_enabled := self._is_enabled:
            await self._hosts.wait_reported()
            record = await self._derive(app_id)
        if record == AppNetwork():
            if app_id in self._stored.revisions:
                await APP_NETWORKS.delete(self._store.raw, app_id)
        elif record != self._stored.readable.get(app_id):
            await APP_NETWORKS.put(self._store.raw, app_id, record)
        if was_unvisited and was_enabled == self._is_enabled:
            self._unvisited_ids.discard(app_id)
            self._switch.wake()

    async def _derive(self, app_id: str) -> AppNetwork:
        app, previous = self._apps.readable.get(app_id), self._stored.last_known.get(app_id, AppNetwork())
        if app_id in self._apps.unreadable and BACKUP_CLIENT in previous.admitted_clients:
            return previous
        if app is not None:
            record = _identity(app)
        else:
            record = previous if app_id in self._apps.unreadable else AppNetwork()
        record = await self._with_ports(app_id, record, previous)
        if app is None:  # A port that it has released may go to another app.
            kept = {
                type: replace(item, ports=tuple(block for block in item.ports if block in record.ports))
                for type, item in record.processes.items()
            }
            return replace(record, processes=kept)
        processes = {
            type: self._process_rights(app, type, networks, previous.processes.get(type, NetworkRights()))
            for type, networks in networks_by_type(app).items()
        }
        record = _confined(app, replace(record, processes=processes))
        try:
            return self._with_servers(app, record)
        except (RecordUnreadable, ValueError):  # The latter is a malformed URL.
            if BACKUP_CLIENT in previous.admitted_clients:
                return previous
            return replace(record, server_ports=previous.server_ports)

    def _process_rights(self, app: App, type: str, networks: ProcessNetworks, previous: NetworkRights) -> NetworkRights:
        reservations = [self._reservations.last_known[name] for name in self._ports_by_owner.get(app.id, ())]
        unlisted_types = {item.type for item in reservations if item.type}.difference(app.networks or ())
        types = unlisted_types if type == OTHER_TYPES else {type}
        ports = {(item.first, item.last) for item in reservations if item.type in types}
        ports |= {(first, last) for first, last in previous.ports if str(first) in self._reservations.unreadable}
        server_ports = previous.server_ports
        with suppress(RecordUnreadable, ValueError):
            server_ports = self._resource_ports(app, networks.closed_resources)
        return NetworkRights(
            clients=(process_client(app, type), app_client(app), *network_clients(app, networks)),
            admitted_clients=network_clients(app, networks),
            ports=tuple(sorted(ports)),
            server_ports=server_ports,
            is_internal=networks.is_internal,
        )

    def _resource_ports(self, app: App, closed_variables: Sequence[str] = ()) -> tuple[int, ...]:
        variables = self._informers.of(tables.RESOURCE_ENV).get(app.id) or {}
        urls = (value for name, value in variables.items() if name.endswith("_URL") and name not in closed_variables)
        return tuple(sorted(filter(None, {urlsplit(url).port for url in urls})))

    async def _with_ports(self, app_id: str, record: AppNetwork, previous: AppNetwork) -> AppNetwork:
        ports = {(first, last) for first, last in previous.ports if str(first) in self._reservations.unreadable}
        fixed_ports = {port for port in previous.fixed_ports if str(port) in self._reservations.unreadable}
        for first, _ in ports:
            self._owners_by_port.setdefault(str(first), app_id)  # so that its repair or deletion queues this app
        for item in [self._reservations.last_known[name] for name in sorted(self._ports_by_owner.get(app_id, ()))]:
            if not item.type:
                try:
                    is_private = await self._is_private(app_id, item.first)
                except RecordUnreadable:
                    is_private = item.first in previous.fixed_ports or not previous.clients
                    self._queue.add_after(app_id, _UNREADABLE_RETRY_DELAY_S)
                if not is_private:
                    continue
                fixed_ports.add(item.first)
            ports.add((item.first, item.last))
        return replace(record, ports=tuple(sorted(ports)), fixed_ports=tuple(sorted(fixed_ports)))

    def _with_servers(self, app: App, record: AppNetwork) -> AppNetwork:
        """Add the internal routes. A database server is open to the teams whose apps were given its URL."""
        if not _is_appliance(app):
            return replace(record, server_ports=self._resource_ports(app))
        self._inventory = inventory = self._inventory or cached_inventory(self._informers)
        if (appliance := self._informers.of(tables.APPLIANCES).get(app.name)) is None:
            return record
        if appliance.provider == BACKUP_PROVIDER:
            port = appliance.port  # Its standby reaches the primary through this route, as clients do.
            own_ports = ((port, port),) if port in PROXY_PORTS else ()
            return replace(record, admitted_clients=(BACKUP_CLIENT,), ports=own_ports, server_ports=(port,))
        if record.is_internal and _restores_from_bucket(inventory, appliance):
            record = replace(record, is_internal=False, is_outbound_only=True)
        return replace(record, server_ports=tuple(sorted(_routes_used_by(inventory, appliance))))

    async def _is_private(self, app_id: str, number: int) -> bool:
        """Return whether an app still has a fixed port that is not public. A route can use one that it has given up."""
        if (app := self._apps.get(app_id)) is None:
            return True
        formations = self._informers.of(tables.FORMATIONS).owned_by(app_id).values()
        release_ids = {formation.release_id for formation in formations if formation.processes}
        release_ids |= {job.group.release_id for job in self._hosts.fleet.jobs_of(app_id)}
        for release_id in sorted(filter(None, release_ids | {app.release_id})):
            with suppress(ReleaseNotFound):
                processes = (await self._store.release(app_id, release_id)).processes.values()
                if any(port.number == number and not port.is_public for item in processes for port in item.ports):
                    return True
        return False
