"""Names, limits and state changes of resource records."""

from __future__ import annotations

import pytest

from controller.appliances.providers.registry import server_provider
from controller.model.errors import ResourceNotFound
from controller.model.resources import RETENTION_S, Inventory
from controller.state.resources import records
from discovery.wire.errors import Invalid
from hostd.types.limits import MIB
from hostd.types.volumes import VOLUME_MAX_BYTES
from tests.controller.state.resources.inventories import add_appliance, add_resource


@pytest.mark.parametrize("variable", ["", "PATH", "_URL", "database_URL", "A_URL\n", "A=B_URL", "A" * 101 + "_URL"])
def test_invalid_variable_is_refused(variable: str) -> None:
    with pytest.raises(Invalid):
        records.check_variable(variable)


@pytest.mark.parametrize("limits", [(-1, 0), (255 * MIB, 0), (0, -1), (0, 511 * MIB), (0, VOLUME_MAX_BYTES + 1)])
def test_limits_out_of_range_are_refused(limits: tuple[int, int]) -> None:
    with pytest.raises(Invalid):
        records.check_limits(*limits)


def test_default_and_smallest_limits_are_accepted() -> None:
    records.check_limits(0, 0)
    records.check_limits(256 * MIB, 512 * MIB)


def test_name_of_a_removed_resource_is_not_reused() -> None:
    inventory = Inventory()
    inventory.resources["my-db"] = records.disabled(add_resource(inventory, add_appliance(inventory), "my-db"))
    name = records.unused_name(inventory, "my-db")
    assert (name, records.own_variable(name)) == ("my-db-2", "MY_DB_2_URL")


def test_appliances_share_no_port_or_password() -> None:
    inventory = Inventory()
    first, second = add_appliance(inventory), add_appliance(inventory)
    assert first.port != second.port
    assert first.secrets.admin_password != second.secrets.admin_password
    assert first.secrets.admin_password not in repr(inventory)


def test_repositories_and_deleted_resources_are_hidden() -> None:
    inventory = Inventory()
    inventory.resources["db"] = records.deleted(add_resource(inventory, add_appliance(inventory)))
    for name in ("db", records.add_repository(inventory, ""), "unknown"):
        with pytest.raises(ResourceNotFound):
            records.find_resource(inventory, name)


def test_resource_is_disabled_when_its_last_app_is_detached() -> None:
    inventory = Inventory()
    resource = add_resource(inventory, add_appliance(inventory), attachments={"shop": "A_URL", "blog": "B_URL"})
    resource = records.detached(resource, "shop")
    assert (resource.database.state, resource.expires_in_s) == ("active", 0)
    resource = records.detached(resource, "blog")
    assert (resource.database.state, resource.expires_in_s, resource.last_app_id) == ("disabled", RETENTION_S, "blog")


def test_appliance_with_a_recoverable_database_is_not_obsolete() -> None:
    inventory = Inventory()
    appliance = add_appliance(inventory, is_shared=True)
    inventory.resources["db"] = records.deleted(add_resource(inventory, appliance))
    assert records.is_obsolete(inventory, appliance)
    inventory.resources["other"] = records.disabled(add_resource(inventory, appliance, "other"))
    assert not records.is_obsolete(inventory, appliance)


@pytest.mark.parametrize(("node_mib", "expected_mib"), [(0, 1024), (950, 384), (1950, 768), (3900, 1024)])
def test_default_memory_follows_the_node(node_mib: int, expected_mib: int) -> None:
    assert records.default_memory_bytes(server_provider("postgres"), node_mib * MIB) == expected_mib * MIB
