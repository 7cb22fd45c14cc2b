"""Apply the decisions of `controller.loops.databases.planning` to the inventory. Runs in the controller leader."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from controller import tables
from controller.loops.databases import planning
from controller.loops.databases.planning import PlanningInput, should_run
from controller.model.resources import Appliance, ApplianceStatus, Inventory
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.resources import records
from controller.state.resources.inventory import (
    INVENTORY_TABLES,
    InventoryStore,
    cached_inventory,
    changed_names,
    copy_inventory,
)
from controller.state.resources.observed import ObservedMember, observe_members
from controller.state.store import ControllerStore
from discovery import clock
from discovery.clock import AgeTracker
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.text import guide_reference
from hostd import cluster_version
from hostd.problems import publish_problems
from hostd.tables import CLUSTER_VERSION, VOLUMES
from hostd.types.conditions import Condition

REPLACE_AFTER_S = 600.0
"""How long a node may be down before its members are replaced and a store with no other copy is abandoned."""
STALLED_AFTER_S = 600.0
"""How long a member may be unhealthy beside a primary before it no longer counts as a copy that is catching up."""
UNRESPONSIVE_AFTER_S = 30.0
"""How long a primary may refuse the other members before a pending restart no longer waits for a switchover."""
EXPIRY_INTERVAL_S = 600.0
UNSETTLED_INTERVAL_S = 10.0
"""The time between passes while a grace period runs."""
LOST_RECORD_HINT = (
    "To restore the record or delete the data, "
    f"see {guide_reference('troubleshooting', 'Repair an unreadable record')}."
)
_BATCH_RECORD_COUNT = 16
"""A transaction has at most 128 writes, and the change of one record can cause a few more."""


class ResourcePlanner:
    """Plan on the watched state. Plan the records that would change again, on the stored state and in a transaction."""

    def __init__(self, store: ControllerStore, informers: Informers, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._informers = informers
        self._desired = desired
        self._hosts = hosts
        self._inventory = InventoryStore(store.raw)
        self._statuses: dict[str, ApplianceStatus] = {}
        self._down_node_ages = AgeTracker()
        self._unhealthy_ages: defaultdict[str, AgeTracker] = defaultdict(AgeTracker)
        self._failing_primary_ages: defaultdict[str, AgeTracker] = defaultdict(AgeTracker)
        self._live_app_ids: set[str] = set()
        self._attached_app_ids: set[str] = set()
        self._last_expiry_s = clock.monotonic_s()

    def start(self, supervisor: Supervisor) -> None:
        """Start the loop."""
        self._loop = supervisor.loop("resource planning", self._reconcile)
        for table in (*INVENTORY_TABLES, tables.BUCKET, tables.VOLUME_BACKUPS, VOLUMES, CLUSTER_VERSION):
            self._informers.of(table).subscribe(self._loop.wake)
        self._hosts.subscribe_hosts(supervisor, self._loop.wake)
        self._desired.subscribe(self._on_app_change)

    def _on_app_change(self, app_id: str) -> None:
        stays_live = app_id in self._live_app_ids and app_id in self._desired.apps
        if app_id in self._attached_app_ids and not stays_live:
            self._loop.wake()

    def set_status(self, name: str, status: ApplianceStatus) -> None:
        """Plan with the newest reports of an appliance."""
        self._statuses[name] = status
        self._loop.wake()

    def forget(self, name: str) -> None:
        """Drop the state of an appliance that is deleted or frozen."""
        self._statuses.pop(name, None)
        self._unhealthy_ages.pop(name, None)
        self._failing_primary_ages.pop(name, None)

    def is_frozen(self, inventory: Inventory, appliance: Appliance, status: ApplianceStatus) -> bool:
        """Return whether an appliance must be left as it runs, because its desired or observed state is unknown."""
        if not status.is_complete or self._desired.is_held(appliance.id):
            return True
        if records.may_hold_unreadable(inventory, appliance):
            return not should_run(inventory, appliance)
        return records.is_orphaned(inventory, appliance)

    def members(self, appliance: Appliance, status: ApplianceStatus) -> list[ObservedMember]:
        """Return the members of an appliance, and track how long they have been unhealthy."""
        members = observe_members(appliance, status, self._desired.volumes, self._hosts)
        has_primary = any(member.role == "primary" for member in members)
        # The key has the volume size, because a member that failed on a full volume gets a new chance with a resize.
        by_key = {f"{member.number}/{appliance.volume_bytes}": member for member in members}
        unhealthy = [key for key, member in by_key.items() if has_primary and not member.is_healthy]
        stalled = self._unhealthy_ages[appliance.name].older_than(STALLED_AFTER_S, unhealthy)
        failing = [key for key, member in by_key.items() if planning.refuses_members(appliance, member)]
        unresponsive = self._failing_primary_ages[appliance.name].older_than(UNRESPONSIVE_AFTER_S, failing)
        return [
            dataclasses.replace(member, is_stalled=key in stalled, is_unresponsive=key in unresponsive)
            for key, member in by_key.items()
        ]

    async def _reconcile(self) -> float:
        await self._hosts.wait_reported()
        await self._desired.wait_synced()
        await self._informers.wait_synced(tables.VOLUME_BACKUPS, *INVENTORY_TABLES)
        before, elapsed_s = cached_inventory(self._informers), self._take_elapsed_s()
        if before.unreadable_appliances:
            await self._inventory.load_routed_ports(before)
        after, observed = copy_inventory(before), await self._observe(before)
        planning.plan(after, dataclasses.replace(observed, elapsed_s=elapsed_s))
        names = changed_names(before.appliances, after.appliances)
        names += changed_names(before.volume_policies, after.volume_policies)
        names += changed_names(before.resources, after.resources)
        for start in range(0, len(names), _BATCH_RECORD_COUNT):
            await self._inventory.update_async(
                partial(self._plan, names[start : start + _BATCH_RECORD_COUNT], elapsed_s)
            )
        await publish_problems(self._store.raw, "resources", self._unusable_records(before) + _orphans(before))
        if names or len(observed.abandoned_hosts) < len(self._hosts.down_nodes()):
            return UNSETTLED_INTERVAL_S
        return max(1.0, self._last_expiry_s + EXPIRY_INTERVAL_S - clock.monotonic_s())

    def _take_elapsed_s(self) -> float:
        """Return the time to subtract from retention periods. A failed pass loses it, so that none counts twice."""
        elapsed_s = clock.monotonic_s() - self._last_expiry_s
        if elapsed_s < EXPIRY_INTERVAL_S:
            return 0
        self._last_expiry_s += elapsed_s
        return min(elapsed_s, 2 * EXPIRY_INTERVAL_S)  # A long outage must not expire a resource that was just removed.

    async def _plan(self, names: Collection[str], elapsed_s: float, inventory: Inventory) -> None:
        for name in names:
            if name in inventory.appliances:
                self._statuses[name] = await self._inventory.status(inventory.appliances[name].id)
        planning.plan(inventory, dataclasses.replace(await self._observe(inventory), scope=names, elapsed_s=elapsed_s))

    async def _observe(self, inventory: Inventory) -> PlanningInput:
        app_ids = {id for resource in inventory.resources.values() for id in resource.attachments}
        app_ids |= {
            item.last_app_id for item in inventory.resources.values() if records.is_left_by_fork(inventory, item)
        }
        app_ids |= {policy.app_id for policy in inventory.volume_policies.values()}
        self._attached_app_ids, self._live_app_ids = app_ids, app_ids & self._desired.apps.keys()
        # The watch may lag, so read the store to confirm that an app is deleted.
        deleted_ids = [id for id in sorted(app_ids) if not self._desired.exists(id) and await self._store.is_purged(id)]
        has_bucket = None
        with suppress(RecordUnreadable):
            bucket = await self._inventory.bucket()
            has_bucket = bucket is not None and not bucket.is_draining
        members = {
            name: self.members(item, self._statuses[name])
            for name, item in inventory.appliances.items()
            if name in self._statuses and not self.is_frozen(inventory, item, self._statuses[name])
        }
        reachable_hosts = [host for host in self._hosts.fleet.hosts_by_load() if host.info.is_reachable]
        version = cluster_version.number_of(self._informers.of(CLUSTER_VERSION).last_known.get(""))
        return PlanningInput(
            members=members,
            frozen_appliances=inventory.appliances.keys() - members.keys(),
            statuses=self._statuses,
            usable_hosts=[host.id for host in reachable_hosts if not (host.info.is_draining or host.info.is_unhealthy)],
            abandoned_hosts=self._down_node_ages.older_than(REPLACE_AFTER_S, self._hosts.down_nodes()),
            volume_hosts={
                key: volume.host_id
                for key, volume in self._desired.volumes.items()
                if volume.state == "ready" and self._hosts.node_state(volume.host_id) == "up"
            },
            deleted_app_ids=deleted_ids,
            trashed_app_ids=self._informers.of(tables.TRASH).revisions.keys(),
            retained_repositories=self._retained_repositories(inventory),
            has_bucket=has_bucket,
            node_count=len(self._hosts.by_id) + len(self._hosts.down_nodes()),
            can_replicate_valkey=version >= cluster_version.RELEASE_1_1,
            now_s=clock.now_s(),
        )

    def _retained_repositories(self, inventory: Inventory) -> set[str] | None:
        states = self._informers.of(tables.VOLUME_BACKUPS)
        if states.unreadable:
            return None
        policies = [policy for policy in inventory.volume_policies.values() if policy.app_id in states.readable]
        return {name for policy in policies for name in states.readable[policy.app_id].status(policy.name).repositories}

    def _unusable_records(self, inventory: Inventory) -> list[Condition]:
        """Return a problem for each record that is frozen although it decodes, which the record check cannot see."""
        undecodable = [error for table in INVENTORY_TABLES for error in self._informers.of(table).unreadable.values()]
        errors = {*inventory.unreadable_appliances.values(), *inventory.unreadable_resources.values()}
        return [
            Condition(
                "record", f"A database is frozen, because {error.message}.", error.hint, subject=error.detail["key"]
            )
            for error in sorted(errors.difference(undecodable), key=str)[:_BATCH_RECORD_COUNT]
        ]


def _orphans(inventory: Inventory) -> list[Condition]:
    """Return a problem for each appliance whose last resource record is missing."""
    return [
        Condition(
            "record",
            f"The server {name} is frozen and keeps its data, because no resource record refers to it.",
            LOST_RECORD_HINT,
            subject=tables.APPLIANCES.key(name),
        )
        for name, appliance in inventory.appliances.items()
        if records.is_orphaned(inventory, appliance) and not records.may_hold_unreadable(inventory, appliance)
    ]
