"""Short delays, and a plain API client."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from controller.alerts import debounce, dispatcher, monitor, nodes
from controller.daemon import ControllerDaemon
from controller.scheduler import problems
from discovery.wire.http.client import HttpClient
from tests.controller.conftest import KEY


@pytest.fixture
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(debounce, "START_DELAY_S", 0.1)
    monkeypatch.setattr(debounce, "END_DELAY_S", 0.2)
    monkeypatch.setattr(debounce, "SLOW_END_DELAY_S", 0.5)
    monkeypatch.setattr(dispatcher, "INTERVAL_S", 0.05)
    monkeypatch.setattr(dispatcher, "RETRY_DELAYS_S", (0.5,))
    monkeypatch.setattr(monitor, "INTERVAL_S", 0.05)
    monkeypatch.setattr(nodes, "PROBE_INTERVAL_S", 0.1)
    monkeypatch.setattr(problems, "PUBLISH_INTERVAL_S", 0.1)


@pytest.fixture
async def api(short_delays: None, controller: ControllerDaemon) -> AsyncIterator[HttpClient]:
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        yield http
