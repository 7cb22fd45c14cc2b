"""When a database without writes is reported, under which names, and with which other problems."""

from __future__ import annotations

import asyncio
import json

import pytest

from controller.client.asynchronous import ControllerClient
from controller.loops.databases.problems import RESTART_SILENCE_S
from controller.model.auth import RoleGrant
from controller.model.endpoints.alerts import LIST_APP_PROBLEMS, LIST_PROBLEMS
from controller.model.resources import WriteFailure
from controller.server.cluster_status import set_draining
from tests.controller.loops.alerts.support import OUTAGE, REMAINING_S, add_server, events_after, lose_node_two
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.loops.databases.support import servers as servers
from tests.controller.state.fleet.volume_support import FakeCluster
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.support.alert_receivers import HookReceiver
from tests.support.users import sign_in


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
