"""The operations of the resource API. They only change records, so an interrupted one is either complete or absent."""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
from collections.abc import Callable, Collection
from typing import TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.base import Provider
from controller.appliances.providers.registry import appliance_image, find_provider
from controller.appliances.store_keys import appliance_prefix, config_key
from controller.model.apps import App
from controller.model.errors import BudgetExceeded, ReaderNotFound, ResourceNotFound, ResourceNotReady
from controller.model.extensions import EXTENSIONS_IMAGE, check_extensions, require_extensions
from controller.model.history import RestorePart, RestorePlan
from controller.model.jobs import ROOT_TRANSFER_PURPOSE, AppJob, NewJob
from controller.model.resources import (
    CONSOLE_READER_SUFFIX,
    READER_PREFIX,
    Appliance,
    ApplianceResize,
    ApplianceSeed,
    ApplianceStatus,
    BackupHistory,
    BackupKey,
    BackupReport,
    ImageStatus,
    Inventory,
    Login,
    NewAttachment,
    NewResource,
    NewResourceJob,
    Resource,
    ResourceInfo,
    TaskRequest,
)
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.usage import APP_DATABASES_MAX, check_database_ports, check_job_maximum
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.translate import app_job_of
from controller.state.jobs.service import AppJobs
from controller.state.resources import archiving, records, reports
from controller.state.resources.backup_stores import RepositoryLocation, locate
from controller.state.resources.cloning import ServerCloner
from controller.state.resources.configs import backup_keys
from controller.state.resources.history_service import HistoryService
from controller.state.resources.inventory import InventoryStore, app_variables, copy_inventory, resource_url
from controller.state.resources.observed import ObservedMember, observe_members
from controller.state.resources.operations import DatabaseJobs
from controller.state.resources.records import find_resource, retire_lost_members
from controller.state.store import ControllerStore, event_put
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Conflict, Invalid
from hostd import cluster_version
from hostd.tables import PROBLEMS, VOLUMES
from hostd.types.limits import Resources

T = TypeVar("T")
ADD_TIMEOUT_S = 2.0
LOGIN_CHANGE_TIMEOUT_S = 20.0
_PENDING_STATES = ("provisioning", "unavailable")


