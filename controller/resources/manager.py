"""Reconcile appliances with the inventory. Runs in the controller leader, and is idle until a resource is added.

Failover does not depend on this loop. The members elect a primary and announce it to the routers by themselves.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from controller.apps.jobs import AppJobs
from controller.model.resources import Appliance, ApplianceStatus, Inventory
from controller.model.volume_backups import VOLUME_BACKUPS_PREFIX, VolumeBackupState
from controller.resources import planning, records, store_keys
from controller.resources.background import BackgroundWork
from controller.resources.configs import appliance_config
from controller.resources.images import ApplianceImages
from controller.resources.inventory import InventoryStore
from controller.resources.members import MemberDeployer
from controller.resources.observed import ObservedMember, member_name, observe_members
from controller.resources.planning import PlanningInput
from controller.resources.providers.registry import server_provider
from controller.resources.reports import appliance_problems
from controller.scheduler.desired import DesiredState
from controller.scheduler.gc import AgeTracker
from controller.scheduler.hosts import HostTracker
from controller.scheduler.loop import UNKNOWN_HOST_TIMEOUT_S
from controller.state.store import ControllerStore
from controller.types import BucketAccess
from discovery.client import compare_value
from discovery.kit.notifier import ChangeNotifier
from discovery.types import Delete
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.types import PROBLEMS_PREFIX, REDUNDANT_VOLUMES_KEY, TERMINAL_JOB_STATUSES, UPDATE_LOCK_KEY, Condition
from router.client import internal_route_key

log = logging.getLogger(__name__)
RESYNC_INTERVAL_S = 10.0
REPLACE_AFTER_S = 600.0
"""How long a node may be down before its members are replaced and its backup store is abandoned."""
STALLED_AFTER_S = 600.0
"""How long a member may be unhealthy beside a primary before it no longer counts as a copy that is catching up."""
FAILOVER_GRACE_S = 30.0
"""How long a replicated server may have no primary before its members are restarted with new settings."""
EXPIRY_INTERVAL_S = 600.0
PROBLEM_GRACE_S = 30.0
"""How long a problem that a failover or a restart can cause must last before it is reported."""
_TRANSIENT_KINDS = (
    "database-down",
    "database-degraded",
    "database-change-failed",
    "backup-failed",
    "backup-test-blocked",
)
_PROBLEMS_KEY = PROBLEMS_PREFIX + "resources"
_BURST_DELAY_S = 0.1
_RETRY_DELAY_S = 1.0


class ResourceManager:
    """The reconciliation loop for resources."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._inventory = InventoryStore(store.raw)
        self._images = ApplianceImages(store)
        self._deployer = MemberDeployer(store, desired, hosts)
        self._background = BackgroundWork(store, hosts, jobs)
        self._notifier = ChangeNotifier()
        self._published: dict[str, bytes] = {}
        self._down_node_ages, self._problem_ages = AgeTracker(), AgeTracker()
        self._unhealthy_ages, self._no_primary_ages = AgeTracker(), AgeTracker()
        self._updating_host_id = ""
        self._appliance_ids: list[str] = []
        self._last_expiry_s = clock.monotonic_s()

    async def run(self) -> None:
        """Reconcile until cancelled."""
        async for event in self._store.raw.watch(store_keys.INVENTORY_VERSION_KEY):
            if event.value is not None:
                break
        relays: list[Callable[[], Coroutine[Any, Any, None]]] = [
            partial(self._relay_store_changes, store_keys.INVENTORY_VERSION_KEY),
            partial(self._relay_store_changes, store_keys.APPLIANCE_DATA_PREFIX),
            partial(self._relay_store_changes, store_keys.IMAGES_PREFIX),
            self._watch_update_lock,
            partial(self._relay_changes, self._hosts.notifier),
            partial(self._relay_changes, self._desired.notifier),
        ]
        async with asyncio.TaskGroup() as group:
            for relay in relays:
                group.create_task(relay())
            while True:
                version, delay_s = self._notifier.version, _RETRY_DELAY_S
                try:
                    if self._desired.is_current and self._hosts.have_all_hosts_reported(UNKNOWN_HOST_TIMEOUT_S):
                        await self._reconcile(group)
                        delay_s = RESYNC_INTERVAL_S
                except ServiceError as error:
                    log.warning("failed to reconcile resources: %s", error.message)
                except Exception:
                    log.exception("failed to reconcile resources")
                await asyncio.sleep(_BURST_DELAY_S)
                await self._notifier.wait(version, delay_s)

    async def _relay_store_changes(self, prefix: str) -> None:
        async for event in self._store.raw.watch(prefix):
            # A configuration is the output of a pass, so its change needs no further pass.
            if event.key not in map(store_keys.config_key, self._appliance_ids):
                self._notifier.notify()

    async def _watch_update_lock(self) -> None:
        async for event in self._store.raw.watch(UPDATE_LOCK_KEY):
            if not event.is_current:
                self._updating_host_id = (event.value or b"").decode()
                self._notifier.notify()

    async def _relay_changes(self, source: ChangeNotifier) -> None:
        last_state = None
        while True:
            if (state := self._relevant_state()) != last_state:
                last_state = state
                self._notifier.notify()
            await source.wait(source.version, RESYNC_INTERVAL_S)

    def _relevant_state(self) -> object:
        """Return the tracked state whose changes start a pass. It omits the jobs and formations of other apps."""
        hosts, desired = self._hosts, self._desired
        return (
            {id: (host.info, hosts.node_address(id)) for id, host in hosts.fleet.hosts.items()},
            {id: hosts.node_state(id) for id in hosts.down_nodes()},
            {job.id: job.state for id in self._appliance_ids for job in hosts.fleet.jobs_of(id)},
            {id: desired.counts(id) for id in self._appliance_ids},
            dict(desired.volumes),
            set(desired.deleted_apps),
            set(desired.trashed_apps),
        )

    async def _plan(
        self, bucket: BucketAccess | None, inventory: Inventory
    ) -> tuple[Inventory, dict[str, ApplianceStatus], PlanningInput]:
        statuses = await self._inventory.statuses()
        observed = await self._observe(inventory, statuses, bucket)
        planning.plan(inventory, observed)
        return inventory, statuses, observed

    async def _reconcile(self, group: asyncio.TaskGroup) -> None:
        bucket = await self._inventory.bucket()
        inventory, statuses, observed = await self._inventory.update_async(partial(self._plan, bucket))
        if observed.elapsed_s:
            self._last_expiry_s = clock.monotonic_s()
        self._appliance_ids = [appliance.id for appliance in inventory.appliances.values()]
        members = self._members(inventory, statuses)
        without_primary = {
            name for name, items in members.items() if len(items) > 1 and all(m.role != "primary" for m in items)
        }
        failing_over = without_primary - self._no_primary_ages.older_than(FAILOVER_GRACE_S, without_primary)
        failures = []
        for name, appliance in inventory.appliances.items():
            try:
                await self._delete_stale_heartbeats(appliance, statuses.get(appliance.id, ApplianceStatus()))
                await self._reconcile_appliance(
                    inventory, appliance, members[name], bucket, is_failing_over=name in failing_over
                )
            except ServiceError as error:  # One appliance must not block the others.
                failures.append(error)
        await self._background.start_due_work(group, inventory, statuses, bucket)
        await self._publish(REDUNDANT_VOLUMES_KEY, self._redundant_volumes(inventory, members))
        await self._publish(_PROBLEMS_KEY, self._problems(inventory, members, statuses))
        if failures:
            raise failures[0]

    def _members(self, inventory: Inventory, statuses: dict[str, ApplianceStatus]) -> dict[str, list[ObservedMember]]:
        """Return the members of all appliances, by name."""
        members = {
            name: observe_members(item, statuses.get(item.id, ApplianceStatus()), self._desired.volumes, self._hosts)
            for name, item in inventory.appliances.items()
        }
        # The key has the volume size, because a member that failed on a full volume gets a new chance with a resize.
        unhealthy = {
            f"{name}/{member.number}/{inventory.appliances[name].volume_bytes}": (name, index)
            for name, items in members.items()
            for index, member in enumerate(items)
            if not member.is_healthy and any(item.role == "primary" for item in items)
        }
        for key in self._unhealthy_ages.older_than(STALLED_AFTER_S, unhealthy):
            name, index = unhealthy[key]
            members[name][index] = dataclasses.replace(members[name][index], is_stalled=True)
        return members

    async def _observe(
        self, inventory: Inventory, statuses: dict[str, ApplianceStatus], bucket: BucketAccess | None
    ) -> PlanningInput:
        app_ids = {id for resource in inventory.resources.values() for id in resource.attachments}
        app_ids |= {policy.app_id for policy in inventory.volume_policies.values()}
        # The watch may lag, so read the store to confirm that an app is deleted.
        deleted_app_ids = [id for id in app_ids - self._desired.apps.keys() if await self._store.is_purged(id)]
        reachable_hosts = [host for host in self._hosts.fleet.hosts_by_load() if host.info.is_reachable]
        usable_hosts = [host for host in reachable_hosts if not host.info.is_draining and not host.info.is_unhealthy]
        # Cap the elapsed time, so that a long outage does not expire a resource that was just removed.
        elapsed_s = min(clock.monotonic_s() - self._last_expiry_s, 2 * EXPIRY_INTERVAL_S)
        return PlanningInput(
            members=self._members(inventory, statuses),
            statuses={name: statuses.get(item.id, ApplianceStatus()) for name, item in inventory.appliances.items()},
            usable_hosts=[host.id for host in usable_hosts],
            abandoned_hosts=self._down_node_ages.older_than(REPLACE_AFTER_S, self._hosts.down_nodes()),
            volume_hosts={
                key: volume.host_id
                for key, volume in self._desired.volumes.items()
                if volume.state == "ready" and self._hosts.node_state(volume.host_id) == "up"
            },
            deleted_app_ids=deleted_app_ids,
            trashed_app_ids=set(self._desired.trashed_apps),
            retained_repositories=await self._retained_repositories(inventory),
            has_bucket=bucket is not None and not bucket.is_draining,
            elapsed_s=elapsed_s if elapsed_s >= EXPIRY_INTERVAL_S else 0,
        )

    async def _retained_repositories(self, inventory: Inventory) -> set[str]:
        repositories = set()
        for policy in inventory.volume_policies.values():
            if stored := await self._store.get(VOLUME_BACKUPS_PREFIX + policy.app_id, VolumeBackupState):
                repositories.add(stored[0].status(policy.name).repository)
        return repositories

    async def _delete_stale_heartbeats(self, appliance: Appliance, status: ApplianceStatus) -> None:
        """Delete the heartbeat of a job that has exited, so that the other members need not wait for it to expire."""
        for number, report in status.members.items():
            if (job := self._hosts.job(report.job_id)) and job.status in TERMINAL_JOB_STATUSES:
                key = store_keys.heartbeat_key(appliance.id, number)
                await self._store.raw.txn([compare_value(key, msgspec.json.encode(report))], [Delete(key)])

    async def _reconcile_appliance(
        self,
        inventory: Inventory,
        appliance: Appliance,
        members: Sequence[ObservedMember],
        bucket: BucketAccess | None,
        *,
        is_failing_over: bool,
    ) -> None:
        if records.is_obsolete(inventory, appliance):
            log.info("deleting appliance %s", appliance.name)
            await self._deployer.delete(appliance)
            self._published.clear()
            await self._inventory.update(partial(_drop_appliance, appliance))
            return
        artifact_ids = await self._images.artifact_ids(server_provider(appliance.provider).image)
        running_members = members if planning.should_run(inventory, appliance) else []
        leaving, waiting_reason = set[int](), ""
        if artifact_ids:
            leaving, waiting_reason = await self._deployer.deploy(
                appliance, running_members, artifact_ids, is_failing_over=is_failing_over
            )
        leaving |= {member.number for member in members if member.host_id == self._updating_host_id}
        addresses = {member.number: self._hosts.node_address(member.host_id) for member in members}
        await self._publish(
            store_keys.config_key(appliance.id), appliance_config(inventory, appliance, bucket, addresses, leaving)
        )
        await self._publish(internal_route_key(appliance.port), msgspec.Raw(appliance.name))
        if waiting_reason != appliance.waiting_reason:
            await self._inventory.update(partial(_set_waiting_reason, appliance.name, waiting_reason))

    async def _publish(self, key: str, value: object) -> None:
        encoded = msgspec.json.encode(value)
        if self._published.get(key) != encoded:
            self._published.pop(key, None)  # The outcome of a failed write is unknown.
            await self._store.raw.put(key, encoded)
            self._published[key] = encoded

    def _redundant_volumes(self, inventory: Inventory, members: dict[str, list[ObservedMember]]) -> list[str]:
        """Return the IDs of the volumes that can be lost without losing data."""
        volumes = [volume for item in inventory.appliances.values() for volume in self._deployer.retired_volumes(item)]
        for name, appliance in inventory.appliances.items():
            if any(member.role == "primary" for member in members[name]):
                names = [f"{appliance.id}.{member_name(m.number)}" for m in members[name] if m.role != "primary"]
                volumes += [self._desired.volumes[name] for name in names if name in self._desired.volumes]
        return sorted(volume.id for volume in volumes)

    def _problems(
        self, inventory: Inventory, members: dict[str, list[ObservedMember]], statuses: dict[str, ApplianceStatus]
    ) -> list[Condition]:
        problems = {}
        for name, appliance in inventory.appliances.items():
            if planning.should_run(inventory, appliance):
                names = [
                    resource.name for resource in inventory.resources_in(appliance) if records.is_visible(resource)
                ]
                status = statuses.get(appliance.id, ApplianceStatus())
                for problem in appliance_problems(appliance, members[name], status, names):
                    problems[f"{name}/{problem.kind}"] = problem
        persistent_keys = self._problem_ages.older_than(PROBLEM_GRACE_S, problems)
        return [item for key, item in problems.items() if key in persistent_keys or item.kind not in _TRANSIENT_KINDS]


def _set_waiting_reason(name: str, reason: str, inventory: Inventory) -> None:
    if name in inventory.appliances:
        inventory.appliances[name] = replace(inventory.appliances[name], waiting_reason=reason)


def _drop_appliance(appliance: Appliance, inventory: Inventory) -> None:
    for resource in inventory.resources_in(appliance):
        del inventory.resources[resource.name]
    inventory.appliances.pop(appliance.name, None)
