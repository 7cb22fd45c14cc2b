"""Restore the databases in a backup, for a whole cluster or for one app.

Invariant: an app starts only if each of its databases was loaded from a complete dump or existed before the restore.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from secrets import token_hex

from controller import tables
from controller.admin.backup.dumps import RootControllerClient, completion_entry, dump_entry
from controller.admin.backup.inventory import readable_inventory, restorable_inventory, switch_variables
from controller.admin.backup.records import ArchiveEntries, without_blocking
from controller.admin.backup.selection import BackupRecord
from controller.admin.rootcommand import RootClients, print_line
from controller.appliances.store_keys import APPLIANCE_DATA_PREFIX, patroni_prefix
from controller.model.apps import APPLIANCE_META_KEY, App, is_system
from controller.model.errors import AppNotFound, BudgetExceeded, LimitExceeded
from controller.model.progress import split_warning
from controller.model.quotas import DEFAULT_JOB_MAXIMUM
from controller.model.resources import Inventory, NewResource, Resource
from controller.state.admission import usage
from controller.state.resources import splits
from controller.state.resources.inventory import InventoryStore, copy_inventory
from controller.state.resources.records import attached_as, is_visible, mark_spare
from controller.state.resources.service import add_resource
from controller.state.store import ControllerStore
from discovery.types import Delete
from discovery.wire.errors import Conflict, Invalid, ServiceError, Unavailable
from hostd.tables import INTERNAL_PREFIX
from hostd.types.limits import Resources

_POLL_INTERVAL_S = 0.5
_FIRST_DATABASES_MAX = 8
_RETRY_HINT = "run the same command again"
_NO_DUMP_REASON = "the backup has no complete dump of it"


def saved_inventory(records: Sequence[BackupRecord]) -> Inventory:
    """Return the resource records of a backup. They are empty in a backup from a version without resources."""
    return readable_inventory(records)


async def check_no_databases(clients: RootClients) -> None:
    """Raise `Conflict` if the cluster has a database. Removed databases that can be recovered also count."""
    resources = (await InventoryStore(clients.store).read()).complete().resources.values()
    if names := [resource.name for resource in resources if is_visible(resource)]:
        raise Conflict(
            f"this cluster has databases that can still be recovered, including {', '.join(names[:5])}",
            hint="use a new cluster, restore one app with --app, or delete them and their backups with --remove-apps",
        )


async def remove_appliances(clients: RootClients) -> None:
    """Delete all appliances with their data, which frees their names and ports. Return once their jobs have ended."""
    store, records = clients.store, ControllerStore(clients.store)

    def clear(inventory: Inventory) -> None:
        inventory.complete()
        inventory.resources, inventory.appliances, inventory.volume_policies = {}, {}, {}

    await InventoryStore(store).update(clear)
    # The controller may still be acting on the old records, and may recreate an app.
    while apps := [app for app in await records.apps() if is_system(app) and APPLIANCE_META_KEY in app.meta]:
        print_line("Waiting for the existing databases to be deleted")
        for app in apps:
            with contextlib.suppress(AppNotFound):
                await records.delete_app(app)
        while (await store.range(tables.TOMBSTONES.prefix)).items:
            await asyncio.sleep(_POLL_INTERVAL_S)
        for app in apps:
            await store.txn([], [Delete(patroni_prefix(app.id), is_prefix=True)])
    await store.txn([], [Delete(prefix, is_prefix=True) for prefix in (APPLIANCE_DATA_PREFIX, INTERNAL_PREFIX)])


async def add_in_batches(store: InventoryStore, added: Inventory) -> None:
    """Add any number of records, although a transaction has a limit. Raises `Conflict` if ports may be in use.

    A repository is added together with its user, and a server with its first databases. The controller would otherwise
    retire them.
    """
    if added.appliances and (await store.read()).appliances:
        raise Conflict("a resource was added during the restore", hint=_RETRY_HINT)
    for appliance in added.appliances.values():  # The controller adds a backup store after the first server.
        await store.reserve_port(appliance)
    remaining = dict(added.resources)

    async def add(batch: Inventory, names: Iterable[str]) -> None:
        resources = {name: remaining.pop(name) for name in names if name in remaining}

        def merge(inventory: Inventory) -> None:
            inventory.resources |= resources
            inventory.appliances |= batch.appliances
            inventory.volume_policies |= batch.volume_policies

        await store.update(merge)

    for name, appliance in added.appliances.items():
        first_names = [resource.name for resource in added.resources_in(appliance)[:_FIRST_DATABASES_MAX]]
        await add(Inventory(appliances={name: appliance}), [*appliance.repositories, *first_names])
    for key, policy in added.volume_policies.items():
        await add(Inventory(volume_policies={key: policy}), [policy.repository])
    for name in list(remaining):
        await add(Inventory(), [name])


class ClusterResourceRestore:
    """Restore all resources under their old names and URLs. `entry_names` lists the entries of the archive."""

    def __init__(self, clients: RootClients, records: Sequence[BackupRecord], entry_names: Collection[str]) -> None:
        self._inventory = InventoryStore(clients.store, records_history=False)
        self._client = RootControllerClient(clients)
        self._saved = saved_inventory(records)
        self._names = [name for name in self._saved.resources if completion_entry(name) in entry_names]
        self._failures = {name: _NO_DUMP_REASON for name in self._saved.resources if name not in self._names}
        self._loaded_names: set[str] = set()

    async def create(self) -> None:
        """Create the empty databases and wait for them. The apps' records must exist. Raises `ServiceError`."""
        restored = restorable_inventory(self._saved, self._names, lambda: token_hex(16))
        await add_in_batches(self._inventory, restored)
        self._failures |= await self._client.wait_until_ready(self._names)

    async def load(self, entry: str, chunks: Iterator[bytes]) -> None:
        """Load an archive entry if it is a complete dump. A failure affects only the apps of that database."""
        name = entry.split("/")[1]
        if entry != dump_entry(name) or name in self._failures:
            return
        print_line(f"Loading database {name}")
        try:
            await self._client.load(min(self._saved.resources[name].attachments), name, chunks)
            self._loaded_names.add(name)
        except ServiceError as error:
            self._failures[name] = error.message

    async def finish(self) -> dict[str, str]:
        """Delete the databases that were not loaded, and start the backups of the rest and of the volumes.

        Return, by ID, the apps that must not start, with the reason.
        """
        for name in set(self._names) - self._loaded_names:
            self._failures.setdefault(name, _NO_DUMP_REASON)
            await self._client.delete(name, self._saved.resources[name].attachments)
        for name in {self._saved.resources[name].appliance: name for name in self._loaded_names}.values():
            if not self._saved.resources[name].is_cache:
                await self._client.request_backup(name)
        await add_in_batches(self._inventory, Inventory(volume_policies=self._saved.volume_policies))
        return {
            app_id: f"database {name} was not restored ({reason})"
            for name, reason in self._failures.items()
            for app_id in self._saved.resources[name].attachments
        }


