"""The default route of a new app."""

from __future__ import annotations

from typing import Any

import pytest

from controller.model.apps import NewApp
from controller.model.errors import AppExists
from controller.model.routes import NewRoute
from controller.state.provisioning import AppProvisioner
from controller.state.store import ControllerStore
from discovery.errors import RecordUnreadable
from router.routes import Routes
from router.tables import ROUTES


async def test_failed_creation_removes_only_the_route_that_it_added(store: ControllerStore) -> None:
    provisioner = AppProvisioner(store, Routes(store.raw), "c.test")
    await provisioner.create_app(NewApp(id="1", name="shop"))
    for new in (NewApp(name="shop"), NewApp(id="1", name="other")):
        with pytest.raises(AppExists):
            await provisioner.create_app(new)
    assert [route.domain for route in await Routes(store.raw).list()] == ["shop.c.test"]


@pytest.mark.parametrize(
    ("domain", "protection", "is_inherited"),
    [
        ("", {"allowed_networks": ("10.0.0.0/8",)}, True),
        ("", {"basic_auth": {"ann": "x" * 16}}, True),
        ("", {"allowed_networks": ("10.0.0.0/8",), "path": "/admin"}, False),
        ("c.test", {"allowed_networks": ("10.0.0.0/8",)}, False),
    ],
)
async def test_review_app_is_protected_like_the_main_route_of_its_parent(
    store: ControllerStore, domain: str, protection: dict[str, Any], is_inherited: bool
) -> None:
    routes = Routes(store.raw)
    parent = await AppProvisioner(store, routes, domain).create_app(NewApp(name="shop"))
    provisioner = AppProvisioner(store, routes, "c.test")
    await provisioner.add_route(parent, NewRoute(domain="a.test", **protection))
    (route,) = await routes.list((await provisioner.create_app(NewApp(name="review"), parent)).id)
    assert bool(route.allowed_networks or route.basic_auth) == is_inherited


async def test_review_app_is_not_public_because_the_route_of_its_parent_is_unreadable(store: ControllerStore) -> None:
    provisioner = AppProvisioner(store, Routes(store.raw), "c.test")
    shop, other = [await provisioner.create_app(NewApp(name=name)) for name in ("shop", "other")]
    await store.raw.put(ROUTES.key("http/shop.c.test/"), b"{")
    with pytest.raises(RecordUnreadable):
        await provisioner.create_app(NewApp(name="review"), shop)
    await provisioner.create_app(NewApp(name="review"), other)


async def test_only_a_route_that_may_protect_the_parent_blocks_its_review_apps(store: ControllerStore) -> None:
    shop = await AppProvisioner(store, Routes(store.raw), "").create_app(NewApp(name="shop"))
    provisioner = AppProvisioner(store, Routes(store.raw), "c.test")
    other = await provisioner.create_app(NewApp(name="other"))
    await provisioner.add_route(other, NewRoute(domain="other.test", path="/api"))
    for name in ("http/other.c.test/", "http/other.test/", "http/unknown.test/admin/", "tcp/3000"):
        await store.raw.put(ROUTES.key(name), b"{")
    await provisioner.create_app(NewApp(name="first"), shop)
    await store.raw.put(ROUTES.key("http/unknown.test/"), b"{")
    with pytest.raises(RecordUnreadable, match=r"unknown\.test/ is"):
        await provisioner.create_app(NewApp(name="second"), shop)
