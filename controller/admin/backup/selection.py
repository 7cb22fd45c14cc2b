"""Select the store records for a backup, by each table's owner and backup policy.

A record is omitted only on evidence. An unreadable record and a key of no known table are saved as they are.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from controller import tables
from controller.admin.backup.inventory import inventory_values, portable_inventory, readable_inventory
from controller.model.apps import is_system
from controller.state.owned_records import owning_app_id
from discovery.errors import RecordUnreadable
from discovery.kit.table import CUSTOM, OMIT, Owner
from discovery.types import KeyValue
from hostd.tables import VOLUMES
from hostd.types.volumes import VolumeRecord


class BackupRecord(msgspec.Struct, frozen=True):
    """A store key and its value."""

    key: str
    value: bytes


def portable_records(items: Sequence[KeyValue]) -> list[BackupRecord]:
    """Return the records that are valid on another cluster.

    This excludes keys with a lease, and the records of deleted apps, forks, system apps and appliances. Users, keys and
    other apps that only refer to such an app remain.
    """
    omitted_ids = _omitted_owner_ids(items)
    records = [BackupRecord(item.key, item.value) for item in items if _is_saved_unchanged(item, omitted_ids)]
    inventory = portable_inventory(readable_inventory(items), tables.APPS.decode_all(records).names())
    return records + [BackupRecord(key, value) for key, value in inventory_values(inventory).items()]


def _omitted_owner_ids(items: Sequence[KeyValue]) -> set[str]:
    """Return the IDs of the deleted apps, forks, system apps and appliances, and of their deployments."""
    apps = tables.APPS.decode_all(items)
    ids = (tables.TRASH.decode_all(items).names() | tables.TOMBSTONES.decode_all(items).names()) - apps.names()
    ids |= {id for id, app in apps.readable.items() if is_system(app) or app.fork}
    ids |= {appliance.id for appliance in tables.APPLIANCES.decode_all(items).readable.values()}
    outputs = tables.BOOTSTRAP_OUTPUTS.decode_all(items).readable
    ids |= {output["id"] for step, output in outputs.items() if step.startswith("app-")}
    deployments = tables.DEPLOYMENTS.decode_all(items).readable
    return ids | {id for id, deployment in deployments.items() if deployment.app_id in ids}


def _is_saved_unchanged(item: KeyValue, omitted_ids: Collection[str]) -> bool:
    table = tables.CATALOG.table_of(item.key)
    if item.lease or (table is not None and table.backup is OMIT):
        return False
    if table is None:
        return not any(part in omitted_ids for part in item.key.split("/"))
    name = item.key.removeprefix(table.prefix)
    if table.owner in (Owner.APP, Owner.DEPLOYMENT, Owner.APPLIANCE) and table.owner_id(name) in omitted_ids:
        return False
    if table is tables.BOOTSTRAP_OUTPUTS and name.startswith("app-"):
        return False
    try:
        record = table.decode(name, item.value)
    except RecordUnreadable:
        return True
    app_id = record if table is tables.APP_NAMES else owning_app_id(table, name, record)
    return table.backup is not CUSTOM and app_id not in omitted_ids


def volumes_by_entry(records: Sequence[BackupRecord]) -> dict[str, VolumeRecord]:
    """Return the readable volumes that hold data, keyed by their entry name in the archive, `volumes/APP/NAME`."""
    volumes = VOLUMES.decode_all(records).readable.values()
    return {f"volumes/{volume.app_name}/{volume.name}": volume for volume in volumes if volume.has_data}
