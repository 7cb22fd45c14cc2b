"""`hostd domain` and `hostd router`, against a real controller and store."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller.admin import domain, router_settings
from controller.admin.backup.records import saved_settings
from controller.admin.backup.selection import BackupRecord, portable_records
from controller.model.apps import App, NewApp
from controller.model.routes import NewRoute
from controller.state import validation
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.types import Compare, TransactionResult, WriteOperation
from discovery.wire.errors import Conflict, Unavailable
from discovery.wire.tls.certificates import create_self_signed
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from router.certificates import Certificates
from router.errors import RouteExists
from router.names import host_names
from router.routes import Routes
from router.settings import read_settings
from router.types import EdgeSettings, Route
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN
from tests.support.memory_store import MemoryDiscovery

NEW_DOMAIN = "apps.example.com"


@pytest.fixture
async def apps(client: FullControllerClient, store: ControllerStore) -> None:
    """Create the apps `shop` and `blog`, and the controller's own route."""
    await store.raw.put("/bootstrap/cluster", encode({"domain": DOMAIN}))
    for name in ("shop", "blog"):
        await client.create_app(NewApp(name=name))
    await client.add_route("shop", NewRoute(domain=f"shop.{DOMAIN}", path="/admin", basic_auth={"ann": "x" * 16}))
    system_app = await store.create_app(validation.validate_app(NewApp(name="controller"), 1, is_system=True))
    await Routes(store.raw).add(validation.build_route(NewRoute(domain=f"controller.{DOMAIN}"), system_app, 1))


async def served_names(store: Store) -> set[tuple[str, str]]:
    settings = await domain.current_settings(store)
    return {(name, route.id) for route in await Routes(store).list() for name in host_names(route, settings)}


class FailingStore(Store):
    """A client whose writes fail after `writes_left` of them."""

    writes_left = 1

    async def txn(self, compares: Sequence[Compare], then: Sequence[WriteOperation]) -> TransactionResult:
        if not self.writes_left:
            raise Unavailable("interrupted")
        self.writes_left -= 1
        return await super().txn(compares, then)


@pytest.mark.usefixtures("apps")
async def test_every_name_is_served_after_each_write_of_a_change(
    discovery: MemoryDiscovery, raw_store: Store, client: FullControllerClient
) -> None:
    old_routes = await Routes(raw_store).list()
    expected_names = {
        (route.domain.replace(DOMAIN, suffix), route.id)
        for route in old_routes
        for suffix in (DOMAIN, NEW_DOMAIN, "localhost")
    }
    for _ in range(2):
        async with FailingStore(discovery.address) as failing_store:
            with pytest.raises(Unavailable):
                await domain.set_domain(failing_store, NEW_DOMAIN)
        assert await served_names(raw_store) == expected_names
    await domain.set_domain(raw_store, NEW_DOMAIN)
    assert await served_names(raw_store) == expected_names
    moved_routes = [replace(route, domain=route.domain.replace(DOMAIN, NEW_DOMAIN)) for route in old_routes[1:]]
    assert await Routes(raw_store).list() == [old_routes[0], *moved_routes]

    await client.create_app(NewApp(name="later"))
    assert [url.url for url in await client.urls("later")] == [f"http://later.{NEW_DOMAIN}"]
    with pytest.raises(RouteExists):
        await client.add_route("later", NewRoute(domain=f"shop.{DOMAIN}"))
    await domain.forget_domain(raw_store, DOMAIN)
    assert {name for name, _ in await served_names(raw_store) if DOMAIN in name} == {f"controller.{DOMAIN}"}


@pytest.mark.usefixtures("apps")
async def test_webhooks_keep_their_old_name_until_it_is_forgotten(store: ControllerStore) -> None:
    app = await store.create_app(validation.validate_app(NewApp(name="gitreceive"), 1, is_system=True))
    routes = Routes(store.raw)
    old, new = (
        validation.build_route(NewRoute(domain=f"gitreceive.{suffix}", path="/webhooks/"), app, created_at)
        for created_at, suffix in enumerate((DOMAIN, NEW_DOMAIN))
    )
    old = await routes.add(old, is_default=True)
    await domain.set_domain(store.raw, NEW_DOMAIN)
    new = await routes.add(new, is_default=True)
    assert await routes.list(app.id) == [old, new]
    await domain.forget_domain(store.raw, DOMAIN)
    assert await routes.list(app.id) == [new]


@pytest.mark.usefixtures("apps")
async def test_name_of_another_app_prevents_a_change(raw_store: Store, client: FullControllerClient) -> None:
    for name in ("shop", "controller", "*"):
        route = await client.add_route("blog", NewRoute(domain=f"{name}.{NEW_DOMAIN}"))
        with pytest.raises(Conflict, match="but app blog has the route"):
            await domain.set_domain(raw_store, NEW_DOMAIN)
        assert (await client.cluster()).domain == DOMAIN
        await client.remove_route("blog", route.id)
    await client.add_route("blog", NewRoute(domain=f"blog.{NEW_DOMAIN}"))
    await client.add_route("blog", NewRoute(domain="*.example.com"))
    own_routes = await client.routes("blog")
    await domain.set_domain(raw_store, NEW_DOMAIN)
    assert await client.routes("blog") == own_routes


@pytest.mark.usefixtures("apps")
async def test_old_name_keeps_the_certificate_of_a_moved_route(raw_store: Store, client: FullControllerClient) -> None:
    pair, (route,) = create_self_signed("blog", [f"blog.{DOMAIN}"]), await client.routes("blog")
    certificate = pair.certificate_pem.decode()
    await Routes(raw_store).update(route.id, certificate=certificate, private_key=pair.key_pem.decode())
    await domain.set_domain(raw_store, NEW_DOMAIN)
    record = await Certificates(raw_store).get(f"blog.{DOMAIN}")
    assert record is not None
    assert (record.certificate, record.owner) == (certificate, route.owner)
    assert not (await client.routes("blog"))[0].certificate