class ResourceService:
    """Manage resources. Any controller may call these methods. They raise `ResourceNotFound` for an unknown name."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._hosts = hosts
        self._jobs = jobs
        self.inventory = InventoryStore(store.raw)
        self.history = HistoryService(store, hosts)
        self._database_jobs = DatabaseJobs(store, jobs)

    # Queries

    async def list_resources(self, app: App | None = None) -> list[ResourceInfo]:
        """List all resources, or those that are attached to an app or were removed from it.

        Unreadable resources are omitted. Raises `RecordUnreadable` if one of them is attached to `app`.
        """
        inventory = await self.inventory.read()
        if app is not None and inventory.unreadable_resources:
            known_variables = app_variables(inventory).get(app.id, {})
            if (await self._store.resource_env(app.id)).keys() - known_variables.keys():
                raise next(iter(inventory.unreadable_resources.values()))
        return [
            await self._describe(inventory, item)
            for _, item in sorted(inventory.resources.items())
            if records.is_visible(item) and (app is None or app.id in (item.attachments or [item.last_app_id]))
        ]

    async def get(self, name: str) -> ResourceInfo:
        """Return the state of a resource."""
        inventory = await self.inventory.read()
        return await self._describe(inventory, find_resource(inventory, name))

    async def require_running(self, inventory: Inventory, app_id: str) -> None:
        """Raise `ResourceNotReady` if a resource that the app uses has no primary, or does not have its data yet.

        A server that only refuses writes passes, because the caller may be about to free its space.
        """
        for resource in records.used_by(inventory, app_id):
            members = await self._members(inventory.appliances[resource.appliance])
            has_primary = any(member.role == "primary" and member.node_state == "up" for member in members)
            if not has_primary or (resource.source and not resource.copy_error):
                raise ResourceNotReady(f"database {resource.name} is not ready")

    async def _describe(self, inventory: Inventory, resource: Resource) -> ResourceInfo:
        appliance, provider = inventory.appliances[resource.appliance], find_provider(resource.provider)
        status = await self.inventory.status(appliance.id)
        try:
            members = await self._members(appliance, status)
            image = await self.inventory.image(appliance_image(appliance))
            state = reports.resource_state(resource, members, status, image)
            state = reports.seeding_state(state, appliance.seed, status) if appliance.seed else state
            if appliance.is_disposable:
                state = reports.disposable_state(state, members, await self._source_members(inventory, resource))
        except RecordUnreadable as error:
            members, state = [], ("unavailable", f"its state is unknown, because {error.message}")
        app_names = {}
        for app_id in resource.attachments:
            with contextlib.suppress(RecordUnreadable):
                if app := await tables.APPS.get(self._store.raw, app_id):
                    app_names[app_id] = app.name
        return reports.resource_info(
            resource, appliance, members, state, app_names=app_names, members_max=provider.members_max
        )

    async def copy_size_bytes(self, name: str) -> int:
        """Estimate the space for a copy of a resource. A tenant counts as an equal share of its shared server."""
        inventory = await self.inventory.read()
        appliance = inventory.appliances[find_resource(inventory, name).appliance]
        members = (await self.inventory.status(appliance.id)).members.values()
        used_percent = max((member.volume_used_percent for member in members), default=0) + 1  # It is rounded down.
        return appliance.volume_bytes * used_percent // 100 // len(inventory.resources_in(appliance))

    async def _source_members(self, inventory: Inventory, resource: Resource) -> list[ObservedMember]:
        """Return the members of the server from which a resource is being copied live."""
        is_live = resource.source is not None and not resource.source.is_from_backup
        source = inventory.resource(resource.source.resource) if resource.source and is_live else None
        return await self._members(inventory.appliances[source.appliance]) if source else []

    async def _members(self, appliance: Appliance, status: ApplianceStatus | None = None) -> list[ObservedMember]:
        await self._jobs.wait_for_hosts()
        status = status or await self.inventory.status(appliance.id)
        volumes = (await VOLUMES.list(self._store.raw, f"{appliance.id}.")).complete()
        return observe_members(appliance, status, volumes, self._hosts)

    async def _wait_until_applied(self, name: str, timeout_s: float) -> ResourceInfo:
        """Return a resource's state once its server has applied it, or after `timeout_s`.

        The state is checked after each report of the server, which retries after an error.
        """
        inventory = await self.inventory.read()
        appliance_id = inventory.appliances[find_resource(inventory, name).appliance].id
        watch, is_current = self._store.raw.watch(appliance_prefix(appliance_id)), False
        with contextlib.suppress(TimeoutError):
            async with contextlib.aclosing(watch) as events, asyncio.timeout(timeout_s):
                async for event in events:
                    is_current = is_current or event.is_current
                    is_report = is_current and event.key != config_key(appliance_id)
                    if is_report and (info := await self.get(name)).state not in _PENDING_STATES:
                        return info
        return await self.get(name)

    # Lifecycle

    async def add(self, app: App, new: NewResource, *, attachments_max: float = math.inf) -> ResourceInfo:
        """Create a resource and attach it to an app. See `NewResource`.

        Raises:
            Invalid: An option is out of range, or the source has no backup of the requested time.
            Conflict: The variable or name is in use, the source cannot be copied, or the app has `attachments_max`.
        """
        name = await self._update_within_quota([app.id], await self.addition(app, new, attachments_max))
        await self._record_event("resource", app, name)
        if app.fork:  # A new server takes longer than the timeout, and the fork's other copies would wait for it.
            return await self.get(name)
        return await self._wait_until_applied(name, ADD_TIMEOUT_S)

    async def check_addition(self, app: App, new: NewResource, forecast: PlanForecast) -> None:
        """Raise what `add` would raise. If another app of the plan creates the resource, this one will attach it."""
        if new.name in forecast.resource_names:
            await self.check_attachment(app, new.name, NewAttachment(variable=new.variable), forecast)
            return
        await self._predict([app.id], await self.addition(app, new, math.inf, forecast), forecast)
        if new.name:
            forecast.resource_names.add(new.name)

    async def check_attachment(self, app: App, name: str, new: NewAttachment, forecast: PlanForecast) -> None:
        """Raise what `attach` would raise."""
        inventory = forecast.inventory or await self.inventory.read()
        await self._predict([app.id], await self._attachment(inventory, app, name, new), forecast)

    async def check_resize(self, name: str, limits: ApplianceResize, forecast: PlanForecast) -> None:
        """Raise what `resize` would raise."""
        app_ids, change = await self._resizing(forecast.inventory or await self.inventory.read(), name, limits)
        await self._predict(app_ids, change, forecast)

    async def _predict(
        self, app_ids: Collection[str], change: Callable[[Inventory], object], forecast: PlanForecast
    ) -> None:
        inventory = copy_inventory(forecast.inventory or await self.inventory.read())
        change(inventory)
        async with self._jobs.admission.changing_databases(app_ids, forecast) as check:
            check(inventory)
        forecast.inventory = inventory

    async def addition(
        self, app: App, new: NewResource, attachments_max: float, forecast: PlanForecast | None = None
    ) -> Callable[[Inventory], str]:
        """Check a request, and return the function that adds the resource to an inventory and returns its name."""
        provider = find_provider(new.provider)
        await self._check_options(new)
        if new.is_cache:
            new = replace(new, volume_bytes=new.volume_bytes or records.APPLIANCE_VOLUME_MIN_BYTES)
        if app.fork:
            new = replace(new, is_dedicated=True)
        new, repository = await self._with_planned_source(app, provider, new)
        new = records.with_needed_extensions(await self.inventory.read(), new)
        if seed := await self._seed_for(provider, new, repository, is_for_fork=bool(app.fork)):
            new = replace(new, is_dedicated=True)
        if provider.is_shareable and not new.is_dedicated and (new.memory_bytes or new.volume_bytes):
            raise Invalid("memory and disk limits apply to a whole server", hint="add --dedicated")
        variable = new.variable or ("" if new.source else provider.variable)
        if variable:
            await self._check_variable(app, variable)
        inventory = await self.inventory.read()
        if new.source and not new.source.is_from_backup and not records.attached_as(inventory, app.id, variable):
            await self._require_ready(new.source.resource)
        lost_names = [
            name for name, item in inventory.appliances.items() if item.is_shared and await self._is_lost(item)
        ]
        sizes_bytes = [host.info.memory_bytes for host in self._hosts.fleet.hosts.values() if host.info.memory_bytes]
        default_bytes = records.default_memory_bytes(provider, min(sizes_bytes, default=0))
        new = _with_room_for_source(inventory, provider, new, default_bytes)
        await self._check_memory(new.memory_bytes)
        team_app_ids = await self._jobs.admission.team_app_ids(app, forecast)
        origin = inventory.appliances.get(seed.origin or "") if seed else None
        memory_bytes = new.memory_bytes or default_bytes
        host_id = await ServerCloner(self._store, self._hosts).find_host(origin, memory_bytes) if origin else ""

        def add_within_share(current: Inventory) -> str:
            before = copy_inventory(current)
            sized = replace(new, variable=variable, memory_bytes=memory_bytes)
            added_name = add_resource(current, app, sized, lost_names, attachments_max)
            if repository and added_name not in before.resources:
                current.resources[added_name] = replace(current.resources[added_name], source_repository=repository)
            if seed and added_name not in before.resources:
                records.seed_resource(current, added_name, seed, host_id)
            records.mark_spare(current, added_name, app.id, is_spare=not variable)
            check_database_ports(before, current, team_app_ids)
            return added_name

        return add_within_share

    async def _check_options(self, new: NewResource) -> None:
        if new.name:
            records.check_name(new.name)
        records.check_limits(new.memory_bytes, new.volume_bytes)
        if new.is_cache:
            if new.provider != "redis":
                raise Invalid(f"a {new.provider} resource cannot be a cache", hint="use the provider redis")
            await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "caches")
        if new.extensions:
            check_extensions(new.provider, new.extensions)
            await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "extensions")

    async def _with_planned_source(self, app: App, provider: Provider, new: NewResource) -> tuple[NewResource, str]:
        """Return the request with the database that served at its time, and the repository that has that time."""
        if new.source is None:
            return new, ""
        resource = find_resource(await self.inventory.read(), new.source.resource)
        if resource.provider != provider.name:
            raise Invalid(f"{resource.name} is a {resource.provider} resource and cannot be copied to {provider.name}")
        if not new.source.is_from_backup:
            return new, ""
        part = await self._checked_part(await self.plan_restore(app, new.source.target_at, resource.name))
        source = replace(new.source, resource=part.name, target_at=part.job_target_at(new.source.target_at))
        return replace(new, source=source), part.repository

    async def plan_restore(self, app: App, target_at: float, name: str = "") -> RestorePlan:
        """Return the plan that restores an app, or only the resource `name`. Changes nothing."""
        await self._jobs.wait_for_hosts()
        inventory = await self.inventory.read()
        if name:
            _backed_up_server(inventory, name)
        return await self.history.plan(app, target_at, find_resource(inventory, name) if name else None)

    async def _checked_part(self, plan: RestorePlan) -> RestorePart:
        """Return the only part of a plan. Raises `Invalid` or `Conflict` if it cannot be restored now."""
        plan.check()
        (part,), inventory = plan.parts, await self.inventory.read()
        location = await locate(self._store.raw, self._hosts, inventory, part.repository)
        location.check_readable(f"the backups of {part.name} for that time", "")
        return part

    async def _seed_for(
        self, provider: Provider, new: NewResource, repository: str, *, is_for_fork: bool
    ) -> ApplianceSeed | None:
        """Return the seed for a restore from or into a dedicated server, or for a fork's live copy of one.

        Unlike a dump, it works for every schema. A fork's server is always dumped, because its files, statistics and
        WAL still hold what a mask has replaced.
        """
        if not (provider.has_physical_restore and new.source and (new.source.is_from_backup or is_for_fork)):
            return None
        inventory = await self.inventory.read()
        source = find_resource(inventory, new.source.resource)
        server = inventory.appliances[source.appliance]
        if not new.source.is_from_backup:
            live_seed = ApplianceSeed(repository="", origin=server.name, database=source.database.name)
            return None if server.is_shared or server.is_disposable else live_seed
        if server.is_shared and not new.is_dedicated:
            return None
        return ApplianceSeed(repository=repository, target_at=new.source.target_at, database=source.database.name)

    async def _check_memory(self, memory_bytes: int) -> None:
        if memory_bytes:
            maximum = await self._jobs.admission.job_maximum()
            check_job_maximum("the server", maximum, Resources(memory_bytes=memory_bytes))
            self._jobs.admission.check_node_memory("the server", memory_bytes)

    async def _update_within_quota(self, app_ids: Collection[str], change: Callable[[Inventory], T]) -> T:
        async with self._jobs.admission.changing_databases(app_ids) as check:

            def checked_change(inventory: Inventory) -> T:
                result = change(inventory)
                check(inventory)
                return result

            return await self.inventory.update(checked_change)

    async def _is_lost(self, appliance: Appliance, backup_at: float = 0) -> bool:
        """Return whether no member has data, except for replicas that fell behind before `backup_at`."""
        try:
            members = await self._members(appliance)
        except RecordUnreadable:
            return False
        return bool(members) and all(not member.has_data or 0 < member.outdated_at < backup_at for member in members)

    async def _check_variable(self, app: App, variable: str) -> None:
        """Refuse to hide a variable that the user has set, because the app would silently switch databases."""
        records.check_variable(variable)
        env = (await self._store.release(app.id, app.release_id)).env if app.release_id else {}
        if variable in env and variable not in await self._store.resource_env(app.id):
            raise Conflict(
                f"{app.name} already sets {variable}",
                hint=f"run `flynn env unset {variable}`, or choose another variable with --as",
            )

    async def _locations(self, inventory: Inventory, appliance: Appliance) -> dict[str, RepositoryLocation]:
        await self._jobs.wait_for_hosts()
        return {name: await locate(self._store.raw, self._hosts, inventory, name) for name in appliance.repositories}

    async def _require_ready(self, name: str) -> None:
        info = await self.get(name)
        if info.state in ("removed", "failed"):
            hint = info.message or f"recover it with `flynn resource attach {name}`"
            raise Conflict(f"resource {name} has the state {info.state}", hint=hint)
        if info.state != "ready":
            raise ResourceNotReady(f"resource {name} is not ready: {info.message}", hint="see `flynn resource info`")

    async def attach(self, app: App, name: str, new: NewAttachment) -> ResourceInfo:
        """Attach a resource to an app, and recover it if it was removed. Raises `Conflict` if the variable is set.

        Raises `ResourceNotReady` if a copy would displace a resource before the copy itself can be restored.
        """
        inventory = await self.inventory.read()
        attach = await self._attachment(inventory, app, name, new)
        attach(copy_inventory(inventory))
        resource = inventory.resources[name]
        holder = records.attached_as(inventory, app.id, new.variable or find_provider(resource.provider).variable)
        if holder and holder.name != name and resource.is_copy and resource.database.state == "active":
            await archiving.require_restorable(self._store.raw, inventory, resource)
        await self._update_within_quota([app.id], attach)
        await self._record_event("resource", app, name)
        return await self._wait_until_applied(name, ADD_TIMEOUT_S)

    async def _attachment(
        self, current: Inventory, app: App, name: str, new: NewAttachment
    ) -> Callable[[Inventory], None]:
        """Check a request, and return the function that attaches the resource in an inventory."""
        provider = find_provider(find_resource(current, name).provider)
        variable = new.variable or provider.variable
        await self._check_variable(app, variable)

        def attach(inventory: Inventory) -> None:
            resource, holder = find_resource(inventory, name), records.attached_as(inventory, app.id, variable)
            if resource.source and not resource.withheld_logins:
                raise Conflict(f"the copy to {name} has not succeeded", hint=f"see `flynn resource info {name}`")
            if inventory.appliances[resource.appliance].is_disposable and not app.fork:
                hint = "dump it, and restore the dump into a resource of this app"
                raise Conflict(f"{name} belongs to a fork, and has no backups", hint=hint)
            if resource.rollback:
                raise Conflict(f"{name} belongs to a rollback that is in progress", hint="see `flynn change`")
            if holder and holder.name != name:
                if not new.may_displace:
                    hint = "choose another variable with --as, or replace that resource with --force"
                    raise Conflict(f"{variable} of {app.name} is set by resource {holder.name}", hint=hint)
                if records.attached_as(inventory, app.id, own_variable := records.own_variable(holder.name)):
                    hint = f"attach {holder.name} under another variable first"
                    raise Conflict(f"{own_variable} of {app.name} is already set", hint=hint)
                attachments = holder.attachments | {app.id: own_variable}
                inventory.resources[holder.name] = replace(holder, attachments=attachments)
            database = replace(resource.database, state="active")
            attachments = resource.attachments | {app.id: variable}
            inventory.resources[name] = replace(resource, attachments=attachments, database=database, expires_in_s=0)
            for changed in (resource, holder) if holder else (resource,):
                records.mark_spare(inventory, changed.name, app.id, is_spare=changed.name != name)

        return attach

    async def detach(self, app: App, name: str) -> ResourceInfo:
        """Detach a resource from an app. Without any app, it is kept for `RETENTION_S` and then deleted."""

        def detach(resource: Resource) -> Resource:
            if app.id not in (resource.attachments or [resource.last_app_id]):
                raise _not_attached(app, name)
            return records.detached(resource, app.id) if resource.attachments else resource

        await self._change(name, detach)
        await self._record_event("resource_deleted", app, name)
        return await self.get(name)

    async def purge(self, name: str) -> None:
        """Delete a removed resource now. Raises `Conflict` if an app uses it."""

        def purge(resource: Resource) -> Resource:
            if resource.attachments:
                hint = "remove it from all its apps first, and purge those that `flynn trash` lists"
                raise Conflict(f"resource {name} is still attached", hint=hint)
            return records.deleted(resource)

        await self._change(name, purge)

    async def purge_unshared(self, app_id: str) -> None:
        """Delete the resources of a purged app that no other app uses, including those that it had removed."""

        def purge(inventory: Inventory) -> None:
            for name, resource in inventory.resources.items():
                if list(resource.attachments or [resource.last_app_id]) == [app_id]:
                    inventory.resources[name] = records.deleted(resource)

        await self.inventory.update(purge)

    async def _change(self, name: str, change: Callable[[Resource], Resource]) -> None:
        def apply(inventory: Inventory) -> None:
            inventory.resources[name] = change(find_resource(inventory, name))

        await self.inventory.update(apply)

    async def _change_appliance(self, name: str, change: Callable[[Appliance], Appliance]) -> None:
        def apply(inventory: Inventory) -> None:
            appliance = inventory.appliances[find_resource(inventory, name).appliance]
            inventory.appliances[appliance.name] = change(appliance)

        await self.inventory.update(apply)

    async def _record_event(self, kind: str, app: App, name: str) -> None:
        await self._store.add_events([event_put(kind, app.id, name)])

    async def resize(self, name: str, limits: ApplianceResize) -> ResourceInfo:
        """Change the limits of a resource's appliance. Raises `Invalid` if out of range or the volume would shrink."""
        app_ids, change = await self._resizing(await self.inventory.read(), name, limits)
        await self._update_within_quota(app_ids, change)
        return await self.get(name)

    async def _resizing(
        self, inventory: Inventory, name: str, limits: ApplianceResize
    ) -> tuple[Collection[str], Callable[[Inventory], None]]:
        """Check a request. Return the IDs of the apps that it counts for, and the function that applies it."""
        records.check_limits(limits.memory_bytes, limits.volume_bytes)

        def resize(appliance: Appliance) -> Appliance:
            if 0 < limits.volume_bytes < appliance.volume_bytes:
                raise Invalid(f"the volume of {name} cannot shrink", hint="fork it to a smaller dedicated server")
            memory_bytes = limits.memory_bytes or appliance.memory_bytes
            return replace(
                appliance, memory_bytes=memory_bytes, volume_bytes=limits.volume_bytes or appliance.volume_bytes
            )

        def apply(current: Inventory) -> None:
            appliance = current.appliances[find_resource(current, name).appliance]
            current.appliances[appliance.name] = resize(appliance)

        resource = find_resource(inventory, name)
        server = inventory.appliances[resource.appliance]
        if limits.memory_bytes > server.memory_bytes and not server.is_shared:
            await self._check_memory(limits.memory_bytes)
        elif limits.memory_bytes > server.memory_bytes:
            self._jobs.admission.check_node_memory("the server", limits.memory_bytes)
        return resource.attachments or [resource.last_app_id], apply

    async def add_extensions(self, name: str, names: Collection[str]) -> ResourceInfo:
        """Add extensions to a resource's server. Raises `Conflict` for the shared one.

        Raises `ResourceNotReady` after it has requested their image. A server changes only once that is built, because
        it could start neither members nor clients if the build kept failing.
        """
        info = await self.get(name)
        check_extensions(info.provider, names)
        if set(names) <= set(info.extensions or ()):
            return info
        await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "extensions")
        if not info.is_dedicated:
            options = " ".join(f"--extension {item}" for item in sorted(names))
            hint = f"copy it to one with `flynn pg fork -r {name} {options}`, which prints how to switch to the copy"
            raise Conflict(f"{name} is in the shared server, and {min(names)} needs a dedicated one", hint=hint)
        if not (image := await self.inventory.image(EXTENSIONS_IMAGE)).artifact_id:
            await self.inventory.set_image(EXTENSIONS_IMAGE, replace(image, is_update_requested=True, error=""))
            raise ResourceNotReady("the image with the extensions is being built", hint="try again in a few minutes")
        await self._change_appliance(
            name, lambda item: replace(item, extensions=tuple(sorted({*names, *(item.extensions or ())})))
        )
        return await self.get(name)

    async def restart(self, name: str) -> ResourceInfo:
        """Restart the members of a resource's appliance. Raises `Conflict` during a key rotation."""
        if await self._store.raw.get(PROBLEMS.key("rotation")):  # It waits for jobs with its own restart token.
            hint = "it restarts every database. If `hostd rotate` is not running, run it again"
            raise Conflict(f"cannot restart {name} until the key rotation has finished", hint=hint)
        token = secrets.token_hex(8)
        await self._change_appliance(name, lambda appliance: replace(appliance, restart_request=token))
        return await self.get(name)

    async def promote(self, name: str) -> ResourceInfo:
        """Make the last member of a resource's appliance its primary. See `retire_lost_members`."""
        inventory = await self.inventory.read()
        members = await self._members(inventory.appliances[find_resource(inventory, name).appliance])
        await self._change_appliance(name, lambda appliance: retire_lost_members(appliance, members))
        return await self.get(name)

    async def recover(self, name: str, target_at: float) -> ResourceInfo:
        """Replace a lost Valkey or MariaDB with one that is filled from its backups. See `records.begin_recovery`.

        Repeating this changes nothing unless the recovery has failed. Raises `Conflict` if the data may still exist.
        """

        async def begin(inventory: Inventory) -> None:
            resource = find_resource(inventory, name)
            appliance = _backed_up_server(inventory, name)
            if find_provider(resource.provider).has_physical_restore:
                raise Invalid(f"{name} cannot be recovered in place", hint="run `flynn pg restore --at latest`")
            if resource.database.state != "active":
                raise Conflict(f"resource {name} was removed", hint=f"run `flynn resource attach {name}` first")
            if resource.source and not resource.withheld_logins:
                hint = f"run `flynn resource remove {name} --purge`, and copy it again"
                raise Conflict(f"the copy to {name} has not succeeded", hint=hint)
            backups = reports.current_history(appliance, await self.inventory.status(appliance.id)).backups
            if not await self._is_lost(appliance, backups[-1].data_at if backups else 0) and not resource.copy_error:
                if resource.withheld_logins:
                    return
                hint = "if its node is lost, run `hostd remove --force NODE` first; for older data, use `restore --at`"
                raise Conflict(f"{name} still has its volume, which is newer than its backups", hint=hint)
            part = await self._checked_part(await self.history.plan_own(inventory, resource, target_at))
            inventory.resources[name] = records.begin_recovery(resource, part.repository, part.job_target_at(target_at))
            inventory.appliances[appliance.name] = replace(appliance, members={})

        await self.inventory.update_async(begin)
        return await self.get(name)

    # Password rotation

    async def add_login(self, name: str) -> ResourceInfo:
        """Add a second login, and give it to the apps once the server accepts it. Raises `ResourceNotReady`."""

        def add(resource: Resource) -> Resource:
            database = resource.database
            if len(database.logins) > 1:
                return resource
            login = records.new_login(database.name)
            return replace(
                resource, database=replace(database, logins=(*database.logins, login)), next_login=login.username
            )

        def promote(resource: Resource) -> Resource:
            logins = sorted(resource.database.logins, key=lambda login: login.username != resource.next_login)
            return replace(resource, database=replace(resource.database, logins=tuple(logins)), next_login="")

        for step in (add, promote):
            await self._require_ready(name)
            await self._change(name, step)
            info = await self._wait_until_applied(name, LOGIN_CHANGE_TIMEOUT_S)
        return info

    async def revoke_old_login(self, name: str) -> ResourceInfo:
        """Revoke the login that apps are no longer given. Raises `ResourceNotReady` if the server does not confirm.

        This also revokes the login of read-only consoles, because their users can have read its password in the job.
        """

        def revoke(resource: Resource) -> Resource:
            old = resource.database
            return replace(
                resource, database=replace(old, logins=old.logins[:1], reader=old.published_reader), next_login=""
            )

        await self._change(name, revoke)
        info = await self._wait_until_applied(name, LOGIN_CHANGE_TIMEOUT_S)
        await self._require_ready(name)
        return info

    # The read-only login

    async def reader_url(self, app: App, name: str) -> str:
        """Return the URL of the read-only login of one of an app's resources. Raises `ReaderNotFound`."""
        inventory = await self.inventory.read()
        resource = find_resource(inventory, name)
        if app.id not in resource.attachments:
            raise _not_attached(app, name)
        if not (reader := resource.database.published_reader):
            raise ReaderNotFound(f"{name} has no read-only login", hint="create it with `flynn pg reader`")
        return _url_with_login(inventory, resource, reader)

    async def _read_only_console_url(self, name: str) -> str:
        """Return the URL of a ready resource's read-only login. If it has none, create one that only consoles use."""
        await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_2, "a read-only console")

        def add_reader(resource: Resource) -> Resource:
            database = resource.database
            reader = database.reader or records.new_login(READER_PREFIX + database.name + CONSOLE_READER_SUFFIX)
            return replace(resource, database=replace(database, reader=reader))

        if not find_resource(await self.inventory.read(), name).database.reader:
            await self._change(name, add_reader)
            await self._wait_until_applied(name, LOGIN_CHANGE_TIMEOUT_S)
            await self._require_ready(name)
        inventory = await self.inventory.read()
        resource = find_resource(inventory, name)
        if not resource.database.reader:
            raise ReaderNotFound(f"the read-only login of {name} was just revoked", hint="open the console again")
        return _url_with_login(inventory, resource, resource.database.reader)

    async def reset_reader(self, name: str, *, is_enabled: bool) -> ResourceInfo:
        """Revoke the read-only login, and create another one if `is_enabled`.

        Raises `Invalid` unless the resource is PostgreSQL, and `ResourceNotReady` if the server does not confirm.
        """
        await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "read-only logins")

        def reset(resource: Resource) -> Resource:
            if resource.provider != "postgres":
                raise Invalid(f"{name} is not PostgreSQL, so only its console can be read-only")
            reader = records.new_login(READER_PREFIX + resource.database.name) if is_enabled else UNSET
            return replace(resource, database=replace(resource.database, reader=reader))

        if is_enabled and not (await self.get(name)).has_reader:  # A revocation is stored even if the server is down.
            await self._require_ready(name)
        await self._change(name, reset)
        info = await self._wait_until_applied(name, LOGIN_CHANGE_TIMEOUT_S)
        await self._require_ready(name)
        return info

    # Backups and jobs

    async def backups(self, name: str) -> BackupReport:
        """Return the backups of a resource's appliance. That of a cache or a fork's resource is empty."""
        inventory = await self.inventory.read()
        appliance = inventory.appliances[find_resource(inventory, name).appliance]
        if appliance.is_disposable or inventory.is_cache(appliance):
            kind = "fork" if appliance.is_disposable else "cache"
            return BackupReport(destination=f"none, because a {kind} has no backups")
        status = await self.inventory.status(appliance.id)
        history = reports.current_history(appliance, status)
        locations = await self._locations(inventory, appliance)
        location = locations.get(appliance.repository, RepositoryLocation())
        if location.loss:
            history = BackupHistory(error=f"the backups {location.loss}", request=history.request)
        earlier = (*(appliance.former_windows or ()), *(history.earlier_windows or ()))
        dump_error = reports.dump_error(appliance, inventory.resources[name].database.name)
        own_error = reports.restore_error(appliance, inventory.resources[name].database.name)
        return BackupReport(
            destination=location.destination or "not chosen yet",
            shares_disk=reports.shares_disk(await self._members(appliance, status), location.only_host_id),
            is_in_bucket=location.is_in_bucket,
            is_in_kit=location.is_in_kit or UNSET,
            earlier_windows=tuple(window for window in earlier if not locations[window.repository].loss) or UNSET,
            backups=history.backups,
            oldest_backup_at=history.oldest_backup_at,
            restorable_until_at=history.restorable_until_at,
            error=history.error,
            verified_at=0 if location.loss or own_error else reports.verified_at(appliance, history),
            verification_error=appliance.verification.error or own_error,
            dump_error=dump_error,
            verification_start_error=appliance.verification.start_error,
            is_backup_pending=history.request != appliance.backup_request or not (history.backups or history.error),
            is_verification_pending=reports.is_verification_due(appliance, history),
        )

    async def backup_keys(self) -> list[BackupKey]:
        """Return the locations and passphrases of all backups in S3. Raises `Conflict` without a bucket."""
        if (bucket := await self.inventory.bucket()) is None:
            hint = "set one with `hostd blobstore s3`, or keep the output of `hostd backup` outside the cluster"
            raise Conflict("the cluster has no S3 bucket, so its backups would be lost with it", hint=hint)
        app_names = {app.id: app.name for app in await self._store.apps()}
        return backup_keys((await self.inventory.read()).complete(), bucket, app_names)

    async def request_backup(self, name: str) -> BackupReport:
        """Request a full backup. Raises `ResourceNotReady`, or `Conflict` for the resource of a fork."""
        _backed_up_server(await self.inventory.read(), name)
        await self._require_ready(name)
        await self._change_appliance(name, lambda item: replace(item, backup_request=secrets.token_hex(8)))
        return await self.backups(name)

    async def request_verification(self, name: str) -> BackupReport:
        """Request a test restore of the newest backup. Raises `ResourceNotReady`, or `Conflict` without a backup."""
        _backed_up_server(await self.inventory.read(), name)
        await self._require_ready(name)
        if not (report := await self.backups(name)).backups:
            raise Conflict(f"{name} has no usable backup", hint=report.error or "wait for the first backup")
        await self._change_appliance(name, lambda item: replace(item, verification_request=secrets.token_hex(8)))
        return await self.backups(name)

    async def start_job(self, app: App, name: str, new: NewResourceJob, *, is_root_transfer: bool = False) -> AppJob:
        """Start a client as a one-off job of an app that has the resource. The job waits for a client to attach."""
        inventory = await self.inventory.read()
        resource = find_resource(inventory, name)
        if app.id not in resource.attachments:
            raise _not_attached(app, name)
        if new.is_read_only and new.operation != "console":
            raise Invalid("only a console can be read-only", hint="omit is_read_only")
        await self._require_ready(name)
        request = TaskRequest(
            provider=resource.provider,
            operation=new.operation,
            url=await self._read_only_console_url(name) if new.is_read_only else resource_url(inventory, resource),
            args=new.args,
            source_url=new.source_url,
            source_database=new.source_database,
            replaces_data=new.replaces_data,
        )
        env = {"TERM": new.term} if new.term else {}
        job = NewJob(args=(), env=env, has_tty=new.has_tty, rows=new.rows, columns=new.columns, has_log=False)
        if new.operation == "observe":
            job = NewJob(args=(), is_detached=True)
        if is_root_transfer:
            job = replace(job, labels={"purpose": ROOT_TRANSFER_PURPOSE})
        server = inventory.appliances[resource.appliance]
        return app_job_of(await self._database_jobs.start(app, server, request, job, is_migration=new.takes_app_lock))

    async def request_image_update(self, provider_name: str) -> ImageStatus:
        """Request a rebuild of a provider's images with the newest packages. Raises `Conflict` if none is in use."""
        if not (images := await self._images_in_use(provider_name)):
            raise Conflict(f"no resource uses the provider {provider_name}", hint="its image is built on first use")
        for image in images:
            status = replace(await self.inventory.image(image), is_update_requested=True, error="")
            await self.inventory.set_image(image, status)
        return status

    async def image_status(self, provider_name: str) -> ImageStatus:
        """Return the state of a provider's image. Of several, one that is being built or has failed comes first."""
        images = await self._images_in_use(provider_name) or [find_provider(provider_name).image]
        statuses = [await self.inventory.image(image) for image in images]
        return max(statuses, key=lambda status: (status.is_update_requested, bool(status.error)))

    async def _images_in_use(self, provider_name: str) -> list[str]:
        provider, appliances = find_provider(provider_name), (await self.inventory.read()).appliances.values()
        return sorted({appliance_image(item) for item in appliances if item.provider == provider.name})


