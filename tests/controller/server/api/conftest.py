"""Two teams, each given as the path parameters of its objects."""

from __future__ import annotations

import pytest

from controller.daemon import ControllerDaemon
from tests.controller.client import FullControllerClient
from tests.controller.server.api.access import add_tenant


@pytest.fixture
async def own(controller: ControllerDaemon, client: FullControllerClient) -> dict[str, str]:
    return await add_tenant(controller, client, "apricot")


@pytest.fixture
async def foreign(controller: ControllerDaemon, client: FullControllerClient, own: dict[str, str]) -> dict[str, str]:
    return await add_tenant(controller, client, "blueberry")