@pytest.mark.usefixtures("apps")
async def test_commands_change_the_settings_that_a_backup_carries(
    discovery: MemoryDiscovery, raw_store: Store, capsys: pytest.CaptureFixture[str]
) -> None:
    await NodeRecords(raw_store).add(Node(id="a", address="192.0.2.7"))
    for command, line, status, text in (
        (domain, "set 192.0.2.7", 64, "192-0-2-7.sslip.io"),
        (domain, "set *.example.com", 64, "invalid domain"),
        (domain, "forget other.test", 66, "not an earlier domain"),
        (domain, "set Apps.Example.com.", 0, f"*.{NEW_DOMAIN}.  A  192.0.2.7"),
        (router_settings, "trust 10.0.0.1", 0, "10.0.0.1/32"),
        (router_settings, "trust none", 0, "none"),
        (router_settings, "trust cloudflare 10.0.0.0/8", 0, "cloudflare"),
        (router_settings, "trust ::/0", 64, "every client"),
        (router_settings, "trust fe80::%x/64", 64, "invalid network"),
        (router_settings, "http3 on", 0, "UDP port 443"),
    ):
        assert await asyncio.to_thread(command.main, ["--run-dir", str(discovery.directory), *line.split()]) == status
        assert text in "".join(capsys.readouterr())
    settings = await read_settings(raw_store)
    assert (settings.trusted_proxies, settings.has_http3) == (
        (*router_settings.CLOUDFLARE_NETWORKS, "10.0.0.0/8"),
        True,
    )
    records = portable_records((await raw_store.range("")).items)
    assert saved_settings(records, EdgeSettings()) == replace(settings, alias_domains=())


def test_backup_without_settings_replaces_only_the_domain() -> None:
    records = [BackupRecord("/bootstrap/cluster", encode({"domain": "old.test"}))]
    current = EdgeSettings(domain="new.test", previous_domains=("older.test",), has_http3=True)
    assert saved_settings(records, current) == EdgeSettings(domain="old.test", has_http3=True)


async def test_default_route_moves_unless_it_redirects_to_its_new_name(store: ControllerStore) -> None:
    await store.raw.put("/bootstrap/cluster", encode({"domain": DOMAIN}))
    await store.create_app(App(id="id", name="shop"))
    route = Route(id="a", kind="http", domain=f"shop.{DOMAIN}", service="shop-web", owner="id")
    for item in (route, replace(route, id="b", path="/old", redirect_host=f"shop.{NEW_DOMAIN}")):
        await Routes(store.raw).add(item)
    for name, routed, previous in (
        (NEW_DOMAIN, DOMAIN, (DOMAIN,)),
        ("third.test", "third.test", (DOMAIN, NEW_DOMAIN)),
        (DOMAIN, DOMAIN, (NEW_DOMAIN, "third.test")),
    ):
        await domain.set_domain(store.raw, name)
        assert [item.domain for item in await Routes(store.raw).list()] == [f"shop.{routed}"] * 2
        assert (await read_settings(store.raw)).previous_domains == previous


async def test_commands_print_dns_records_and_json(
    discovery: MemoryDiscovery, store: ControllerStore, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(main: Callable[[list[str]], int], line: str, status: int = 0) -> str:
        assert await asyncio.to_thread(main, ["--run-dir", str(discovery.directory), *line.split()]) == status
        return capsys.readouterr().out

    await run(domain.main, "", 69)
    await store.raw.put("/bootstrap/cluster", encode({"domain": DOMAIN}))
    await NodeRecords(store.raw).add(Node(id="a", address="192.0.2.7"))
    await store.create_app(App(id="id", name="dashboard", meta={"system": "true"}))
    assert "a domain of your own" in await run(domain.main, "")
    assert "DNS records" not in await run(domain.main, "set a.localhost")
    for line in ("dashboard", "dashboard admin.test --reset"):
        await run(domain.main, line, 64)
    assert (await run(domain.main, "dashboard Admin.test")).endswith(
        "at https://admin.test\nIt needs these DNS records:\n  admin.test.  A  192.0.2.7\n"
    )
    assert json.loads(await run(domain.main, "--json"))["previous_domains"] == [DOMAIN]
    assert "admin.test" not in await run(domain.main, "dashboard --reset")

    assert (await run(router_settings.main, "trust cloudflare")).split()[2:4] == ["cloudflare", "HTTP/3:"]
    await run(router_settings.main, "trust 10.0.0.1 10.0.0.1/32")
    assert "off" in await run(router_settings.main, "http3 off")
    assert json.loads(await run(router_settings.main, "--json")) == {
        "trusted_proxies": ["10.0.0.1/32"],
        "proxy_protocol_senders": [],
        "has_http3": False,
    }
    assert "10.0.0.2/32 (PROXY protocol)" in await run(router_settings.main, "trust --proxy-protocol 10.0.0.2")
    for line in ("trust", "trust --proxy-protocol 192.0.2.0/24", "trust --proxy-protocol 0.0.0.0/0"):
        await run(router_settings.main, line, 64)
    settings = await read_settings(store.raw)
    assert (settings.trusted_proxies, settings.proxy_protocol_senders) == ((), ("10.0.0.2/32",))
    assert "PROXY" not in await run(router_settings.main, "trust none")
