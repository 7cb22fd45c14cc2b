"""An unreadable record freezes its own database, and destroys nothing."""

from __future__ import annotations

import asyncio
import json
from functools import partial

import pytest
from msgspec.structs import replace

from controller import tables
from controller.loops.databases.planner import EXPIRY_INTERVAL_S
from controller.model.apps import App
from controller.model.resources import RETENTION_S, Appliance, Inventory
from controller.state.resources import records
from controller.state.resources.inventory import InventoryStore
from discovery.client import Store
from discovery.errors import RecordUnreadable
from hostd.client import NodeRecords
from hostd.tables import INTERNAL_ROUTES, PROBLEMS, VOLUMES
from tests.controller.loops.databases.support import ManagedServers, published_config
from tests.controller.loops.databases.support import servers as servers
from tests.controller.state.resources.inventories import add_appliance, add_resource


async def stored_state(store: Store) -> dict[str, bytes]:
    prefixes = ("/controller/inventory/", "/controller/desired/", "/appliances/", INTERNAL_ROUTES.prefix)
    return {item.key: item.value for prefix in prefixes for item in (await store.range(prefix)).items}


async def add_shared_server(servers: ManagedServers) -> Appliance:
    """Add a server with the database `db` of the app `shop`, and the database `neighbor`."""
    await servers.store.create_app(App(id="shop", name="shop"))
    appliance = await servers.add("neighbor", member_count=2)
    await servers.change(appliance, is_shared=True)
    await servers.inventory.update(partial(add_resource, appliance=appliance))
    await servers.report(appliance, 1, role="primary")
    return appliance


async def purge(servers: ManagedServers, name: str) -> None:
    await tables.RESOURCES.update(servers.store.raw, name, lambda resource: resource and records.deleted(resource))
    await asyncio.sleep(30)


async def test_new_leader_changes_nothing_for_an_unreadable_record_and_serves_other_databases(
    servers: ManagedServers,
) -> None:
    store = servers.store.raw
    await store.delete(tables.BUCKET.key())
    shared, dedicated, other = await add_shared_server(servers), await servers.add("own"), await servers.add("other")
    await asyncio.sleep(5)
    inventory = await servers.inventory.read()
    for key in (
        *map(tables.RESOURCES.key, ("db", "own", shared.repository)),
        *map(tables.APPLIANCES.key, inventory.appliances.keys() - {other.name}),
        *map(tables.APPS.key, ("shop", dedicated.id)),
        VOLUMES.key(f"{shared.id}.member-2"),
        tables.MEMBER_REPORTS.key(f"{shared.id}/members/1"),
        tables.APPLIANCE_IMAGES.key("postgres"),
    ):
        await servers.leader.aclose()
        before = await stored_state(store)
        stored = await store.get(key)
        assert stored
        await store.put(key, stored.value[:-1])
        await servers.start_leader()
        for request in (key, ""):
            await servers.change(other, backup_request=request)
            await asyncio.sleep(1)
            assert (await published_config(servers, other)).backup_request == request
        await servers.leader.aclose()
        await store.put(key, stored.value)
        assert (await stored_state(store), servers.host.stops) == (before, []), key


async def test_name_and_variable_of_an_unreadable_resource_stay_reserved(raw_store: Store) -> None:
    inventory = InventoryStore(raw_store)
    add = partial(add_resource, appliance=await inventory.update(add_appliance))
    await inventory.update(add)
    variables = await tables.RESOURCE_ENV.get(raw_store, "shop")
    await raw_store.put(tables.RESOURCES.key("db"), b"[]")
    for change in (partial(add, attachments={}), partial(add, name="second")):
        with pytest.raises(RecordUnreadable, match="resources/db"):
            await inventory.update(change)
    await inventory.update(partial(add, name="second", attachments={"shop": "SECOND_URL"}))
    assert {"DATABASE_URL", "SECOND_URL"} <= set(await tables.RESOURCE_ENV.get(raw_store, "shop") or ())
    await inventory.update(lambda current: current.resources.pop("second"))
    assert await tables.RESOURCE_ENV.get(raw_store, "shop") == variables


async def test_port_of_an_unreadable_appliance_is_not_reused(raw_store: Store) -> None:
    inventory = InventoryStore(raw_store)
    appliance = await inventory.update(add_appliance)
    await raw_store.put(tables.APPLIANCES.key(appliance.name), b"[]")
    with pytest.raises(RecordUnreadable):
        await inventory.update(add_appliance)
    await INTERNAL_ROUTES.put(raw_store, str(appliance.port), appliance.name)
    assert (await inventory.update(add_appliance)).port == appliance.port + 1


