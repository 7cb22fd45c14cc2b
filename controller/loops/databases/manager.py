"""Reconcile appliances with the inventory. Runs in the controller leader, and is idle until a resource is added.

Failover does not depend on this loop. The members elect a primary and announce it to the nodes by themselves.
"""

from __future__ import annotations

import dataclasses
import logging
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.registry import appliance_image
from controller.loops.databases.background import BackgroundWork
from controller.loops.databases.members import MemberDeployer
from controller.loops.databases.planner import LOST_RECORD_HINT, UNSETTLED_INTERVAL_S, ResourcePlanner
from controller.loops.databases.planning import should_run
from controller.loops.databases.problems import ApplianceProblems
from controller.model.resources import BACKUP_PROVIDER, Appliance, ApplianceStatus, Database, Inventory, Resource
from controller.state.bucket import claim_prefix
from controller.state.desired import DesiredState
from controller.state.drill import is_drill
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import AppJobs
from controller.state.resources import backup_stores, records
from controller.state.resources.configs import appliance_config
from controller.state.resources.images import ApplianceImages
from controller.state.resources.inventory import INVENTORY_TABLES, InventoryStore, cached_inventory, changed_names
from controller.state.resources.observed import ObservedMember, for_sole_member, last_start_error, member_name
from controller.state.resources.reports import NamedResource, appliance_problems, image_problems
from controller.state.store import ControllerStore
from discovery.clock import AgeTracker
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.stored_task import TaskRunner
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table, Transaction, transact
from hostd.tables import CLUSTER_VERSION, INTERNAL_ROUTES, REDUNDANT_VOLUMES, UPDATING_NODE
from hostd.types.conditions import Condition
from hostd.types.jobs import TERMINAL_JOB_STATUSES

log = logging.getLogger(__name__)
RESYNC_INTERVAL_S = 300.0
FAILOVER_GRACE_S = 30.0
"""How long a replicated server may have no primary before its members are restarted with new settings."""
_Databases = dict[str, Database | None]
"""By database name. `None` stands for an unreadable one."""
_DROPPED_RECORDS_MAX = 100
_SETTING_TABLES: tuple[Table[Any], ...] = (tables.APPLIANCE_IMAGES, tables.BUCKET, CLUSTER_VERSION, UPDATING_NODE)
_CONFIG_TABLES: tuple[Table[Any], ...] = (tables.APPLIANCE_CONFIGS, tables.DATABASE_CONFIGS)
_REPORT_TABLES: tuple[Table[Any], ...] = (
    tables.MEMBER_REPORTS,
    tables.DATABASE_STATUSES,
    tables.DATABASE_REPORTS,
    tables.BACKUP_HISTORIES,
    tables.COPY_SETS,
    tables.SEED_REPORTS,
)


