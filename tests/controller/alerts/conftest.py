"""A plain API client."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from controller.daemon import ControllerDaemon
from discovery.wire.http.client import HttpClient
from tests.controller.conftest import KEY


@pytest.fixture
async def api(controller: ControllerDaemon) -> AsyncIterator[HttpClient]:
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        yield http
