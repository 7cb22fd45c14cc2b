"""Read and change the records of resources, and read the reports of appliance jobs.

All records change through `InventoryStore.update`, under one optimistic lock. The same transaction writes each app's
resource variables, which are the scheduler's only input about resources.

An appliance's jobs can write only below `appliance_prefix` and `patroni_prefix`. The controller reads its own records
from there only to keep what it has published.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.registry import PROVIDER_NAMES, find_provider
from controller.appliances.store_keys import INVENTORY_PREFIX, appliance_prefix
from controller.model.cluster import BucketAccess
from controller.model.history import EntryKind
from controller.model.resources import (
    BACKUP_PROVIDER,
    Appliance,
    ApplianceStatus,
    BackupHistory,
    DatabaseStatus,
    ImageStatus,
    Inventory,
    Resource,
    VolumeBackupPolicy,
    database_digest,
)
from controller.state import history_records
from controller.state.bucket import read_bucket
from controller.state.resources import records
from discovery.client import Store, compare_revision
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.table import Listing, Table, Transaction, transact
from discovery.types import KeyValue, Put
from hostd.tables import INTERNAL_ROUTES

T = TypeVar("T")
INVENTORY_TABLES: tuple[Table[Any], ...] = (tables.RESOURCES, tables.APPLIANCES, tables.VOLUME_POLICIES)


def resource_url(inventory: Inventory, resource: Resource) -> str:
    """Return the URL of a resource, with its password."""
    return find_provider(resource.provider).url(resource.database, inventory.appliances[resource.appliance].port)


def with_app_logins(resource: Resource) -> Resource:
    """Return a resource with the logins that its apps know, which a recovery withholds from the server."""
    logins = resource.withheld_logins or resource.database.logins
    return replace(resource, database=replace(resource.database, logins=logins), withheld_logins=UNSET)


def app_variables(inventory: Inventory) -> dict[str, dict[str, str]]:
    """Return, by app ID, the variables that the attached resources set."""
    variables: dict[str, dict[str, str]] = {}
    for resource in inventory.resources.values():
        for app_id, variable in resource.attachments.items():
            provider, url = find_provider(resource.provider), resource_url(inventory, with_app_logins(resource))
            extra = provider.client_env(url) if variable == provider.variable else {}
            variables.setdefault(app_id, {}).update({**extra, variable: url})
    return variables


def cached_inventory(informers: Informers) -> Inventory:
    """Return a copy of the watched records. `INVENTORY_TABLES` must be watched together, and be synced."""
    return _assemble(*(Listing(cache.readable, cache.unreadable) for cache in map(informers.of, INVENTORY_TABLES)))


def _assemble(
    resources: Listing[Resource], appliances: Listing[Appliance], policies: Listing[VolumeBackupPolicy]
) -> Inventory:
    """Combine the tables. A record that decodes but cannot be used counts as unreadable."""
    inventory = Inventory(
        volume_policies=dict(policies.readable),
        unreadable_resources=dict(resources.unreadable),
        unreadable_appliances=dict(appliances.unreadable),
        unreadable_policies=dict(policies.unreadable),
    )
    for name, appliance in sorted(appliances.readable.items()):
        if appliance.name == name and appliance.provider in (*PROVIDER_NAMES, BACKUP_PROVIDER):
            inventory.appliances[name] = appliance
        else:
            inventory.unreadable_appliances[name] = _unusable(tables.APPLIANCES.key(name), "name or provider")
    for name, resource in sorted(resources.readable.items()):
        server = inventory.appliances.get(resource.appliance)
        is_in_bucket = resource.provider == BACKUP_PROVIDER and not resource.appliance
        has_location = is_in_bucket or (server is not None and server.provider == resource.provider)
        if resource.name == name and resource.database.logins and has_location:
            inventory.resources[name] = resource
        else:
            own_error = _unusable(tables.RESOURCES.key(name), "name, appliance or login")
            inventory.unreadable_resources[name] = inventory.unreadable_appliances.get(resource.appliance, own_error)
    return inventory


def _unusable(key: str, fields: str) -> RecordUnreadable:
    hint = f"as root on a node, inspect it with `hostd discovery get {key}`, and repair it with `hostd discovery put`"
    return RecordUnreadable(f"the record {key} has no valid {fields}", hint=hint, key=key)


def copy_inventory(inventory: Inventory) -> Inventory:
    """Return a copy whose tables can be changed."""
    return replace(
        inventory,
        resources=dict(inventory.resources),
        appliances=dict(inventory.appliances),
        volume_policies=dict(inventory.volume_policies),
    )


def changed_names(before: Mapping[str, T], after: Mapping[str, T]) -> list[str]:
    """Return the keys that were added, changed or removed."""
    return [name for name in {**before, **after} if before.get(name) != after.get(name)]


async def _write_changes(
    transaction: Transaction, table: Table[T], before: Mapping[str, T], after: Mapping[str, T]
) -> None:
    for name in changed_names(before, after):
        if name in after:
            await transaction.put(table, name, after[name])
        else:
            transaction.delete(table, name)


async def _write_variables(transaction: Transaction, before: Inventory, after: Inventory) -> None:
    """Update the apps' variables. Those that no readable resource explains are neither removed nor replaced."""
    old, new = app_variables(before), app_variables(after)
    for app_id in changed_names(old, new) if before.unreadable_resources else ():
        stored = await transaction.get(tables.RESOURCE_ENV, app_id) or {}
        frozen = {name: value for name, value in stored.items() if name not in old.get(app_id, {})}
        if frozen.keys() & new.get(app_id, {}).keys():
            raise next(iter(before.unreadable_resources.values()))
        if frozen:
            new[app_id] = frozen | new.get(app_id, {})
    await _write_changes(transaction, tables.RESOURCE_ENV, old, new)


