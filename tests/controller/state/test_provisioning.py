"""The default route of a new app."""

from __future__ import annotations

import pytest

from controller.model.apps import NewApp
from controller.model.errors import AppExists
from controller.state.provisioning import AppProvisioner
from controller.state.store import ControllerStore
from router.routes import Routes


async def test_failed_creation_removes_only_the_route_that_it_added(store: ControllerStore) -> None:
    provisioner = AppProvisioner(store, Routes(store.raw), "c.test")
    await provisioner.create_app(NewApp(id="1", name="shop"))
    for new in (NewApp(name="shop"), NewApp(id="1", name="other")):
        with pytest.raises(AppExists):
            await provisioner.create_app(new)
    assert [route.domain for route in await Routes(store.raw).list()] == ["shop.c.test"]
