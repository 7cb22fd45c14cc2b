"""Read and change the records of resources, and read the reports of appliance jobs.

All records change through `InventoryStore.update`, under one optimistic lock. The same transaction writes each app's
resource variables, which are the scheduler's only input about resources.

An appliance's jobs can write only below `appliance_prefix` and `patroni_prefix`. The controller never reads its own
records from there.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar

import msgspec

from controller.model.resources import (
    ApplianceStatus,
    BackupHistory,
    DatabaseStatus,
    ImageStatus,
    Inventory,
    MemberReport,
    Resource,
    database_digest,
)
from controller.resources.providers.registry import find_provider
from controller.resources.store_keys import (
    APPLIANCE_DATA_PREFIX,
    IMAGES_PREFIX,
    INVENTORY_PREFIX,
    INVENTORY_VERSION_KEY,
    appliance_prefix,
)
from controller.state import keyspace
from controller.state.bucket import read_bucket
from controller.state.store import CAS_ATTEMPTS_MAX
from controller.types import BucketAccess
from discovery.client import Store, compare_revision
from discovery.types import Delete, KeyValue, Put, WriteOperation
from discovery.wire.errors import Conflict

log = logging.getLogger(__name__)
T = TypeVar("T")


def resource_url(inventory: Inventory, resource: Resource) -> str:
    """Return the URL of a resource, with its password."""
    return find_provider(resource.provider).url(resource.database, inventory.appliances[resource.appliance].port)


def app_variables(inventory: Inventory) -> dict[str, dict[str, str]]:
    """Return, by app ID, the variables that the attached resources set."""
    variables: dict[str, dict[str, str]] = {}
    for resource in inventory.resources.values():
        for app_id, variable in resource.attachments.items():
            provider, url = find_provider(resource.provider), resource_url(inventory, resource)
            extra = provider.client_env(url) if variable == provider.variable else {}
            variables.setdefault(app_id, {}).update({**extra, variable: url})
    return variables


def decode_inventory(items: Iterable[tuple[str, bytes]]) -> Inventory:
    """Decode the records among the given keys and values."""
    tables: dict[str, dict[str, Any]] = {table: {} for table in Inventory.__struct_fields__}
    for key, value in items:
        table, _, name = key.removeprefix(INVENTORY_PREFIX).partition("/")
        if key.startswith(INVENTORY_PREFIX) and table in tables:
            tables[table][name] = msgspec.json.decode(value)
    return msgspec.convert(tables, Inventory, str_keys=True)


def _encode_inventory(inventory: Inventory) -> dict[str, bytes]:
    records: dict[str, object] = {
        f"{INVENTORY_PREFIX}{table}/{name}": record
        for table in Inventory.__struct_fields__
        for name, record in getattr(inventory, table).items()
    }
    records |= {keyspace.resource_env(app_id): env for app_id, env in app_variables(inventory).items()}
    return {key: msgspec.json.encode(record) for key, record in records.items()}


def is_applied(resource: Resource, status: ApplianceStatus) -> bool:
    """Return whether the server has applied the current state of a resource's database."""
    return status.databases.get(resource.database.name, DatabaseStatus()).digest == database_digest(resource.database)


class InventoryStore:
    """The resource records of one cluster. Methods raise `Unavailable` if the store is unreachable."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def read(self) -> Inventory:
        """Return all records, as of one revision."""
        return decode_inventory((item.key, item.value) for item in (await self._store.range(INVENTORY_PREFIX)).items)

    async def update(self, change: Callable[[Inventory], T]) -> T:
        """Let `change` modify a copy of all records, store the changes atomically and return its result.

        `change` is called again after a concurrent update. Raises `Conflict` if that keeps happening.
        """

        async def apply(inventory: Inventory) -> T:
            return change(inventory)

        return await self.update_async(apply)

    async def update_async(self, change: Callable[[Inventory], Awaitable[T]]) -> T:
        """Like `update`, for a change that reads further state."""
        for _ in range(CAS_ATTEMPTS_MAX):
            items = (await self._store.range(INVENTORY_PREFIX)).items
            version = next((item.mod_revision for item in items if item.key == INVENTORY_VERSION_KEY), 0)
            inventory = decode_inventory((item.key, item.value) for item in items)
            before = _encode_inventory(inventory)
            result = await change(inventory)
            after = _encode_inventory(inventory)
            writes: list[WriteOperation] = [Delete(key) for key in before.keys() - after.keys()]
            writes += [Put(key, value) for key, value in after.items() if before.get(key) != value]
            guard = compare_revision(INVENTORY_VERSION_KEY, version)
            if not writes or (await self._store.txn([guard], [*writes, Put(INVENTORY_VERSION_KEY, b"")])).succeeded:
                return result
        raise Conflict("the resources are being modified concurrently", retry=True)

    async def status(self, appliance_id: str) -> ApplianceStatus:
        """Return the reports of an appliance's jobs."""
        items = (await self._store.range(appliance_prefix(appliance_id))).items
        return _decode_statuses(items).get(appliance_id, ApplianceStatus())

    async def statuses(self) -> dict[str, ApplianceStatus]:
        """Return the reports of all appliances, by ID."""
        return _decode_statuses((await self._store.range(APPLIANCE_DATA_PREFIX)).items)

    async def image(self, name: str) -> ImageStatus:
        """Return the build state of an on-demand image."""
        item = await self._store.get(IMAGES_PREFIX + name)
        return msgspec.json.decode(item.value, type=ImageStatus) if item else ImageStatus()

    async def set_image(self, name: str, status: ImageStatus) -> None:
        """Store the build state of an on-demand image."""
        await self._store.put(IMAGES_PREFIX + name, msgspec.json.encode(status))

    async def bucket(self) -> BucketAccess | None:
        """Return the cluster's S3 bucket, if it has one."""
        return await read_bucket(self._store)


def _decode_statuses(items: Iterable[KeyValue]) -> dict[str, ApplianceStatus]:
    statuses: dict[str, ApplianceStatus] = {}
    for item in items:
        appliance_id, *path = item.key.removeprefix(APPLIANCE_DATA_PREFIX).split("/")
        status = statuses.setdefault(appliance_id, ApplianceStatus())
        try:
            match path:
                case ["members", number]:
                    status.members[int(number)] = msgspec.json.decode(item.value, type=MemberReport)
                case ["databases"]:
                    status.databases = msgspec.json.decode(item.value, type=dict[str, DatabaseStatus])
                case ["backups"]:
                    status.history = msgspec.json.decode(item.value, type=BackupHistory)
        except (ValueError, msgspec.MsgspecError) as error:
            log.warning("ignoring the malformed report %r: %s", item.key, error)
    return statuses