def _url_with_login(inventory: Inventory, resource: Resource, login: Login) -> str:
    return resource_url(inventory, replace(resource, database=replace(resource.database, logins=(login,))))


def add_resource(
    inventory: Inventory, app: App, new: NewResource, lost_appliances: Collection[str], attachments_max: float
) -> str:
    """Add a resource to the inventory, unless the app has it under that variable. Return its name."""
    provider, new = find_provider(new.provider), records.with_needed_extensions(inventory, new)
    is_shared = provider.is_shareable and not (new.is_dedicated or app.fork)
    if existing := records.attached_as(inventory, app.id, new.variable):
        _check_repeated_request(inventory, app, new, existing, is_shared=is_shared)
        return existing.name
    if inventory.resource(new.name):
        raise Conflict(f"resource {new.name} exists or is being deleted", hint="attach it, or choose another name")
    if sum(app.id in item.attachments for item in inventory.resources.values()) >= attachments_max:
        raise Conflict(f"{app.name} already has {attachments_max} resources", hint="use `flynn resource add`")
    _check_database_budget(inventory, app)
    shared_appliances = (
        item
        for item in inventory.appliances.values()
        if is_shared and item.is_shared and item.provider == provider.name
        if item.name not in lost_appliances and not records.is_obsolete(inventory, item)
    )
    appliance = next(shared_appliances, None) or records.add_appliance(
        inventory,
        provider.name,
        is_shared=is_shared,
        memory_bytes=new.memory_bytes,
        volume_bytes=new.volume_bytes,
        extensions=new.extensions,
    )
    if app.fork:
        inventory.appliances[appliance.name] = replace(appliance, is_disposable=True)
    name = new.name or records.unused_name(inventory, f"{app.name}-{provider.name}")
    inventory.resources[name] = Resource(
        name=name,
        provider=provider.name,
        appliance=appliance.name,
        database=records.new_database(provider.connections_max(is_shared=is_shared)),
        attachments={app.id: new.variable or records.own_variable(name)},
        review_app_id=app.id if app.fork else "",
        source=new.source,
        ready_at=0,
        is_copy=bool(new.source) or UNSET,
        is_cache=new.is_cache or UNSET,
        created_at=clock.now_s(),
    )
    return name


