"""Limits and concurrent changes of routes, with a real controller and store."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from controller.model.apps import NewApp
from controller.model.routes import NewRoute, RouteChange
from controller.state.provisioning import ROUTES_PER_APP_MAX
from discovery.client import Store
from hostd.client import NodeRecords
from hostd.types.cluster import Node
from router.errors import InvalidCertificate, InvalidRoute
from router.routes import Routes
from tests.controller.client import FullControllerClient
from tests.router.helpers import RSA_KEY_OPTIONS, create_certificate_and_key


@pytest.fixture(autouse=True)
async def shop(client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="shop"))


async def test_udp_ports_of_dhcp_and_the_mesh_are_reserved(client: FullControllerClient, raw_store: Store) -> None:
    await NodeRecords(raw_store).add(Node(id="a", address="10.0.0.1", endpoint="192.0.2.1:4500"))
    for port, user in ((68, "DHCP"), (546, "DHCP"), (4500, "WireGuard")):
        with pytest.raises(InvalidRoute, match=user):
            await client.add_route("shop", NewRoute(kind="udp", port=port))
    await client.add_route("shop", NewRoute(kind="udp", port=500))
    await client.add_route("shop", NewRoute(kind="tcp", port=4500))


async def test_routes_are_limited_per_app_and_kind(
    client: FullControllerClient, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(ROUTES_PER_APP_MAX, "tcp", 2)
    requests = (client.add_route("shop", NewRoute(kind="tcp")) for _ in range(5))
    await asyncio.gather(*requests, return_exceptions=True)
    assert len(await Routes(raw_store).list(kind="tcp")) == 2
    with pytest.raises(InvalidRoute, match="already has 2 TCP routes, and the limit is 2"):
        await client.add_route("shop", NewRoute(kind="tcp"))
    await client.add_route("shop", NewRoute(kind="udp"))
    await client.create_app(NewApp(name="blog"))
    await client.add_route("blog", NewRoute(kind="tcp"))


async def test_abnormal_rsa_key_cannot_be_stored_with_a_route(client: FullControllerClient, tmp_path: Path) -> None:
    """OpenSSL loads a key with three primes, so only the check of `router.pem` refuses it."""
    options = (*RSA_KEY_OPTIONS, "-pkeyopt", "rsa_keygen_primes:3", "-nodes", "-addext", "subjectAltName=DNS:a.test")
    certificate, key = create_certificate_and_key(tmp_path, *options)
    with pytest.raises(InvalidCertificate, match="malformed"):
        await client.add_route("shop", NewRoute(domain="a.test", certificate=certificate, private_key=key))
    route = await client.add_route("shop", NewRoute(domain="a.test"))
    with pytest.raises(InvalidCertificate, match="malformed"):
        await client.change_route("shop", route.id, RouteChange(certificate=certificate, private_key=key))


async def test_concurrent_changes_are_all_applied_and_never_remove_the_last_user(
    client: FullControllerClient, raw_store: Store
) -> None:
    route = await client.add_route("shop", NewRoute(domain="a.test"))
    names = ["ann", "bob", "cat", "dan"]
    changes = [RouteChange(basic_auth={name: "x" * 16}) for name in names]
    changes.append(RouteChange(allowed_networks=("192.0.2.0/24",)))
    await asyncio.gather(*(client.change_route("shop", route.id, change) for change in changes))
    stored = await Routes(raw_store).get(route.id)
    assert sorted(login.username for login in stored.basic_auth) == names
    assert stored.allowed_networks == ("192.0.2.0/24",)

    removals = (client.change_route("shop", route.id, RouteChange(basic_auth={name: None})) for name in names)
    results = await asyncio.gather(*removals, return_exceptions=True)
    assert sum(isinstance(result, InvalidRoute) for result in results) == 1
    assert len((await Routes(raw_store).get(route.id)).basic_auth) == 1