class ResourceManager:
    """A work queue of appliance names. Start it before any other user of the inventory's informers."""

    def __init__(
        self,
        store: ControllerStore,
        informers: Informers,
        desired: DesiredState,
        hosts: HostTracker,
        jobs: AppJobs,
        tasks: TaskRunner,
    ) -> None:
        self._store = store.raw
        self._informers = informers
        self._desired = desired
        self._hosts = hosts
        self._inventory = InventoryStore(store.raw)
        self._images = ApplianceImages(store)
        self._deployer = MemberDeployer(store, desired, hosts)
        self._planner = ResourcePlanner(store, informers, desired, hosts)
        self._background = BackgroundWork(store, informers, hosts, jobs, tasks)
        self._problems = ApplianceProblems(store.raw, desired)
        self._no_primary_ages: defaultdict[str, AgeTracker] = defaultdict(AgeTracker)
        self._names_by_id: dict[str, str] = {}
        self._names_by_resource: dict[str, str] = {}

    def start(self, supervisor: Supervisor) -> None:
        """Start all loops for resources."""
        informers = self._informers
        informers.watch_together(*INVENTORY_TABLES)
        informers.watch_together(*_CONFIG_TABLES, *_REPORT_TABLES)
        self._planner.start(supervisor)
        self._background.start(supervisor)
        self._queue = supervisor.queue("database servers", self._reconcile)
        informers.of(tables.APPLIANCES).subscribe(self._queue.add)
        informers.of(REDUNDANT_VOLUMES).subscribe(self._queue.add)  # finds what a deleted appliance left behind
        informers.of(tables.RESOURCES).subscribe(self._on_resource_change)
        for reports in _REPORT_TABLES:
            informers.of(reports).subscribe_owners(self._add_by_id)
        for configs in _CONFIG_TABLES:
            informers.of(configs).subscribe(partial(self._on_config_change, configs))
        for settings in _SETTING_TABLES:
            informers.of(settings).subscribe(self._add_all)
        informers.of(tables.APPS).subscribe(self._on_app_change)
        self._desired.subscribe(self._add_by_id)
        self._hosts.subscribe_apps(supervisor, self._add_by_id)
        self._hosts.subscribe_hosts(supervisor, self._add_all)

    def _add_all(self, _: str) -> None:
        for name in self._names_by_id.values():
            self._queue.add(name)

    def _add_by_id(self, app_id: str) -> None:
        if app_id in self._names_by_id:
            self._queue.add(self._names_by_id[app_id])

    def _on_app_change(self, app_id: str) -> None:
        app = self._desired.apps.get(app_id)
        if app is not None and app.name == "controller":  # The members run the code of its release.
            self._add_all(app_id)

    def _on_config_change(self, table: Table[Any], name: str) -> None:
        if name not in self._informers.of(table).readable:  # A member cannot start until it is written again.
            self._add_by_id(table.owner_id(name))

    def _on_resource_change(self, name: str) -> None:
        if name in self._names_by_resource:
            self._queue.add(self._names_by_resource.pop(name))
        resource = self._informers.of(tables.RESOURCES).last_known.get(name)
        if resource is not None and resource.appliance:
            self._names_by_resource[name] = resource.appliance
            self._queue.add(resource.appliance)

    async def _reconcile(self, name: str) -> float | None:
        await self._hosts.wait_reported()
        await self._desired.wait_synced()
        await self._informers.wait_synced(UPDATING_NODE, *INVENTORY_TABLES)
        inventory = cached_inventory(self._informers)
        if (appliance := inventory.appliances.get(name)) is None:
            await self._withdraw_reports(name)
            return None
        self._names_by_id[appliance.id] = name
        unrecorded = await self._unrecorded_databases(inventory, appliance)
        if _must_delete(inventory, appliance) and not unrecorded:
            await self._delete(name)
            return UNSETTLED_INTERVAL_S
        status = await self._inventory.status(appliance.id)
        self._planner.set_status(name, status)
        await self._delete_stale_heartbeats(appliance, status)
        if self._planner.is_frozen(inventory, appliance, status):
            await REDUNDANT_VOLUMES.put(self._store, name, [])  # Any member may become the primary in the meantime.
            return UNSETTLED_INTERVAL_S
        members = self._planner.members(appliance, status)
        if backup_stores.is_lost(appliance, members):
            salvage = partial(backup_stores.salvaged, appliance=appliance, members=members)
            await tables.COPY_SETS.update(self._store, f"{appliance.id}/copies", salvage)
        elif appliance.provider != BACKUP_PROVIDER and for_sole_member(status.copies, appliance) != status.copies:
            await self._reset_copy_set(name)
        await REDUNDANT_VOLUMES.put(self._store, name, self._redundant_volumes(appliance, members))
        has_problems = await self._report_problems(inventory, appliance, members, status, unrecorded)
        await self._run_members(inventory, appliance, members, unrecorded)
        await self._background.queue_due_work(inventory, appliance, status)
        is_unsettled = has_problems or inventory.unreadable_resources or self._deployer.retired_volumes(appliance)
        return UNSETTLED_INTERVAL_S if is_unsettled else RESYNC_INTERVAL_S

    async def _reset_copy_set(self, name: str) -> None:
        async def reset(transaction: Transaction) -> None:
            if appliance := await transaction.get(tables.APPLIANCES, name):  # The cache may lag.
                copies = await transaction.get(tables.COPY_SETS, f"{appliance.id}/copies")
                if for_sole_member(copies, appliance) != copies:
                    transaction.delete(tables.COPY_SETS, f"{appliance.id}/copies")

        await transact(self._store, reset)

    async def _unrecorded_databases(self, inventory: Inventory, appliance: Appliance) -> _Databases:
        """Return the published databases that may have data, but have no readable resource record.

        The controller drops a record only after it has published the state `deleted`, or has deleted the appliance.
        """
        if not appliance.has_several_tenants:
            return {}
        published: _Databases = {}
        with suppress(RecordUnreadable):  # It must be written again, or no member can start.
            if config := await tables.APPLIANCE_CONFIGS.get(self._store, f"{appliance.id}/config"):
                published = {database.name: database for database in config.databases}
        if not published:
            prefix = f"{appliance.id}/database_configs/"
            listing = await tables.DATABASE_CONFIGS.list(self._store, prefix)
            published = {name.removeprefix(prefix): listing.readable.get(name) for name in sorted(listing.names())}
        for resource in inventory.resources_in(appliance):
            published.pop(resource.database.name, None)
        return {name: item for name, item in published.items() if item is None or item.state != "deleted"}

    async def _delete(self, name: str) -> None:
        inventory = await self._inventory.read()  # The cache may lag, and another appliance may have the port by now.
        appliance = inventory.appliances.get(name)
        if appliance is None or await self._unrecorded_databases(inventory, appliance):
            return
        if _must_delete(inventory, appliance):
            log.info("deleting appliance %s", name)
            await self._deployer.delete(appliance)
            await self._inventory.update(partial(_drop_appliance, appliance))

    async def _withdraw_reports(self, name: str) -> None:
        """Remove what was published about an appliance that is deleted or unreadable."""
        self._planner.forget(name)
        self._no_primary_ages.pop(name, None)
        self._names_by_id = {id: other for id, other in self._names_by_id.items() if other != name}
        await self._problems.withdraw(name)
        await REDUNDANT_VOLUMES.delete(self._store, name)

    async def _delete_stale_heartbeats(self, appliance: Appliance, status: ApplianceStatus) -> None:
        """Delete the heartbeat of a job that has exited, so that the other members need not wait for it to expire."""

        async def delete(name: str, job_id: str, transaction: Transaction) -> None:
            stored = await transaction.get(tables.MEMBER_REPORTS, name)
            if stored is not None and stored.job_id == job_id:
                transaction.delete(tables.MEMBER_REPORTS, name)

        for number, report in status.members.items():
            if (job := self._hosts.job(report.job_id)) and job.status in TERMINAL_JOB_STATUSES:
                await transact(self._store, partial(delete, f"{appliance.id}/members/{number}", report.job_id))

    async def _run_members(
        self, inventory: Inventory, appliance: Appliance, members: Sequence[ObservedMember], unrecorded: _Databases
    ) -> None:
        lacks_primary = len(members) > 1 and all(member.role != "primary" for member in members)
        overdue = self._no_primary_ages[appliance.name].older_than(
            FAILOVER_GRACE_S, [appliance.id] if lacks_primary else []
        )
        running_members = members if should_run(inventory, appliance) else []
        leaving, waiting_reason = set[int](), ""
        with suppress(RecordUnreadable):  # The members keep running, and still get their configuration.
            if artifact_ids := await self._images.artifact_ids(appliance_image(appliance)):
                leaving, waiting_reason = await self._deployer.deploy(
                    appliance, running_members, artifact_ids, is_failing_over=lacks_primary and not overdue
                )
        updating_host_id = self._informers.of(UPDATING_NODE).last_known.get("")
        leaving |= {member.number for member in members if member.host_id == updating_host_id}
        addresses = {member.number: self._hosts.node_address(member.host_id) for member in members}
        await self._publish_config(inventory, appliance, addresses, leaving, unrecorded)
        await INTERNAL_ROUTES.put(self._store, str(appliance.port), appliance.name)
        if waiting_reason != appliance.waiting_reason:
            await self._inventory.update(partial(_set_waiting_reason, appliance.name, waiting_reason))

    async def _publish_config(
        self,
        inventory: Inventory,
        appliance: Appliance,
        addresses: dict[int, str],
        leaving: Collection[int],
        unrecorded: _Databases,
    ) -> None:
        """Write an appliance's configuration. What derives from an unreadable or lost record stays as published."""
        config_name, prefix = f"{appliance.id}/config", f"{appliance.id}/database_configs/"
        try:
            config = appliance_config(inventory, appliance, await self._inventory.bucket(), addresses, leaving)
            if config.repository and config.repository.bucket and not await claim_prefix(self._store):
                config = replace(config, repository=None)
        except RecordUnreadable:
            if appliance.seed:  # Without the location of its backups, the member would report them as lost.
                raise
            stored = await tables.APPLIANCE_CONFIGS.get(self._store, config_name)
            config = appliance_config(inventory, replace(appliance, repository=""), None, addresses, leaving)
            config = replace(config, repository=stored.repository if stored else None)
        if appliance.provider == "postgres":
            config = replace(config, has_owner_logins=True)
        if await is_drill(self._store):
            config = replace(config, is_drill=True)
        if appliance.provider == "mysql" or "pg_cron" in (appliance.extensions or ()):
            config = replace(config, is_spare=records.is_spare(inventory, appliance))
        databases = {
            prefix + database.name: database for database in (*config.databases, *unrecorded.values()) if database
        }
        is_partial = records.may_hold_unreadable(inventory, appliance)
        if is_partial and (stored := await tables.APPLIANCE_CONFIGS.get(self._store, config_name)):
            databases = {prefix + database.name: database for database in stored.databases} | databases
        if appliance.has_several_tenants:
            published = await tables.DATABASE_CONFIGS.list(self._store, prefix)
            for name in (*changed_names(published.readable, databases), *published.unreadable):
                if name in databases:
                    await tables.DATABASE_CONFIGS.put(self._store, name, databases[name])
                elif not is_partial and name.removeprefix(prefix) not in unrecorded:
                    await tables.DATABASE_CONFIGS.delete(self._store, name)
            databases = {}
        await tables.APPLIANCE_CONFIGS.put(self._store, config_name, replace(config, databases=(*databases.values(),)))

    def _redundant_volumes(self, appliance: Appliance, members: Sequence[ObservedMember]) -> list[str]:
        """Return the IDs of the volumes that can be lost without losing data."""
        volumes = self._deployer.retired_volumes(appliance)
        if any(member.role == "primary" for member in members):
            names = [f"{appliance.id}.{member_name(member.number)}" for member in members if member.role != "primary"]
            volumes += [self._desired.volumes[name] for name in names if name in self._desired.volumes]
        return sorted(volume.id for volume in volumes)

    async def _report_problems(
        self,
        inventory: Inventory,
        appliance: Appliance,
        members: Sequence[ObservedMember],
        status: ApplianceStatus,
        unrecorded: _Databases,
    ) -> bool:
        """Publish an appliance's problems. Return whether it has any, including those in their grace period."""
        problems: list[Condition] = []
        is_in_use = any(map(self._is_in_use, inventory.resources_in(appliance)))
        if should_run(inventory, appliance) and is_in_use and not backup_stores.is_lost(appliance, members):
            if appliance.provider == BACKUP_PROVIDER:
                can_mirror = len(self._hosts.by_id) + len(self._hosts.down_nodes()) > 1
                problems += backup_stores.availability_problems(appliance, members, can_mirror=can_mirror)
            described = [await self._with_start_error(appliance, member) for member in members]
            resources = self._named_resources(inventory, appliance)
            problems += appliance_problems(appliance, described, status, resources)
            # An unreadable record of an image has its own problem, and must not stop the servers that use the image.
            if image := self._informers.of(tables.APPLIANCE_IMAGES).last_known.get(appliance_image(appliance)):
                problems += image_problems(appliance, image, resources)
        if unrecorded and not records.may_hold_unreadable(inventory, appliance):
            message = f"The server {appliance.name} keeps the database {min(unrecorded)}, which has no resource record."
            problems.append(
                Condition("record", message, LOST_RECORD_HINT, subject=tables.APPLIANCES.key(appliance.name))
            )
        wait_s = await self._problems.publish(appliance, members, status, problems)
        if wait_s < RESYNC_INTERVAL_S:
            self._queue.add_after(appliance.name, wait_s)
        return bool(problems)

    def _is_in_use(self, resource: Resource) -> bool:
        """A shared server keeps running for removed databases. Those of a deleted app are disabled a moment later."""
        has_app = any(id in self._desired.apps or self._desired.is_held(id) for id in resource.attachments)
        return resource.database.state == "active" and (has_app or not resource.attachments)

    def _named_resources(self, inventory: Inventory, appliance: Appliance) -> list[NamedResource]:
        """Return an appliance's visible resources, beginning with those that an app uses."""
        apps, named = self._desired.apps, []
        for resource in filter(records.is_visible, inventory.resources_in(appliance)):
            app_names = sorted(apps[id].name for id in resource.attachments if id in apps)
            outcome = f"failed: {resource.copy_error}" if resource.copy_error else "is in progress"
            recovery_state = outcome if resource.withheld_logins else ""
            named.append(NamedResource(resource.name, tuple(app_names), resource.database.name, recovery_state))
        return sorted(named, key=lambda resource: (not resource.apps, resource.name))

    async def _with_start_error(self, appliance: Appliance, member: ObservedMember) -> ObservedMember:
        volume = self._desired.volumes.get(f"{appliance.id}.{member_name(member.number)}")
        if member.role != "down" or member.node_state != "up":
            return member
        if volume and volume.move:
            return dataclasses.replace(member, start_error=f"it is moving to node {volume.move.host_id}")
        error = last_start_error(appliance, member.number, self._hosts)
        waiting = (await tables.WAITING_REASONS.list(self._store, appliance.id)).readable.get(appliance.id, {})
        reason = waiting.get(member_name(member.number), error.message if error else "")
        return dataclasses.replace(member, start_error=reason)


def _set_waiting_reason(name: str, reason: str, inventory: Inventory) -> None:
    if name in inventory.appliances:
        inventory.appliances[name] = replace(inventory.appliances[name], waiting_reason=reason)


def _must_delete(inventory: Inventory, appliance: Appliance) -> bool:
    return records.is_obsolete(inventory, appliance) and not records.is_orphaned(inventory, appliance)


def _drop_appliance(appliance: Appliance, inventory: Inventory) -> None:
    """Drop as many of an appliance's resources as fit in a transaction, and its own record with the last ones."""
    for resource in inventory.resources_in(appliance)[:_DROPPED_RECORDS_MAX]:
        del inventory.resources[resource.name]
    if not inventory.resources_in(appliance):
        inventory.appliances.pop(appliance.name, None)
