"""The controller publishes which ports each app can reach."""

from __future__ import annotations

import asyncio
from functools import partial
from ipaddress import IPv4Address

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.apps import (
    TEAM_NETWORK,
    App,
    AppChange,
    Link,
    NetworkPeer,
    NewApp,
    ProcessNetworks,
)
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.network import ALLOW_NETWORK_PEER, REVOKE_NETWORK_PEER
from controller.model.formations import Scale
from controller.model.releases import ProcessType
from controller.model.resources import CopySource
from controller.state.network_access import app_client
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, NotFound
from hostd.runtime.network.isolation import isolation_rules
from hostd.tables import APP_NETWORKS, EXTRA_APP_PORTS, NETWORK_POLICY
from hostd.types.network import BACKUP_CLIENT, PLATFORM_CLIENT, ExtraPorts, NetworkPolicy, Port
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.loops.databases.support import servers as servers
from tests.controller.loops.support import add_two_teams, enforced_policy, reachable_ports, reserve
from tests.controller.state.resources.inventories import add_resource
from tests.support.waiting import async_wait_until


async def test_database_is_open_only_to_its_teams_and_reaches_only_its_peers_backups_and_sources(
    servers: ManagedServers,
) -> None:
    backups, database = (await add_two_teams(servers)).appliances.values()
    policy = await enforced_policy(servers.store)
    assert reachable_ports(policy, "shop") == reachable_ports(policy, "cart") == {database.port}
    assert (reachable_ports(policy, "x"), reachable_ports(policy, backups.id)) == ({60000}, {backups.port})
    assert policy.open_ports[BACKUP_CLIENT] == ((backups.port, backups.port),)
    blocks = servers.jobs(database)["member-1"].spec.ports[0].ranges
    member_ports = {port for first, last in blocks for port in range(first, last + 1)}
    assert reachable_ports(policy, database.id) == {database.port, backups.port, *member_ports}

    fork = await servers.add("fork")
    for source in (CopySource(resource="db"), None):
        await servers.inventory.update(
            partial(add_resource, appliance=fork, name="fork", attachments={}, source=source)
        )
        assert (database.port in reachable_ports(await enforced_policy(servers.store), fork.id)) == bool(source)


async def test_rules_survive_each_unreadable_input(servers: ManagedServers) -> None:
    backups, database = (await add_two_teams(servers)).appliances.values()
    store, policy = servers.store.raw, await enforced_policy(servers.store)
    assert await NETWORK_POLICY.get(store) == NetworkPolicy(is_enabled=True, has_app_records=True)
    for key in (
        *map(tables.APPS.key, ("x", database.id, backups.id)),
        *map(tables.APPLIANCES.key, (database.name, backups.name)),
        *map(tables.RESOURCES.key, ("db", database.repository)),
        tables.RESOURCE_ENV.key("shop"),
        tables.PORT_RESERVATIONS.key("60000"),
        APP_NETWORKS.key("x"),
        NETWORK_POLICY.key(),
    ):
        stored = await store.get(key)
        assert stored
        await servers.leader.aclose()
        await store.put(key, b"{")
        await APP_NETWORKS.delete(store, "cart")  # Its return shows that the new leader has done its work.
        await servers.start_leader()
        assert await enforced_policy(servers.store) == policy, key
        await store.put(key, stored.value)


async def test_extra_ports_are_closed_even_if_their_record_is_unreadable(
    controller: ControllerDaemon, store: ControllerStore
) -> None:
    await store.create_app(App(id="shop", name="shop", team_id="a"))
    for value, closed in ((b"{", ExtraPorts()), (b'{"first": 30000}', ExtraPorts(first=30000))):
        await store.raw.put(EXTRA_APP_PORTS.key(), value)
        await asyncio.sleep(2)
        assert await NETWORK_POLICY.get(store.raw) == NetworkPolicy(
            is_enabled=True, has_app_records=True, extra_ports=closed
        )


async def test_new_app_with_the_id_of_an_allowed_app_is_not_allowed(
    controller: ControllerDaemon, store: ControllerStore
) -> None:
    allowed = App(id="client", name="client", created_at=1.5)
    await store.create_app(App(id="shop", name="shop", team_id="a", allowed_clients=(app_client(allowed),)))
    await reserve(store, "shop", 60000, 60000)
    for client, ports in ((allowed, {60000}), (replace(allowed, created_at=2.5), set())):
        await tables.APPS.put(store.raw, "client", client)
        assert reachable_ports(await enforced_policy(store), "client") == ports