async def test_appliance_of_an_unknown_provider_is_frozen_and_reported(servers: ManagedServers) -> None:
    appliance = await servers.add("db")
    await tables.APPLIANCES.put(servers.store.raw, appliance.name, replace(appliance, provider="newer"))
    await servers.add("other")
    problems = await PROBLEMS.get(servers.store.raw, "resources") or []
    assert [problem.subject for problem in problems] == [tables.APPLIANCES.key(appliance.name)]
    assert (len(servers.jobs(appliance)), servers.host.stops) == (1, [])


async def test_each_tenant_gets_its_own_record(servers: ManagedServers) -> None:
    store, appliance = servers.store.raw, await add_shared_server(servers)
    databases = [item.database for item in (await servers.inventory.read()).resources_in(appliance)]
    assert len(databases) == 2
    assert (await published_config(servers, appliance)).databases == ()
    assert set((await tables.DATABASE_CONFIGS.list(store)).readable.values()) == set(databases)
    assert [volume.name for volume in await NodeRecords(store).volumes("one")] == ["member-1"]
    await purge(servers, "db")
    await servers.inventory.update(lambda current: current.resources.pop("db"))
    await asyncio.sleep(1)
    assert len((await tables.DATABASE_CONFIGS.list(store)).readable) == 1


async def test_more_removed_resources_than_fit_in_a_transaction_count_down(servers: ManagedServers) -> None:
    def add_removed(first: int, current: Inventory) -> None:
        for name in map(str, range(first, first + 65)):
            current.resources[name] = records.disabled(add_resource(current, appliance, name, attachments={}))

    appliance = await servers.add("db")
    await servers.report(appliance, 1, role="primary")
    for first in (0, 65):
        await servers.inventory.update(partial(add_removed, first))
    await asyncio.sleep(EXPIRY_INTERVAL_S + 5)
    times_s = [item.expires_in_s for item in (await servers.inventory.read()).resources.values() if item.expires_in_s]
    assert times_s == pytest.approx([RETENTION_S - EXPIRY_INTERVAL_S] * 130, abs=5)


@pytest.mark.parametrize("is_shared", [False, True])
async def test_server_outlives_the_loss_of_its_last_resource_record(servers: ManagedServers, is_shared: bool) -> None:
    store, appliance = servers.store.raw, await servers.add("db")
    await servers.change(appliance, is_shared=is_shared)
    config, lost = await published_config(servers, appliance), (await servers.inventory.read()).resources["db"]
    await tables.RESOURCES.delete(store, "db")
    await asyncio.sleep(60)
    assert (len(servers.jobs(appliance)), servers.host.stops) == (1, [])
    assert await published_config(servers, appliance) == config
    assert lost.database in (*config.databases, *(await tables.DATABASE_CONFIGS.list(store)).readable.values())
    (problem,) = await PROBLEMS.get(store, "resources") or []
    assert appliance.name in problem.message

    name = lost.database.name if is_shared else "none"
    database = {"name": name, "state": "deleted", "logins": [{"username": "", "password": ""}]}
    documented = {"name": "lost-db", "provider": "postgres", "appliance": appliance.name, "database": database}
    await store.put(tables.RESOURCES.key("lost-db"), json.dumps(documented).encode())
    await asyncio.sleep(5)
    assert await servers.store.is_purged(appliance.id)
    assert await PROBLEMS.get(store, "resources") is None


async def test_server_with_more_deleted_resources_than_fit_in_a_transaction_is_deleted(servers: ManagedServers) -> None:
    def add_deleted(names: list[str], current: Inventory) -> None:
        for name in names:
            current.resources[name] = records.deleted(add_resource(current, appliance, name, attachments={}))

    appliance, names = await servers.add("db"), [*map(str, range(130)), "db"]
    for batch in (names[:65], names[65:]):
        await servers.inventory.update(partial(add_deleted, batch))
    await asyncio.sleep(30)
    inventory = await servers.inventory.read()
    assert (inventory.appliances, inventory.resources_in(appliance), inventory.unreadable_resources) == ({}, [], {})


async def test_database_without_a_record_outlives_its_neighbors(servers: ManagedServers) -> None:
    store = servers.store.raw
    appliance = await add_shared_server(servers)
    await asyncio.sleep(5)
    lost = (await servers.inventory.read()).resources["db"]
    await tables.RESOURCES.delete(store, "db")
    await asyncio.sleep(5)
    await servers.leader.aclose()
    await servers.start_leader()
    await purge(servers, "neighbor")
    assert not await servers.store.is_purged(appliance.id)
    assert servers.host.stops == []
    assert any(
        f"keeps the database {lost.database.name}".encode() in item.value for item in (await store.range("/")).items
    )

    await tables.RESOURCES.put(store, "db", lost)
    await purge(servers, "db")
    assert await servers.store.is_purged(appliance.id)
