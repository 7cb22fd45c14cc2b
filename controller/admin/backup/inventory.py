"""Select the resource records for a backup, and adapt them to the cluster that they are restored on.

A backup holds each database as a logical dump, which does not depend on the number or the identity of the members. It
holds no appliance's volumes and no repositories, so the restored appliances start with neither.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.registry import find_provider
from controller.model.resources import BACKUP_PROVIDER, Appliance, Inventory, Resource, Verification
from controller.state.resources.records import attached_as, own_variable
from discovery.kit.table import StoredItem, Table


def omission_reason(resource: Resource) -> str:
    """Return the reason to omit an app's resource from a backup, or an empty string to include it.

    An unfinished copy is included if it is an app's main database. Its dump is then reported as missing, so that the
    app is not restored as if it had no database. The same applies to any database that is being recovered in place.
    """
    if resource.database.state != "active":
        return "it was removed"
    if resource.rollback:
        return "it belongs to an unfinished rollback"
    is_copy = resource.source and not resource.withheld_logins
    if is_copy and find_provider(resource.provider).variable not in resource.attachments.values():
        return "it is an unfinished copy"
    return ""


def portable_inventory(inventory: Inventory, app_ids: Collection[str]) -> Inventory:
    """Return the records of the given apps, without anything that refers to this cluster's nodes or repositories."""
    portable = Inventory()
    for name, resource in inventory.resources.items():
        attachments = {id: variable for id, variable in resource.attachments.items() if id in app_ids}
        if resource.provider == BACKUP_PROVIDER or not attachments or omission_reason(resource):
            continue
        portable.resources[name] = replace(resource, attachments=attachments, last_app_id="")
        if resource.appliance not in inventory.appliances:  # Its record is unreadable.
            continue
        portable.appliances[resource.appliance] = portable_appliance(inventory.appliances[resource.appliance])
    for key, policy in inventory.volume_policies.items():
        if policy.app_id in app_ids:
            portable.volume_policies[key] = replace(policy, repository="")
    return portable


def portable_appliance(appliance: Appliance) -> Appliance:
    """Return an appliance without its members, repositories and requests."""
    return replace(
        appliance,
        members={},
        last_member=0,
        preferred_host_id="",
        repository="",
        former_repository="",
        former_windows=msgspec.UNSET,
        backup_request="",
        verification_request="",
        restart_request="",
        waiting_reason="",
        verification=Verification(),
        seed=msgspec.UNSET,
    )


def readable_inventory(items: Sequence[StoredItem]) -> Inventory:
    """Decode the readable resource records among the items."""
    return Inventory(
        resources=tables.RESOURCES.decode_all(items).readable,
        appliances=tables.APPLIANCES.decode_all(items).readable,
        volume_policies=tables.VOLUME_POLICIES.decode_all(items).readable,
    )


def inventory_values(inventory: Inventory) -> dict[str, bytes]:
    """Return the store keys and values from which `readable_inventory` reads these records."""
    by_table: dict[Table[Any], Mapping[str, object]] = {
        tables.RESOURCES: inventory.resources,
        tables.APPLIANCES: inventory.appliances,
        tables.VOLUME_POLICIES: inventory.volume_policies,
    }
    return {table.key(name): table.encode(record) for table in by_table for name, record in by_table[table].items()}


def restorable_inventory(saved: Inventory, names: Collection[str], new_id: Callable[[], str]) -> Inventory:
    """Return the named resources and their appliances.

    Each appliance gets a new ID, and with it a new app and Patroni scope. A member of the old cluster that is still
    running can therefore never join it. Ports and logins stay the same, because users may have copied the URLs.
    """
    resources = {name: saved.resources[name] for name in names}
    appliance_names = {resource.appliance for resource in resources.values()}
    appliances = {name: replace(saved.appliances[name], id=new_id()) for name in sorted(appliance_names)}
    return Inventory(resources=resources, appliances=appliances)


def switch_variables(inventory: Inventory, app_id: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Attach an app's resources under the variables in `variables`, which is keyed by resource name.

    Another resource that has one of these variables is moved to an unused variable. Return the new variables of the
    moved resources, by resource name.
    """
    used = {*variables.values(), *(resource.attachments.get(app_id) for resource in inventory.resources.values())}
    displaced = {}
    for variable in variables.values():
        if (holder := attached_as(inventory, app_id, variable)) and holder.name not in variables:
            names = itertools.chain([holder.name], (f"{holder.name}-old-{n}" for n in itertools.count(1)))
            displaced[holder.name] = next(candidate for candidate in map(own_variable, names) if candidate not in used)
            used.add(displaced[holder.name])
    for name, variable in {**displaced, **variables}.items():
        resource = inventory.resources[name]
        inventory.resources[name] = replace(resource, attachments=resource.attachments | {app_id: variable})
    return displaced
