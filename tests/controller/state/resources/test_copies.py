"""The limits of a copy, and when it may run scheduled work."""

from __future__ import annotations

import pytest

from controller.appliances.providers.registry import find_provider
from controller.model.resources import CopySource, Inventory, NewResource
from controller.state.resources import records
from controller.state.resources.service import _with_room_for_source
from tests.controller.state.resources.inventories import add_resource

SOURCE = CopySource(resource="shop-db")


@pytest.mark.parametrize(("requested_bytes", "memory_bytes"), [(0, 2**32), (2**28, 2**28)])
def test_copy_has_the_limits_of_a_larger_source_by_default(requested_bytes: int, memory_bytes: int) -> None:
    inventory, new = Inventory(), NewResource(provider="redis", source=SOURCE, memory_bytes=requested_bytes)
    add_resource(
        inventory, records.add_appliance(inventory, "redis", memory_bytes=2**32, volume_bytes=2**40), "shop-db"
    )
    new = _with_room_for_source(inventory, find_provider("redis"), new, 2**30)
    assert (new.memory_bytes, new.volume_bytes) == (memory_bytes, 2**40)


@pytest.mark.parametrize(
    ("variable", "source", "is_spare"),
    [("SHOP_MYSQL_2_URL", None, True), ("B_URL", SOURCE, True), ("B_URL", None, False)],
)
def test_copy_is_spare_until_it_is_filled_and_chosen(variable: str, source: CopySource | None, is_spare: bool) -> None:
    inventory = Inventory()
    original, copy = (records.add_appliance(inventory, "mysql") for _ in range(2))
    add_resource(inventory, original, "shop-db", attachments={"shop": "DATABASE_URL"})
    add_resource(inventory, copy, "shop-mysql-2", attachments={"shop": variable}, source=source)
    assert [records.is_spare(inventory, item) for item in (original, copy)] == [False, is_spare]
