"""Derive the `NetworkPolicy` that isolates teams, and publish it for the nodes to enforce.

A port belongs to the same app on every node (`controller.scheduler.ports`), so the policy lists only port numbers. It
does not change when jobs start, stop or move.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress

import msgspec

from controller.errors import ReleaseNotFound
from controller.model.apps import PortReservation
from controller.model.resources import BACKUP_PROVIDER, Inventory
from controller.resources.inventory import decode_inventory
from controller.resources.store_keys import INVENTORY_PREFIX
from controller.scheduler.desired import DesiredState
from controller.scheduler.hosts import HostTracker
from controller.scheduler.ports import RESERVATIONS_PREFIX
from controller.state.keyspace import TEAMS_PREFIX
from controller.state.network_access import admitted_clients, clients_of, team_client
from controller.state.store import ControllerStore, encode
from controller.state.validation import is_system
from controller.types import App
from discovery.wire.errors import ServiceError
from hostd.types import NETWORK_POLICY_KEY, PLATFORM_CLIENT, NetworkPolicy

log = logging.getLogger(__name__)

_REFRESH_INTERVAL_S = 60.0
_RETRY_DELAY_S = 0.5
_COALESCE_DELAY_S = 0.02


def build_policy(
    apps: Mapping[str, App], reservations: Iterable[PortReservation], inventory: Inventory, open_fixed: Container[int]
) -> NetworkPolicy:
    """Return the policy for a cluster with teams. `open_fixed` are the reserved fixed ports that need no protection.

    A database server is open to the teams that use it, at its internal route only. Backup stores are open to all teams,
    because a volume's backup runs as a job of its app.
    """
    ports: defaultdict[str, set[tuple[int, int]]] = defaultdict(set)
    fixed_ports = []
    for item in reservations:
        if item.first in open_fixed:
            continue
        if not item.type:
            fixed_ports.append((item.first, item.last))
        if (owner := apps.get(item.app_id)) and not is_system(owner):
            for client in admitted_clients(owner):
                ports[client].add((item.first, item.last))
    for appliance in inventory.appliances.values():
        attached_ids = {id for resource in inventory.resources_in(appliance) for id in resource.attachments}
        for id in apps.keys() if appliance.provider == BACKUP_PROVIDER else attached_ids & apps.keys():
            ports[team_client(apps[id].team_id or "")].add((appliance.port, appliance.port))
    return NetworkPolicy(
        is_enabled=True,
        fixed_ports=_merged(fixed_ports),
        clients={
            id: (PLATFORM_CLIENT,) if is_system(app) else tuple(name for name in clients_of(app) if name in ports)
            for id, app in apps.items()
        },
        open_ports={client: _merged(ranges) for client, ranges in ports.items()},
    )


def _merged(ranges: Iterable[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return tuple(merged)


class NetworkPolicyPublisher:
    """Keeps the stored policy current. It runs in the leader.

    The policy is enabled as soon as a team exists, so the nodes already enforce it when the team's first job starts.
    """

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._mirrors: dict[str, dict[str, bytes]] = {}
        self._changed = asyncio.Event()
        self._published: NetworkPolicy | None = None

    async def run(self) -> None:
        """Publish every change until cancelled."""
        prefixes = (TEAMS_PREFIX, RESERVATIONS_PREFIX, INVENTORY_PREFIX)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_desired_state())
            for prefix in prefixes:
                group.create_task(self._mirror(prefix))
            while True:
                await self._changed.wait()
                await asyncio.sleep(_COALESCE_DELAY_S)
                self._changed.clear()
                try:
                    if self._desired.is_current and len(self._mirrors) == len(prefixes):
                        await self._publish()
                except (ServiceError, msgspec.MsgspecError) as error:
                    log.warning("failed to publish the network policy: %s", error)
                    await asyncio.sleep(_RETRY_DELAY_S)
                    self._changed.set()

    async def _follow_desired_state(self) -> None:
        while True:
            self._changed.set()
            await self._desired.notifier.wait(self._desired.notifier.version, _REFRESH_INTERVAL_S)

    async def _mirror(self, prefix: str) -> None:
        values: dict[str, bytes] = {}
        async for event in self._store.raw.watch(prefix):
            if event.is_current:
                self._mirrors[prefix] = values
            elif event.value is None:
                values.pop(event.key, None)
            else:
                values[event.key] = event.value
            self._changed.set()

    async def _publish(self) -> None:
        policy, apps = NetworkPolicy(), dict(self._desired.apps)
        if self._mirrors[TEAMS_PREFIX] or any(app.team_id for app in apps.values()):
            values = self._mirrors[RESERVATIONS_PREFIX].values()
            reservations = [msgspec.json.decode(value, type=PortReservation) for value in values]
            fixed = [item for item in reservations if not item.type and item.app_id in apps]
            open_fixed = {item.first for item in fixed if not await self._is_private(apps[item.app_id], item.first)}
            inventory = decode_inventory(self._mirrors[INVENTORY_PREFIX].items())
            policy = build_policy(apps, reservations, inventory, open_fixed)
        if policy != self._published:
            self._published = None  # unknown if the write fails
            if policy.is_enabled:
                await self._store.raw.put(NETWORK_POLICY_KEY, encode(policy))
            else:
                await self._store.raw.delete(NETWORK_POLICY_KEY)
            self._published = policy

    async def _is_private(self, app: App, number: int) -> bool:
        """Return whether an app still has a fixed port that is not public. A route can use one that it has given up."""
        release_ids = {formation.release_id for formation in self._desired.formations_of(app.id) if formation.processes}
        release_ids |= {job.group.release_id for job in self._hosts.fleet.jobs_of(app.id)}
        for release_id in filter(None, release_ids | {app.release_id}):
            with suppress(ReleaseNotFound):
                processes = (await self._store.release(app.id, release_id)).processes.values()
                if any(port.number == number and not port.is_public for item in processes for port in item.ports):
                    return True
        return False
