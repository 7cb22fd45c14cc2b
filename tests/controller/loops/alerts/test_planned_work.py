"""Planned work and deleted things send no alerts."""

from __future__ import annotations

import asyncio

import pytest
from msgspec import UNSET

from controller.appliances import store_keys
from controller.loops.databases.problems import CREATION_SILENCE_S
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.resources import DETACH_RESOURCE, RECOVER_RESOURCE
from controller.model.resources import ApplianceSeed, NewRecovery
from hostd.silences import JOIN_DURATION_S, silence_join
from hostd.types.cluster import Node
from tests.controller.loops.alerts.support import OUTAGE, REMAINING_S, add_server, events_after
from tests.controller.loops.databases.support import ManagedServers, add_servers, stop_node
from tests.controller.loops.databases.support import servers as servers
from tests.controller.state.fleet.volume_support import FakeCluster
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.support.alert_receivers import HookReceiver


def started_kinds(hook: HookReceiver) -> list[str]:
    return [kind for event, kind in hook.events() if event == "started"]


@pytest.mark.parametrize("has_joined", [False, True])
async def test_joining_node_is_silent_until_it_has_joined_or_overruns(
    cluster: FakeCluster, servers: ManagedServers, hook: HookReceiver, has_joined: bool
) -> None:
    async def be_absent() -> None:
        cluster.one.lost_nodes = (Node(id="two", address="127.0.0.1"),)
        await cluster.stop_node_two()

    await be_absent()
    await silence_join(servers.store.raw, "two")
    assert not await events_after(hook, 100 if has_joined else JOIN_DURATION_S - 1)
    if has_joined:
        cluster.one.lost_nodes = ()
        await cluster.start_node_two()
        assert not await events_after(hook, 20)
        await be_absent()
    assert await events_after(hook, 50) == [("started", "node-unreachable")]


async def test_slow_recovery_adds_no_alert_to_that_of_the_loss(
    cluster: FakeCluster, servers: ManagedServers, hook: HookReceiver
) -> None:
    server, _ = await add_servers(servers, data_host="two", store_host="one")
    await stop_node(servers, cluster, server)
    await cluster.nodes.remove("two")
    await asyncio.sleep(100)
    before = hook.events()
    assert "database-lost" in started_kinds(hook)
    await servers.client.send(RECOVER_RESOURCE("shop-db", body=NewRecovery()))
    await asyncio.sleep(5)
    await servers.report(server, 2, role="starting")
    assert await events_after(hook, 250) == before


async def test_server_may_start_slowly_after_a_long_restore(servers: ManagedServers, hook: HookReceiver) -> None:
    server = await servers.add("db")
    await servers.change(server, seed=ApplianceSeed(repository="gone"))
    await servers.report(server, 1, role="starting")
    await asyncio.sleep(CREATION_SILENCE_S + 30)
    await servers.change(server, seed=UNSET)
    assert not await events_after(hook, 100)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("deletes_app", [False, True])
async def test_deleting_what_has_failed_sends_no_new_alert(
    servers: ManagedServers, hook: HookReceiver, deletes_app: bool, is_shared: bool
) -> None:
    server = await add_server(servers, "shop", provider="postgres")
    await servers.change(server, is_shared=is_shared)
    await servers.store.raw.delete(store_keys.heartbeat_key(server.id, 1))
    assert await events_after(hook, REMAINING_S) == OUTAGE
    deletion = DELETE_APP("shop", query={"volumes": ""}) if deletes_app else DETACH_RESOURCE("shop", "shop-db")
    await servers.client.send(deletion)
    await asyncio.sleep(100)
    assert started_kinds(hook) == ["database-down"]
