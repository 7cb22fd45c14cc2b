"""When a database without writes is reported, under which names, and with which other problems."""

from __future__ import annotations

import asyncio
import json

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller.appliances import store_keys
from controller.client.asynchronous import ControllerClient
from controller.loops.databases.problems import RESTART_SILENCE_S
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.endpoints.alerts import LIST_APP_PROBLEMS, LIST_PROBLEMS
from controller.model.resources import Appliance, Inventory, WriteFailure
from controller.server.cluster_status import set_draining
from hostd.types.cluster import Node
from tests.controller.loops.databases.test_manager import ManagedServers
from tests.controller.loops.databases.test_manager import servers as servers
from tests.controller.state.fleet.test_volumes import FakeCluster
from tests.controller.state.fleet.test_volumes import cluster as cluster
from tests.controller.state.resources.inventories import add_appliance, add_resource, applied_status
from tests.support.alert_receivers import HookReceiver
from tests.support.users import sign_in

OUTAGE = [("started", "database-down")]
REMAINING_S = 15
"""The time for the controller's part of the 30 s. A probe or a heartbeat needs up to 12 s to fail."""


async def add_server(
    servers: ManagedServers, *apps: str, hosts: tuple[str, ...] = ("one",), provider: str = "redis"
) -> Appliance:
    """Add a healthy server with the database `APP-db` for each app."""
    ids = {name: (await servers.client.create_app(NewApp(name=name))).id for name in apps}

    def add(inventory: Inventory) -> Appliance:
        appliance = add_appliance(inventory, provider=provider)
        appliance = replace(appliance, members=dict(enumerate(hosts, 1)), last_member=len(hosts))
        inventory.appliances[appliance.name] = appliance
        for name, id in ids.items():
            add_resource(inventory, appliance, f"{name}-db", attachments={id: "DATABASE_URL"})
        return appliance

    await servers.inventory.set_image("valkey", servers.image)
    appliance = await servers.inventory.update(add)
    status = applied_status((await servers.inventory.read()).resources[f"{apps[0]}-db"])
    await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + "databases", encode(status.databases))
    for number in appliance.members:
        await servers.report(appliance, number, role="primary" if number == 1 else "standby")
    await asyncio.sleep(10)
    return (await servers.inventory.read()).appliances[appliance.name]


async def events_after(hook: HookReceiver, delay_s: float) -> list[tuple[str, str]]:
    await asyncio.sleep(delay_s)
    return hook.events()


async def test_shared_outage_is_one_alert_and_each_tenant_sees_only_its_own_names(
    servers: ManagedServers, hook: HookReceiver
) -> None:
    appliance = await add_server(servers, "blog", "shop", provider="postgres")
    failures = (WriteFailure("volume-full"),)
    await servers.report(appliance, 1, role="primary", write_failures=failures, volume_used_percent=100)
    assert await events_after(hook, REMAINING_S) == OUTAGE
    text = json.loads(hook.requests[0][1])["text"]
    assert "blog-db of app blog, shop-db of app shop accepts no writes: its volume is full" in text
    assert ("100% of its volume" in text, appliance.name in text) == (True, False)
    grant = RoleGrant(role="viewer", app_id=(await servers.store.app("shop")).id)
    async with ControllerClient(servers.client.address, key=await sign_in(servers.controller, "alice", grant)) as api:
        for call in (LIST_PROBLEMS(), LIST_APP_PROBLEMS("shop")):
            problems = await api.send(call)
            assert problems[0].message == "Database shop-db of app shop accepts no writes."
            assert "blog" not in repr(problems)
    assert await events_after(hook, 40) == OUTAGE


async def test_failover_is_no_alert_but_a_crash_loop_is(servers: ManagedServers, hook: HookReceiver) -> None:
    appliance = await add_server(servers, "shop", hosts=("one", "one"), provider="postgres")
    for down_s, up_s in ((15, 10), (9, 3), (12, 1)):
        assert not hook.events()
        await servers.report(appliance, 1, role="starting")
        await asyncio.sleep(down_s)
        await servers.report(appliance, 1, role="primary")
        await asyncio.sleep(up_s)
    assert hook.events() == OUTAGE


@pytest.mark.parametrize("recovers", [False, True])
async def test_planned_restart_is_silent_until_it_ends_or_overruns(
    servers: ManagedServers, hook: HookReceiver, recovers: bool
) -> None:
    appliance = await add_server(servers, "shop")
    await servers.change(appliance, memory_bytes=appliance.memory_bytes // 2)
    await servers.report(appliance, 1, role="starting")
    assert not await events_after(hook, 40 if recovers else RESTART_SILENCE_S - 1)
    if recovers:
        await servers.report(appliance, 1, role="primary")
        assert not await events_after(hook, 10)
        await servers.report(appliance, 1, role="starting")
    assert await events_after(hook, REMAINING_S) == OUTAGE


async def lose_node_two(servers: ManagedServers, cluster: FakeCluster, *appliances: Appliance) -> None:
    cluster.one.lost_nodes = (Node(id="two", address="127.0.0.1"),)
    await cluster.stop_node_two()
    for appliance in appliances:
        await servers.store.raw.delete(store_keys.heartbeat_key(appliance.id, 1))
        await asyncio.sleep(2.5)


async def test_lost_node_is_one_alert_until_an_outage_outlasts_it(
    cluster: FakeCluster, servers: ManagedServers, hook: HookReceiver
) -> None:
    blog, shop = [await add_server(servers, name, hosts=("two",)) for name in ("blog", "shop")]
    await lose_node_two(servers, cluster, blog, shop)
    started = [("started", "node-unreachable")]
    assert await events_after(hook, REMAINING_S - 5) == started
    assert {item["app"] for item in json.loads(hook.requests[0][1])["consequences"]} == {"blog", "shop"}
    await servers.leader.aclose()
    await servers.start_leader()
    assert await events_after(hook, 40) == started
    cluster.one.lost_nodes = ()
    await cluster.start_node_two()
    await asyncio.sleep(20)
    await servers.report(blog, 1, role="primary")
    assert sorted(await events_after(hook, 80)) == [("ended", "node-unreachable"), *OUTAGE, *started]
    assert b"blog" not in b"".join(body for _, body in hook.requests[1:])


async def test_drain_silences_the_node_but_not_a_database_that_stayed(
    cluster: FakeCluster, servers: ManagedServers, hook: HookReceiver
) -> None:
    appliance = await add_server(servers, "shop", hosts=("two",))
    cluster.one.is_disk_full = True  # The database cannot move.
    await set_draining(servers.store, "two", True)
    await lose_node_two(servers, cluster, appliance)
    assert await events_after(hook, REMAINING_S) == OUTAGE
    assert await events_after(hook, 40) == OUTAGE
