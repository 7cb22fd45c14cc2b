"""The cluster's key goes to nobody but a controller, also when it has moved and another job has its old number."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from controller import client
from controller.blobstore import client as shelf
from controller.blobstore.client import Shelf
from discovery.wire.errors import Unavailable
from tests.controller.client import ControllerClient
from tests.support.web import serving

KEY = "0123456789abcdef"


class Places:
    """Servers on this machine that answer everything, what they were asked, and which of them DNS names."""

    def __init__(self) -> None:
        self.named: list[tuple[str, int]] = []
        self.asked: dict[int, int] = {}
        self._stack = AsyncExitStack()

    async def resolve(self, _: str) -> list[tuple[str, int]]:
        return self.named

    async def serve(self) -> tuple[str, int]:
        async def answer(request: Request) -> Response:
            assert request.headers["Authorization"]
            self.asked[port] += 1
            return JSONResponse({"id": "disk", "free_bytes": 1} if request.url.path == "/disk" else [])

        port = await self._stack.enter_async_context(serving(answer))
        self.asked[port] = 0
        return "127.0.0.1", port

    async def close(self) -> None:
        await self._stack.aclose()


@pytest.fixture
async def places(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Places]:
    found = Places()
    for module in (client, shelf):
        monkeypatch.setattr(module, "resolve", found.resolve)
    monkeypatch.setattr(client, "PING_TIMEOUT_S", 1.0)
    monkeypatch.setattr(shelf, "LOOK_TIMEOUT_S", 1.0)
    yield found
    await found.close()


async def test_the_controllers_key_goes_where_it_is_now(places: Places) -> None:
    old, new = await places.serve(), await places.serve()
    async with ControllerClient("http://controller.discoverd", KEY) as caller:
        places.named = [old]
        await caller.apps()
        places.named = [old, new]
        await caller.apps()
        assert places.asked == {old[1]: 4, new[1]: 0}  # a ping before each
        places.named = [new]
        await caller.apps()
        assert places.asked == {old[1]: 4, new[1]: 2}
        places.named = []
        with pytest.raises(Unavailable):
            await caller.apps()


async def test_the_blob_stores_key_goes_to_no_place_that_it_has_left(places: Places) -> None:
    places.named = [old := await places.serve()]
    store = Shelf("http://blobstore.discoverd", KEY)
    place = await store.place()
    assert await store.kept(place) == []
    places.named = [await places.serve()]
    with pytest.raises(Unavailable, match="no longer"):
        await store.kept(place)
    assert places.asked[old[1]] == 2


async def test_an_instance_whose_node_is_lost_is_passed_over(places: Places) -> None:
    """It is registered until its lease ends, and does not even refuse a connection."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as silent:
        places.named = [("127.0.0.1", silent.getsockname()[1]), await places.serve()]
        for _ in range(5):  # it may be asked first, or not
            async with ControllerClient("http://controller.discoverd", KEY) as caller:
                assert await caller.apps() == []
        store = Shelf("http://blobstore.discoverd", KEY)
        assert await store.place() == f"http://127.0.0.1:{places.named[1][1]}"
