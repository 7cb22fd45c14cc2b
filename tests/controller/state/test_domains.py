"""Alias names and URLs, with a real controller and store."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.routes import NewRoute
from controller.state.dashboard import dashboard_origins
from controller.state.domains import choose_address, route_urls, with_aliases
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Store
from discovery.types import MEMBERS_MAX
from hostd.client import NodeRecords
from hostd.tables import NODES
from hostd.types.cluster import Node
from router.certificates import Certificates
from router.errors import RouteExists
from router.routes import Routes
from router.settings import read_settings, update_settings
from router.types import CertificateRecord, EdgeSettings, Route
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN
from tests.support.waiting import async_wait_until


async def wait_for_aliases(store: Store, *aliases: str) -> None:
    async def has_aliases() -> bool:
        settings = await read_settings(store)
        return (settings.domain, settings.alias_domains) == (DOMAIN, ("localhost", *aliases))

    await async_wait_until(f"the aliases are {aliases}", has_aliases)


@pytest.mark.usefixtures("controller")
async def test_aliases_follow_the_nodes(raw_store: Store) -> None:
    nodes = NodeRecords(raw_store)
    await wait_for_aliases(raw_store)
    await nodes.add(Node(id="a", address="10.0.0.5"))
    await wait_for_aliases(raw_store, "10-0-0-5.sslip.io", "10.0.0.5.sslip.io")
    await nodes.change("a", lambda node: replace(node, endpoint="192.0.2.7:51820"))
    await wait_for_aliases(raw_store, "192-0-2-7.sslip.io", "192.0.2.7.sslip.io")
    await raw_store.delete(NODES.key("a"))
    await wait_for_aliases(raw_store)
    await update_settings(raw_store, lambda settings: replace(settings, alias_domains=("10-9-9-9.sslip.io",)))
    await wait_for_aliases(raw_store)


def test_urls_prefer_the_node_of_the_client_then_a_working_node_then_a_public_address() -> None:
    nodes = [Node(id="a", address="10.0.0.1"), Node(id="b", address="10.0.0.2", endpoint="1.1.1.1:51820")]
    assert choose_address(nodes, {"a", "b"}, "10.0.0.1") == "10.0.0.1"
    assert choose_address(nodes, {"a"}, "10.0.0.2") == "1.1.1.1"
    assert choose_address(nodes, {"a"}, "unknown") == "10.0.0.1"
    assert choose_address(nodes, {"a", "b"}) == "1.1.1.1"


def test_only_the_oldest_nodes_have_aliases_and_appear_in_urls() -> None:
    nodes = [Node(id=str(number), address=f"10.0.0.{number}", joined_at=-number) for number in range(1, 101)]
    settings = with_aliases(EdgeSettings(), nodes)
    assert settings == with_aliases(EdgeSettings(), nodes[-MEMBERS_MAX:])
    assert len(settings.alias_domains) == 1 + 2 * MEMBERS_MAX
    assert choose_address(nodes, {"1", "95"}, "10.0.0.1") == "10.0.0.95"


async def test_url_is_https_only_with_a_valid_public_certificate(
    client: FullControllerClient, raw_store: Store
) -> None:
    await NodeRecords(raw_store).add(Node(id="a", address="192.0.2.7"))
    await client.create_app(NewApp(name="shop"))
    await client.add_route("shop", NewRoute(domain="www.a.test"))
    assert (await client.urls("shop"))[0].local_url == "http://shop.localhost"
    default_url, now_s = "http://shop.192-0-2-7.sslip.io", clock.now_s()
    record = CertificateRecord(
        name="*.a.test", source="acme", certificate="", private_key="", issuer="", issued_at=0, expires_at=now_s + 9999
    )
    for stored_record, urls in (
        (replace(record, source="cluster_ca"), [default_url, "http://www.a.test"]),
        (replace(record, expires_at=now_s), [default_url, "http://www.a.test"]),
        (record, ["https://www.a.test", default_url]),
    ):
        await Certificates(raw_store).put(stored_record)
        assert [url.url for url in await client.urls("shop")] == urls


async def test_aliases_belong_to_their_app(
    controller: ControllerDaemon, client: FullControllerClient, raw_store: Store
) -> None:
    await wait_for_aliases(raw_store)
    for name in ("shop", "thief"):
        await controller.backend.directory.add_team(name)
        await client.create_app(NewApp(name=name, team=name))
    await client.add_route("shop", NewRoute(domain=f"www.{DOMAIN}"))
    names = ("shop.localhost", "a.shop.localhost", "WWW.localhost.", "*.localhost")
    for name in (*names, "shop.10.9.9.9.sslip.io", "www.10-9-9-9.sslip.io", "*.10-9-9-9.sslip.io"):
        for route in (NewRoute(domain=name, path="/login"), NewRoute(kind="tcp", domain=name, tls_mode="terminate")):
            with pytest.raises(RouteExists):
                await client.add_route("thief", route)
    await client.add_route("shop", NewRoute(domain="shop.localhost"))
    await client.add_route("thief", NewRoute(domain="later.localhost"))
    with pytest.raises(RouteExists, match=r"later\.localhost is already routed, to thief"):
        await client.create_app(NewApp(name="later"))


@pytest.mark.parametrize(
    "name",
    [
        *(f"login.%73hop.{DOMAIN}", f"login.\uff53hop.{DOMAIN}", f"*.shop\u3002{DOMAIN}", "login.shop.%6cocalhost"),
        *("*.io", "*.sslip.io", "*.9.9.sslip.io", "*.example"),
    ],
)
async def test_other_spellings_and_broader_wildcards_do_not_claim_an_apps_names(
    client: FullControllerClient, raw_store: Store, name: str
) -> None:
    await wait_for_aliases(raw_store)
    await update_settings(raw_store, lambda settings: replace(settings, previous_domains=("old.example",)))
    for app_name in ("shop", "thief"):
        await client.create_app(NewApp(name=app_name))
    for route in (NewRoute(domain=name), NewRoute(kind="tcp", domain=name, tls_mode="terminate")):
        with pytest.raises(RouteExists):
            await client.add_route("thief", route)


async def test_urls_of_the_whole_app_precede_paths_and_redirects(raw_store: Store) -> None:
    route = Route(id="1", kind="http", service="s", domain="a.org", certificate="pem")
    default = replace(route, domain=f"shop.{DOMAIN}")
    routes = [
        replace(route, domain="b.org", redirect_host="a.org"),
        replace(route, path="/x/"),
        replace(route, kind="tcp"),
        default,
        route,
    ]
    for settings, address, name in (
        (EdgeSettings(domain=DOMAIN), "127.0.0.1", "localhost"),
        (EdgeSettings(domain="new.org", previous_domains=(DOMAIN,)), "10.0.0.1", "new.org"),
    ):
        urls = await route_urls(raw_store, routes, with_aliases(settings, []), address)
        assert [url.url for url in urls] == [
            "https://a.org",
            f"http://shop.{name}",
            "https://a.org/x/",
            "https://b.org",
        ]
        assert not any(url.local_url for url in urls)


def test_superseded_node_has_no_alias_or_url() -> None:
    nodes = [Node(id="a", address="1.1.1.1", is_superseded=True)]
    assert with_aliases(EdgeSettings(domain="localhost"), nodes).alias_domains == ()
    assert choose_address(nodes, {"a"}) == "127.0.0.1"


@pytest.mark.parametrize(
    ("is_system", "owner", "is_trusted"), [("true", "1", True), ("", "1", False), ("true", "2", False)]
)
async def test_only_the_route_of_the_system_app_is_a_dashboard_origin(
    store: ControllerStore, is_system: str, owner: str, is_trusted: bool
) -> None:
    await update_settings(store.raw, lambda _: EdgeSettings(domain="new.org", previous_domains=("old.org",)))
    await store.create_app(App(id="1", name="dashboard", meta={"system": is_system}))
    await Routes(store.raw).add(
        Route(id="1", kind="http", service="dashboard", domain="dashboard.old.org", owner=owner)
    )
    assert ("https://dashboard.new.org" in await dashboard_origins(store)) == is_trusted
