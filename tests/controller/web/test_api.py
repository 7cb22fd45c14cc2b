"""How the dashboard chooses a controller, and builds the paths of its requests."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from controller.web.api import PING_VALID_S, SEGMENT_LENGTH_MAX, ControllerPool, fill_path
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.http.server import error_response
from tests.support.web import serving


async def test_pool_keeps_its_controller_until_it_fails_a_ping(monkeypatch: pytest.MonkeyPatch) -> None:
    down: set[str] = set()

    async def respond(request: Request) -> Response:
        is_down = f"http://{request.headers['Host']}" in down
        return error_response(Unavailable("stopping")) if is_down else JSONResponse({})

    async def resolve(service: str) -> list[tuple[str, int]]:
        return [("127.0.0.1", port) for port in ports if service == "controller"]

    monkeypatch.setattr("controller.web.api.resolve", resolve)
    async with AsyncExitStack() as stack:
        ports = [await stack.enter_async_context(serving(respond)) for _ in range(3)]
        pool = ControllerPool("http://controller.discoverd", None)
        stack.push_async_callback(pool.close)
        for _ in ports:
            current = await pool.client()
            assert current.address not in down
            for _ in range(5):
                await asyncio.sleep(PING_VALID_S + 0.1)
                assert await pool.client() is current
            down.add(current.address)
            assert await pool.client() is current, "the last ping is still valid"
            await asyncio.sleep(PING_VALID_S + 0.1)
        with pytest.raises(Unavailable, match="no controller"):
            await pool.client()


def test_value_fills_exactly_one_path_segment() -> None:
    longest = "a" * SEGMENT_LENGTH_MAX
    assert fill_path("/{}/{}", "a/b?", longest) == f"/a%2Fb%3F/{longest}"
    for value in ("", ".", "..", "a\n", longest + "a"):
        with pytest.raises(Invalid):
            fill_path("/{}/{}", "a", value)
