"""How the dashboard chooses a controller, and builds the paths of its requests."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
from starlette.requests import Request
from starlette.responses import Response

from controller.client.asynchronous import ControllerClient
from controller.model.endpoints.base import SEGMENT_LENGTH_MAX
from controller.model.endpoints.metrics import SCRAPE_METRICS
from controller.web.daemon import PING_VALID_S
from controller.web.pages import fill_path
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.http.server import error_response
from tests.support.web import serving


async def test_client_keeps_its_controller_until_it_fails_a_ping(monkeypatch: pytest.MonkeyPatch) -> None:
    down: set[str] = set()

    async def respond(request: Request) -> Response:
        is_down = request.url.path == "/ping" and f"http://{request.headers['Host']}" in down
        return error_response(Unavailable("stopping")) if is_down else Response(f"http://{request.headers['Host']}")

    async def resolve(service: str) -> list[tuple[str, int]]:
        return [("127.0.0.1", port) for port in ports if service == "controller"]

    monkeypatch.setattr("controller.client.asynchronous.resolve", resolve)
    async with AsyncExitStack() as stack:
        ports = [await stack.enter_async_context(serving(respond)) for _ in range(3)]
        client = ControllerClient("http://controller.discoverd", connect_timeout_s=0, ping_valid_s=PING_VALID_S)
        await stack.enter_async_context(client)
        for _ in ports:
            current = await client.send(SCRAPE_METRICS())
            assert current.decode() not in down
            for _ in range(5):
                await asyncio.sleep(PING_VALID_S + 0.1)
                assert await client.send(SCRAPE_METRICS()) == current
            down.add(current.decode())
            assert await client.send(SCRAPE_METRICS()) == current, "the last ping is still valid"
            await asyncio.sleep(PING_VALID_S + 0.1)
        with pytest.raises(Unavailable, match="no controller"):
            await client.send(SCRAPE_METRICS())


def test_value_fills_exactly_one_path_segment() -> None:
    longest = "a" * SEGMENT_LENGTH_MAX
    assert fill_path("/{}/{}", "a/b?", longest) == f"/a%2Fb%3F/{longest}"
    for value in ("", ".", "..", "a\n", longest + "a"):
        with pytest.raises(Invalid):
            fill_path("/{}/{}", "a", value)
