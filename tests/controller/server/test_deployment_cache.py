from __future__ import annotations

import asyncio

import pytest

from controller.daemon import ControllerDaemon
from controller.server.deployment_cache import IDLE_TIMEOUT_S
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost


async def test_copy_follows_the_store_only_while_it_is_used(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = controller.backend.deployment_cache
    app = await running_app(client, host, 1)
    assert await cache.list_deployments(app.id) == await client.deployments(app.id)
    await client.restart(app.id)
    await asyncio.sleep(60)
    stored = await client.deployments(app.id)

    async def read_store(app_id: str) -> list[object]:
        return []

    monkeypatch.setattr(controller.store, "deployments", read_store)
    assert await cache.list_deployments(app.id) == stored != []
    assert await cache.list_deployments("another") == []
    await asyncio.sleep(IDLE_TIMEOUT_S + 5)
    assert await cache.list_deployments(app.id) == []