async def test_policy_follows_teams_and_rules(
    controller: ControllerDaemon, client: FullControllerClient, store: ControllerStore
) -> None:
    shop, blog = [await client.create_app(NewApp(name=name)) for name in ("shop", "blog")]
    web = ProcessType(args=("serve",), ports=(Port(), Port(number=5000), Port(number=5001, is_public=True)))
    release = await new_release(client, shop, processes={"web": web})
    await client.create_deployment(shop.id, NewDeployment(release_id=release.id))
    await client.scale(shop.id, Scale(processes={"web": 1}))
    assert await store.raw.get(NETWORK_POLICY.key()) is None
    ports = {5000, *range(57000, 57002)}

    async def expect(app: App, expected: set[int]) -> None:
        async def matches() -> bool:
            policy = await enforced_policy(store)
            return policy.fixed_ports == ((5000, 5000),) and reachable_ports(policy, app.id) == expected

        await async_wait_until(f"{app.name} reaches {expected}", matches)

    await store.change_app(shop.id, lambda app: replace(app, team_id="red"))
    await expect(shop, ports)
    await expect(blog, set())
    link, peer = (
        AppChange(links=(Link(hostname="a", port=80, service="shop-web"),)),
        NetworkPeer(kind="app", name="blog"),
    )
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        with pytest.raises(Conflict) as refusal:
            await http.send(UPDATE_APP("blog", body=link))
        assert "flynn -a shop network allow blog" in refusal.value.hint
        await http.send(ALLOW_NETWORK_PEER("shop", body=peer))
        await http.send(UPDATE_APP("blog", body=link))
        await expect(blog, ports)
        await http.send(REVOKE_NETWORK_PEER("shop", body=peer))
        await expect(blog, set())
        with pytest.raises(NotFound, match="no rule"):
            await http.send(REVOKE_NETWORK_PEER("shop", body=peer))
    assert (await store.app("shop")).allowed_clients is msgspec.UNSET
    await store.change_app(blog.id, lambda app: replace(app, team_id="red"))
    await expect(blog, ports)


async def test_only_system_apps_are_platform_clients_and_gaps_between_ports_stay_closed(
    controller: ControllerDaemon, store: ControllerStore
) -> None:
    await store.create_app(App(id="shop", name="shop", team_id="a"))
    await store.create_app(App(id="router", name="router", meta={"system": "true"}))
    for first, last, id in ((1, 4, "shop"), (2, 2, "shop"), (5, 5, "router"), (6, 6, "shop")):
        await reserve(store, id, first, last)
    await reserve(store, "deleted", 7, 7, type="")
    policy = await enforced_policy(store)
    assert (reachable_ports(policy, "shop"), policy.fixed_ports) == ({1, 2, 3, 4, 6}, ((7, 7),))
    assert policy.clients["router"] == (PLATFORM_CLIENT,)
    await store.change_app("shop", lambda app: replace(app, team_id=msgspec.UNSET))
    assert await enforced_policy(store) == NetworkPolicy()
    assert not (await APP_NETWORKS.list(store.raw)).readable


async def test_networks_divide_a_team_and_never_join_two(servers: ManagedServers) -> None:
    _, database = (await add_two_teams(servers)).appliances.values()
    networks = {
        "web": ProcessNetworks(names=("front", TEAM_NETWORK), closed_resources=("DATABASE_URL",)),
        "api": ProcessNetworks(names=("front", "back")),
        "queue": ProcessNetworks(names=("back",), is_internal=True),
    }
    for app_id in ("shop", "x"):
        await servers.store.change_app(app_id, lambda app: replace(app, networks=networks))
    web, api, queue = ports = range(61000, 61003)
    for type, port in zip(networks, ports, strict=True):
        await reserve(servers.store, "shop", port, port, type)
    policy = await enforced_policy(servers.store)
    assert {key: reachable_ports(policy, key) for key in ("shop/web", "shop/queue", "shop", "cart", "x/api")} == {
        "shop/web": {web, api},
        "shop/queue": {api, queue, database.port},
        "shop": {*ports, database.port},
        "cart": {web},
        "x/api": {60000},
    }
    assert policy.internal_keys == ("shop/*", "shop/queue", "x/*", "x/queue")
    for key in (tables.RESOURCE_ENV.key("shop"), tables.PORT_RESERVATIONS.key(str(api)), tables.APPS.key("shop")):
        await servers.store.raw.put(key, b"{")
        assert await enforced_policy(servers.store) == policy


async def test_type_that_a_rollback_brings_back_gets_the_rights_that_all_types_have(servers: ManagedServers) -> None:
    await add_two_teams(servers)
    networks = {
        "web": ProcessNetworks(names=("back", TEAM_NETWORK), closed_resources=("DATABASE_URL",)),
        "queue": ProcessNetworks(names=("back",), is_internal=True),
    }
    await servers.store.change_app("shop", lambda app: replace(app, networks=networks))
    await reserve(servers.store, "shop", 61000, 61000, "old")
    await reserve(servers.store, "cart", 61005, 61005, "web")
    policy, address = await enforced_policy(servers.store), IPv4Address("192.0.2.1")
    assert 61000 in reachable_ports(policy, "shop/queue") - reachable_ports(policy, "cart")
    rules = isolation_rules(policy, [("shop/old", address)], frozenset())
    assert rules is not None
    assert rules.internal_addresses == (address,)
    assert {block for grant in rules.grants for block in grant.ports} == {(61000, 61000)}
