"""Build resource records and observed members for tests that need no controller."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from msgspec.structs import replace

from controller.appliances.providers.base import LocalMember
from controller.model.cluster import BucketAccess
from controller.model.resources import Appliance, ApplianceStatus, DatabaseStatus, Inventory, Resource, database_digest
from controller.state.resources import records
from controller.state.resources.configs import appliance_config
from controller.state.resources.observed import ObservedMember
from hostd.types.limits import MIB

BUCKET = BucketAccess(url="https://s3.test/b", prefix="p", region="r", access_key_id="id", secret_access_key="key")


def member(number: int, role: str = "standby", **fields: Any) -> ObservedMember:
    """Return a member. Member 1 is on node `a`, member 2 on node `b`, and so on."""
    return ObservedMember(number=number, host_id="abcde"[number - 1], role=role, **fields)


def add_appliance(
    inventory: Inventory, *members: ObservedMember, provider: str = "postgres", **fields: Any
) -> Appliance:
    appliance = records.add_appliance(inventory, provider, **fields)
    hosts = {item.number: item.host_id for item in members}
    inventory.appliances[appliance.name] = replace(appliance, members=hosts, last_member=max(hosts, default=0))
    return inventory.appliances[appliance.name]


def add_resource(inventory: Inventory, appliance: Appliance, name: str = "db", **fields: Any) -> Resource:
    fields.setdefault("attachments", {"shop": "DATABASE_URL"})
    inventory.resources[name] = Resource(
        name=name, provider=appliance.provider, appliance=appliance.name, database=records.new_database(50), **fields
    )
    return inventory.resources[name]


def applied_status(resource: Resource) -> ApplianceStatus:
    """Return the report of a server that has applied the resource's current state."""
    return ApplianceStatus(
        databases={resource.database.name: DatabaseStatus(digest=database_digest(resource.database))}
    )


def local_member(directory: Path, store: Any = None, **config_fields: Any) -> LocalMember:
    """Return member 1 of an appliance with one database and a repository in `BUCKET`, as its job sees it."""
    inventory = Inventory()
    appliance = replace(add_appliance(inventory), repository=records.add_repository(inventory, ""))
    add_resource(inventory, appliance)
    (directory / "run").mkdir()
    return LocalMember(
        number=1,
        config=replace(appliance_config(inventory, appliance, BUCKET, {1: "192.0.2.1"}), **config_fields),
        store=store,
        data_dir=directory,
        run_dir=directory / "run",
        host_ip="192.0.2.1",
        ports=(5000, 5001),
        memory_bytes=1024 * MIB,
    )