def _check_repeated_request(
    inventory: Inventory, app: App, new: NewResource, existing: Resource, *, is_shared: bool
) -> None:
    """Raise `Conflict` unless the resource that has the request's variable is what the request describes."""
    if new.source and new.source != existing.source:
        hint = "a copy needs an unused variable, so choose another one with --as; if an interrupted command "
        hint += f"created that resource, see `flynn resource info {existing.name}`"
        raise Conflict(f"{new.variable} of {app.name} is set by resource {existing.name}", hint=hint)
    if existing.provider == new.provider:
        require_extensions(
            existing.name, inventory.appliances[existing.appliance].extensions or (), new.extensions or ()
        )
    is_shared = is_shared and not (new.source and existing.load_error)  # The copy has moved to a server of its own.
    kind = (existing.provider, inventory.appliances[existing.appliance].is_shared, bool(existing.is_cache))
    if kind != (new.provider, is_shared, bool(new.is_cache)):
        hint = "choose another variable with --as, or remove that resource"
        raise Conflict(f"{new.variable} of {app.name} is set by resource {existing.name}", hint=hint)


def _backed_up_server(inventory: Inventory, name: str) -> Appliance:
    """Return the appliance of a resource. Raises `Conflict` if it has no backups."""
    appliance = inventory.appliances[find_resource(inventory, name).appliance]
    if appliance.is_disposable:
        hint = "to keep its data, dump it; for an earlier state, fork the original with --at"
        raise Conflict(f"{name} belongs to a fork, and has no backups", hint=hint)
    if inventory.is_cache(appliance):
        raise Conflict(f"{name} is a cache, and has no backups", hint="to keep its keys, run `flynn redis dump`")
    return appliance