async def _record_switches(transaction: Transaction, before: Inventory, after: Inventory) -> None:
    """Add each variable that refers to another database to its app's history."""
    names = changed_names(before.resources, after.resources)
    changed = [
        inventory.resources[name] for inventory in (before, after) for name in names if name in inventory.resources
    ]
    for app_id in sorted({id for resource in changed for id in resource.attachments}):
        old, new = records.databases_of(before, app_id), records.databases_of(after, app_id)
        entries = [
            history_records.entry(EntryKind.DATABASE, variable, new.get(variable, ""), old.get(variable, ""))
            for variable in changed_names(old, new)
        ]
        with suppress(RecordUnreadable):
            if entries and (app := await transaction.get(tables.APPS, app_id)) and not app.fork:
                await history_records.record(transaction, app_id, *entries)


def is_applied(resource: Resource, status: ApplianceStatus) -> bool:
    """Return whether the server has applied the current state of a resource's database."""
    return status.databases.get(resource.database.name, DatabaseStatus()).digest == database_digest(resource.database)


def _decode(items: Sequence[KeyValue]) -> Inventory:
    return _assemble(*(table.decode_all(items) for table in INVENTORY_TABLES))


class InventoryStore:
    """The resource records of one cluster. Methods raise `Unavailable` if the store is unreachable.

    The restore of a cluster does not set `records_history`, because it adds an app's databases in several steps.
    """

    def __init__(self, store: Store, *, records_history: bool = True) -> None:
        self._store = store
        self._records_history = records_history

    async def read(self) -> Inventory:
        """Return all records, as of one revision."""
        inventory = _decode((await self._store.range(INVENTORY_PREFIX)).items)
        if inventory.unreadable_appliances:
            await self.load_routed_ports(inventory)
        return inventory

    async def load_routed_ports(self, inventory: Inventory) -> None:
        """Look up the ports of the appliances that have a route, but no readable record."""
        for port, name in (await INTERNAL_ROUTES.list(self._store)).readable.items():
            if name not in inventory.appliances and port.isdecimal():
                inventory.routed_ports[name] = int(port)

    async def reserve_port(self, appliance: Appliance) -> None:
        """Keep later updates from assigning the port of an appliance whose record is yet to be added."""
        await INTERNAL_ROUTES.put(self._store, str(appliance.port), appliance.name)

    async def update(self, change: Callable[[Inventory], T]) -> T:
        """Let `change` modify a copy of all records, store the changes atomically and return its result.

        `change` is called again after a concurrent update. Raises `TransactionFailed` if that keeps happening, and
        `RecordUnreadable` if the change would replace an unreadable record or one of its variables.
        """

        async def apply(inventory: Inventory) -> T:
            return change(inventory)

        return await self.update_async(apply)

    async def update_async(self, change: Callable[[Inventory], Awaitable[T]]) -> T:
        """Like `update`, for a change that reads further state."""
        return await transact(self._store, lambda transaction: self.update_in(transaction, change))

    async def update_in(self, transaction: Transaction, change: Callable[[Inventory], Awaitable[T]]) -> T:
        """Add the writes of `update_async` to a transaction that also changes other records."""
        items, version_key = (await self._store.range(INVENTORY_PREFIX)).items, tables.INVENTORY_VERSION.key()
        version = next((item.mod_revision for item in items if item.key == version_key), 0)
        before = _decode(items)
        await self.load_routed_ports(before)
        after = copy_inventory(before)
        result = await change(after)
        if after != before:
            transaction.require(compare_revision(version_key, version))
            transaction.add(Put(version_key, b""))
            await _write_changes(transaction, tables.RESOURCES, before.resources, after.resources)
            await _write_changes(transaction, tables.APPLIANCES, before.appliances, after.appliances)
            await _write_changes(transaction, tables.VOLUME_POLICIES, before.volume_policies, after.volume_policies)
            await _write_variables(transaction, before, after)
            if self._records_history:
                await _record_switches(transaction, before, after)
        return result

    async def status(self, appliance_id: str) -> ApplianceStatus:
        """Return the readable reports of an appliance's jobs."""
        items = (await self._store.range(appliance_prefix(appliance_id))).items
        members, histories = tables.MEMBER_REPORTS.decode_all(items), tables.BACKUP_HISTORIES.decode_all(items)
        listed = tables.DATABASE_STATUSES.decode_all(items).readable.get(f"{appliance_id}/databases", {})
        separate = tables.DATABASE_REPORTS.decode_all(items).readable
        copies = tables.COPY_SETS.decode_all(items)
        history = histories.readable.get(f"{appliance_id}/backups", BackupHistory())
        windows = tables.BACKUP_WINDOWS.decode_all(items).readable.get(f"{appliance_id}/windows", [])
        windows = [window for window in windows if window.repository == history.repository]
        return ApplianceStatus(
            members={int(name.rpartition("/")[2]): report for name, report in members.readable.items()},
            databases=listed | {name.rpartition("/")[2]: report for name, report in separate.items()},
            history=replace(history, earlier_windows=tuple(windows) or UNSET),
            copies=copies.readable.get(f"{appliance_id}/copies"),
            is_complete=not copies.unreadable and not members.unreadable and not histories.unreadable,
            seed=tables.SEED_REPORTS.decode_all(items).readable.get(f"{appliance_id}/seed"),
        )

    async def image(self, name: str) -> ImageStatus:
        """Return the build state of an on-demand image. Raises `RecordUnreadable`."""
        return await tables.APPLIANCE_IMAGES.get(self._store, name) or ImageStatus()

    async def set_image(self, name: str, status: ImageStatus) -> None:
        """Store the build state of an on-demand image."""
        await tables.APPLIANCE_IMAGES.put(self._store, name, status)

    async def bucket(self) -> BucketAccess | None:
        """Return the cluster's S3 bucket, if it has one."""
        return await read_bucket(self._store)
