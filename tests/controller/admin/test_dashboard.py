"""The dashboard's host names, against a real controller and store."""

from __future__ import annotations

import pytest

from controller.admin import domain
from controller.admin.bootstrap.dashboard import claim_names, release_names
from controller.model.apps import App, NewApp
from controller.model.routes import NewRoute
from controller.state.dashboard import dashboard_origins
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, Invalid, NotFound
from hostd.tables import PROBLEMS
from router.errors import RouteExists
from router.routes import Routes
from router.settings import read_settings
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN
from tests.support.waiting import async_wait_until

SYSTEM_APP = App(id="id-dashboard", name="dashboard", meta={"system": "true"})
SEPARATE_DOMAIN = "admin.example.net"


@pytest.fixture(autouse=True)
async def shop(client: FullControllerClient, store: ControllerStore) -> None:
    async def stored_domain() -> str:
        return (await read_settings(store.raw)).domain

    await async_wait_until("the leader has stored the domain", stored_domain)
    await client.create_app(NewApp(name="shop"))


async def routed_names(store: ControllerStore) -> list[str]:
    return [route.domain for route in await Routes(store.raw).list(SYSTEM_APP.id)]


async def test_origins_follow_the_cluster_domain(store: ControllerStore) -> None:
    await claim_names(store, SYSTEM_APP, DOMAIN)
    await domain.set_domain(store.raw, "example.com")
    origins = tuple(f"https://dashboard.{suffix}" for suffix in ("example.com", DOMAIN, "localhost"))
    assert await dashboard_origins(store) == origins
    await domain.forget_domain(store.raw, DOMAIN)
    await claim_names(store, SYSTEM_APP, DOMAIN)
    assert await dashboard_origins(store) == origins[::2]
    assert await routed_names(store) == ["dashboard.example.com"]


async def test_separate_domain_is_the_only_name_until_it_is_reset(store: ControllerStore) -> None:
    await claim_names(store, SYSTEM_APP, DOMAIN)
    with pytest.raises(Invalid, match="under the apps' domain"):
        await domain.set_dashboard_domain(store.raw, f"admin.{DOMAIN}")
    await domain.set_dashboard_domain(store.raw, SEPARATE_DOMAIN)
    with pytest.raises(Conflict, match="separate domain"):
        await domain.set_domain(store.raw, "example.net")
    await domain.set_domain(store.raw, "example.com")
    await claim_names(store, SYSTEM_APP, DOMAIN)
    assert await dashboard_origins(store) == (f"https://{SEPARATE_DOMAIN}",)
    assert await routed_names(store) == [SEPARATE_DOMAIN]
    await domain.set_dashboard_domain(store.raw, "")
    assert await routed_names(store) == ["dashboard.example.com"]


async def test_app_cannot_take_the_names_or_the_service(store: ControllerStore, client: FullControllerClient) -> None:
    await claim_names(store, SYSTEM_APP, DOMAIN)
    await domain.set_dashboard_domain(store.raw, SEPARATE_DOMAIN)
    for name in (SEPARATE_DOMAIN, "*.example.net", f"dashboard.{DOMAIN}", "dashboard.10-0-0-9.sslip.io"):
        for new in (NewRoute(domain=name, path="/signin"), NewRoute(kind="tcp", domain=name, tls_mode="terminate")):
            with pytest.raises(RouteExists):
                await client.add_route("shop", new)
    with pytest.raises(Invalid, match="does not belong"):
        await client.add_route("shop", NewRoute(domain="shop.example.org", service="dashboard"))


async def test_older_app_keeps_the_name(store: ControllerStore, client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="dashboard"))
    assert "an app is named dashboard" in str(await claim_names(store, SYSTEM_APP, DOMAIN))
    assert await dashboard_origins(store) == ()
    with pytest.raises(NotFound):
        await domain.set_dashboard_domain(store.raw, SEPARATE_DOMAIN)


async def test_older_route_keeps_the_host_name(store: ControllerStore, client: FullControllerClient) -> None:
    await client.add_route("shop", NewRoute(domain=f"dashboard.{DOMAIN}"))
    assert "is already routed to app shop" in str(await claim_names(store, SYSTEM_APP, DOMAIN))
    assert await store.raw.get(PROBLEMS.key("dashboard"))
    assert await dashboard_origins(store) == ()
    await domain.set_dashboard_domain(store.raw, SEPARATE_DOMAIN)
    assert not await store.raw.get(PROBLEMS.key("dashboard"))
    with pytest.raises(RouteExists):
        await domain.set_dashboard_domain(store.raw, "")
    assert await dashboard_origins(store) == (f"https://{SEPARATE_DOMAIN}",)


async def test_restore_frees_the_names_of_the_dashboard_and_reports_its_absence(store: ControllerStore) -> None:
    await claim_names(store, SYSTEM_APP, DOMAIN)
    assert [route.https_redirect for route in await Routes(store.raw).list(SYSTEM_APP.id)] == ["on"]
    await release_names(store)
    assert (await routed_names(store), [app.name for app in await store.apps()]) == ([], ["shop"])
    assert await store.raw.get(PROBLEMS.key("dashboard"))