def _with_room_for_source(
    inventory: Inventory, provider: Provider, new: NewResource, default_bytes: int
) -> NewResource:
    """Raise the default limits of a copy to those of its source, whose data might not fit otherwise."""
    source = inventory.resource(new.source.resource) if new.source else None
    if source is None or (server := inventory.appliances[source.appliance]).is_shared:
        return new
    if provider.is_shareable and not new.is_dedicated:
        return new
    memory_bytes = server.memory_bytes if server.memory_bytes > default_bytes else 0
    volume_bytes = max(server.volume_bytes, provider.default_volume_bytes)
    return replace(new, memory_bytes=new.memory_bytes or memory_bytes, volume_bytes=new.volume_bytes or volume_bytes)


def _check_database_budget(inventory: Inventory, app: App) -> None:
    resources = filter(records.is_visible, inventory.resources.values())
    if sum(app.id in (item.attachments or [item.last_app_id]) for item in resources) >= APP_DATABASES_MAX:
        message = f"{app.name} already has {APP_DATABASES_MAX} resources, including removed ones"
        raise BudgetExceeded(message, hint="delete one with `flynn resource remove NAME --purge`")


def _not_attached(app: App, name: str) -> ResourceNotFound:
    return ResourceNotFound(f"resource {name} is not attached to {app.name}", hint="run `flynn resource list`")
