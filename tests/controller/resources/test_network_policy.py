"""The controller publishes which ports each app can reach."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.model.apps import PortReservation
from controller.model.resources import BACKUP_PROVIDER, Inventory
from controller.resources.network_policy import build_policy
from controller.state.network_access import app_client
from controller.state.store import ControllerStore
from controller.types import App, AppChange, Link, NetworkPeer, NewApp, NewDeployment, ProcessType, Scale
from discovery.wire.errors import Conflict, NotFound
from discovery.wire.http.client import HttpClient
from hostd.types import NETWORK_POLICY_KEY, PLATFORM_CLIENT, NetworkPolicy, Port
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release
from tests.controller.resources.inventories import add_appliance, add_resource
from tests.support.waiting import async_wait_until


def reachable_ports(policy: NetworkPolicy, app_id: str) -> set[int]:
    ranges = (item for client in policy.clients.get(app_id, ()) for item in policy.open_ports[client])
    return {number for first, last in ranges for number in range(first, last + 1)}


def test_database_is_open_only_to_the_teams_that_use_it() -> None:
    inventory = Inventory()
    database, backups = add_appliance(inventory), add_appliance(inventory, provider=BACKUP_PROVIDER)
    add_resource(inventory, database)
    apps = {name: App(id=name, name=name, team_id=team) for name, team in (("shop", "a"), ("cart", "a"), ("x", "b"))}
    policy = build_policy(apps, (), inventory, ())
    assert reachable_ports(policy, "shop") == reachable_ports(policy, "cart") == {database.port, backups.port}
    assert reachable_ports(policy, "x") == {backups.port}


def test_new_app_with_the_id_of_an_allowed_app_is_not_allowed() -> None:
    allowed = App(id="client", name="client", created_at=1.5)
    shop = App(id="shop", name="shop", team_id="a", allowed_clients=(app_client(allowed),))
    reservations = [PortReservation(first=5000, last=5000, app_id="shop")]
    for client, ports in ((allowed, {5000}), (replace(allowed, created_at=2.5), set())):
        policy = build_policy({"shop": shop, "client": client}, reservations, Inventory(), ())
        assert reachable_ports(policy, "client") == ports


async def test_policy_follows_teams_and_rules(
    controller: ControllerDaemon, client: FullControllerClient, store: ControllerStore
) -> None:
    shop, blog = [await client.create_app(NewApp(name=name)) for name in ("shop", "blog")]
    web = ProcessType(args=("serve",), ports=(Port(), Port(number=5000), Port(number=5001, is_public=True)))
    release = await new_release(client, shop, processes={"web": web})
    await client.create_deployment(shop.id, NewDeployment(release_id=release.id))
    await client.scale(shop.id, Scale(processes={"web": 1}))
    assert await store.raw.get(NETWORK_POLICY_KEY) is None
    ports = {5000, *range(57000, 57008)}

    async def expect(app: App, expected: set[int]) -> None:
        async def matches() -> bool:
            policy, _ = await store.get(NETWORK_POLICY_KEY, NetworkPolicy) or (NetworkPolicy(), 0)
            return policy.fixed_ports == ((5000, 5000),) and reachable_ports(policy, app.id) == expected

        await async_wait_until(f"{app.name} reaches {expected}", matches)

    await store.change_app(shop.id, lambda app: replace(app, team_id="red"))
    await expect(shop, ports)
    await expect(blog, set())
    link, peer = (
        AppChange(links=(Link(hostname="a", port=80, service="shop-web"),)),
        NetworkPeer(kind="app", name="blog"),
    )
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        with pytest.raises(Conflict) as refusal:
            await http.request("POST", "/apps/blog", body=link)
        assert "flynn -a shop network allow blog" in refusal.value.hint
        await http.request("POST", "/apps/shop/network/allow", body=peer)
        await http.request("POST", "/apps/blog", body=link)
        await expect(blog, ports)
        await http.request("POST", "/apps/shop/network/revoke", body=peer)
        await expect(blog, set())
        with pytest.raises(NotFound, match="no rule"):
            await http.request("POST", "/apps/shop/network/revoke", body=peer)
    assert (await store.app("shop")).allowed_clients is msgspec.UNSET
    await store.change_app(blog.id, lambda app: replace(app, team_id="red"))
    await expect(blog, ports)


def test_only_system_apps_are_platform_clients_and_gaps_between_ports_stay_closed() -> None:
    apps = {"shop": App(id="shop", name="shop"), "router": App(id="router", name="router", meta={"system": "true"})}
    reservations = [
        PortReservation(first=first, last=last, app_id=id)
        for first, last, id in ((1, 4, "shop"), (2, 2, "shop"), (5, 5, "router"), (6, 6, "shop"), (7, 7, "deleted"))
    ]
    policy = build_policy(apps, reservations, Inventory(), ())
    assert (reachable_ports(policy, "shop"), policy.fixed_ports) == ({1, 2, 3, 4, 6}, ((1, 7),))
    assert policy.clients["router"] == (PLATFORM_CLIENT,)