class AppResourceRestore:
    """Restore one app's resources as new ones, with new names and logins. No existing database is changed.

    Each resource is created and loaded under a temporary variable. That variable is derived from the backup, so a
    repeated run finds the resource. The resources get their final variables only after all have been loaded.
    """

    def __init__(
        self, clients: RootClients, app: App, saved: Inventory, backup_id: str, entry_names: Collection[str]
    ) -> None:
        self._inventory = InventoryStore(clients.store)
        self._client = RootControllerClient(clients)
        self._store = clients.store
        self._app, self._saved, self._backup_id = app, saved, backup_id
        self._resources = [resource for resource in saved.resources.values() if app.id in resource.attachments]
        self._dumped = [resource for resource in self._resources if completion_entry(resource.name) in entry_names]

    @property
    def has_dumps(self) -> bool:
        """Whether the backup has a dump for this app."""
        return bool(self._dumped)

    async def check_fit(self, added_volume_bytes: int) -> None:
        """Raise `Conflict` if the new databases would exceed a budget or the team's quota. This reserves nothing."""
        try:
            await self._check_limits(added_volume_bytes)
        except (BudgetExceeded, LimitExceeded) as error:
            message = f"the databases of {self._app.name} do not fit, so nothing was restored: {error.message}"
            raise Conflict(message, hint=error.hint) from error

    async def _check_limits(self, added_volume_bytes: int) -> None:
        store = self._store
        app = await tables.APPS.get(store, self._app.id) or self._app
        apps = [*(await tables.APPS.list(store)).readable.values()]
        apps += [deleted.app for deleted in (await tables.TRASH.list(store)).readable.values()]
        old_ids = {other.id for other in apps if other.team_id == app.team_id}
        new_ids = old_ids | {app.id} if app.team_id else set()
        before = await self._inventory.read()
        after = copy_inventory(before)
        for new in map(self._new_resource, self._dumped):
            if new.memory_bytes:
                maximum = await tables.JOB_MAXIMUM.get(store) or DEFAULT_JOB_MAXIMUM
                usage.check_job_maximum("the server", maximum, Resources(memory_bytes=new.memory_bytes))
            previous = copy_inventory(after)
            add_resource(after, app, new, (), math.inf)
            usage.check_database_ports(previous, after, new_ids)
        needed = usage.database_usage(after, new_ids)
        if needed == usage.database_usage(before, new_ids) or not app.team_id:
            return
        team = await tables.TEAMS.get(store, app.team_id)
        if team and await tables.QUOTAS.get(store, app.team_id):
            status = await self._client.quota(team.name)
            used = usage.Amounts(status.usage)
            # The removed databases of a purged app count again once it exists.
            added = needed - usage.database_usage(before, old_ids) + usage.Amounts(disk_bytes=added_volume_bytes)
            usage.check_quota(team.name, status.quota, used, used + added)

    async def load(self, entries: ArchiveEntries) -> dict[str, str]:
        """Create and load the databases. Return each new resource's final variable. Raises `ServiceError`."""
        pending, variables = {}, {}
        for resource in self._dumped:
            try:
                name = (await self._client.create(self._app.id, self._new_resource(resource))).name
            except (BudgetExceeded, LimitExceeded) as error:
                hint = f"the app stays stopped; raise the quota or purge unused databases, then {_RETRY_HINT}"
                raise Unavailable(f"database {resource.name} does not fit ({error.message})", hint=hint) from error
            pending[dump_entry(resource.name)], variables[name] = name, resource.attachments[self._app.id]
        if failures := await self._client.wait_until_ready(variables):
            raise Unavailable("; ".join(f"database {name} did not start ({text})" for name, text in failures.items()))
        async for entry, chunks in without_blocking(entries):
            if name := pending.pop(entry, ""):
                print_line(f"Loading database {name}")
                try:
                    await self._client.load(self._app.id, name, chunks)
                except ServiceError as error:
                    raise Unavailable(f"database {name} was not loaded ({error.message})") from error
        if pending:
            raise Invalid("the backup file changed while it was being read", hint=_RETRY_HINT)
        cache_variables = {resource.attachments[self._app.id] for resource in self._dumped if resource.is_cache}
        for name in (name for name, variable in variables.items() if variable not in cache_variables):
            await self._client.request_backup(name)
        return variables

    def _new_resource(self, resource: Resource) -> NewResource:
        appliance = self._saved.appliances[resource.appliance]
        digest = hashlib.sha256(f"{self._backup_id}/{resource.name}".encode()).hexdigest()
        return NewResource(
            provider=resource.provider,
            variable=f"RESTORING_{digest[:12].upper()}_URL",
            is_dedicated=not appliance.is_shared,
            memory_bytes=0 if appliance.is_shared else appliance.memory_bytes,
            volume_bytes=0 if appliance.is_shared else appliance.volume_bytes,
            is_cache=resource.is_cache,
            extensions=appliance.extensions,
        )

    async def attach(self, variables: Mapping[str, str]) -> None:
        """Attach all loaded resources in one transaction, and add the volume backup policies that the app lacks.

        Raises `Conflict` if one of the resources was removed in the meantime.
        """
        app = self._app

        def switch(inventory: Inventory) -> dict[str, str]:
            for name in variables:
                if name not in inventory.resources or app.id not in inventory.resources[name].attachments:
                    raise Conflict(f"resource {name} was removed during the restore", hint=_RETRY_HINT)
            for key, policy in self._saved.volume_policies.items():
                if policy.app_id == app.id:
                    inventory.volume_policies.setdefault(key, policy)
            moved = switch_variables(inventory, app.id, variables)
            for name in moved:
                mark_spare(inventory, name, app.id, is_spare=True)
            return moved

        displaced = await self._inventory.update(switch)
        for name, variable in variables.items():
            print_line(f"{variable} now refers to the restored database {name}")
        for name, variable in displaced.items():
            print_line(f"{name} is unchanged, and is now attached as {variable}. `flynn resource remove` removes it")
        await self._warn_of_other_users(variables)

    async def _warn_of_other_users(self, variables: Mapping[str, str]) -> None:
        """Name the apps that share one of the app's databases, now or in the backup. They keep their current data."""
        inventory = await self._inventory.read()
        names_by_variable = {variable: name for name, variable in variables.items()}
        for saved in self._dumped:
            name = names_by_variable[saved.attachments[self._app.id]]
            of_former_users = (attached_as(inventory, *attachment) for attachment in saved.attachments.items())
            old = [*splits.spare_resources(inventory, self._app.id, saved.provider), *filter(None, of_former_users)]
            for line in split_warning(await splits.switch_remedies(self._store, inventory, old, name)):
                print_line(line)

    async def resources_without_dumps(self) -> dict[str, bool]:
        """Return the resources without a dump, and for each whether the app already has one under that variable."""
        inventory, app_id = await self._inventory.read(), self._app.id
        return {
            resource.name: attached_as(inventory, app_id, resource.attachments[app_id]) is not None
            for resource in self._resources
            if resource not in self._dumped
        }

    def outdated_variables(self, env: Mapping[str, str]) -> list[str]:
        """Return the variables in `env` into which a user has copied the credentials of an original database."""
        passwords = [login.password for resource in self._dumped for login in resource.database.all_logins]
        overridden = {resource.attachments[self._app.id] for resource in self._resources}
        return sorted(name for name in env.keys() - overridden if any(password in env[name] for password in passwords))
