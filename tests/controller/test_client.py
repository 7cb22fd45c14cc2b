"""Clients send their key only to current instances of a service, and quote IDs in URL paths."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from controller import client as client_module
from controller.blobstore import client as blob_client
from controller.blobstore.client import BlobClient
from controller.errors import AppNotFound
from controller.types import NewApp
from discovery.wire.errors import Invalid, Unavailable
from tests.controller.client import FullControllerClient
from tests.support.web import serving

KEY = "0123456789abcdef"


class FakeInstances:
    """Local HTTP servers that count their requests, and a fake resolver that returns the registered ones."""

    def __init__(self) -> None:
        self.addresses: list[tuple[str, int]] = []
        self.request_counts: dict[int, int] = {}
        self._stack = AsyncExitStack()

    async def resolve(self, _: str) -> list[tuple[str, int]]:
        return self.addresses

    async def serve(self) -> tuple[str, int]:
        async def respond(request: Request) -> Response:
            assert request.headers["Authorization"]
            self.request_counts[port] += 1
            return JSONResponse({"id": "disk", "free_bytes": 1} if request.url.path == "/disk" else [])

        port = await self._stack.enter_async_context(serving(respond))
        self.request_counts[port] = 0
        return "127.0.0.1", port

    async def close(self) -> None:
        await self._stack.aclose()


@pytest.fixture
async def instances(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeInstances]:
    fake_instances = FakeInstances()
    for module in (client_module, blob_client):
        monkeypatch.setattr(module, "resolve", fake_instances.resolve)
    yield fake_instances
    await fake_instances.close()


async def test_controller_key_is_sent_only_to_registered_instances(instances: FakeInstances) -> None:
    old, new = await instances.serve(), await instances.serve()
    async with FullControllerClient("http://controller.discoverd", KEY) as controller_client:
        instances.addresses = [old]
        await controller_client.apps()
        instances.addresses = [old, new]
        await controller_client.apps()
        assert instances.request_counts == {old[1]: 4, new[1]: 0}  # Each request is preceded by a ping.
        instances.addresses = [new]
        await controller_client.apps()
        assert instances.request_counts == {old[1]: 4, new[1]: 2}
        instances.addresses = []
        with pytest.raises(Unavailable):
            await controller_client.apps()


async def test_blob_store_key_is_not_sent_to_a_deregistered_instance(instances: FakeInstances) -> None:
    instances.addresses = [old := await instances.serve()]
    store = BlobClient("http://blobstore.discoverd", KEY)
    instance_url = await store.pick_instance()
    assert await store.list_blobs(instance_url) == []
    instances.addresses = [await instances.serve()]
    with pytest.raises(Unavailable, match="no longer"):
        await store.list_blobs(instance_url)
    assert instances.request_counts[old[1]] == 2


async def test_instance_on_a_failed_node_is_skipped(instances: FakeInstances) -> None:
    """An instance on a failed node stays registered until its lease expires, and connections to it hang."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as unresponsive_socket:
        instances.addresses = [("127.0.0.1", unresponsive_socket.getsockname()[1]), await instances.serve()]
        for _ in range(5):  # The client picks an instance at random.
            async with FullControllerClient("http://controller.discoverd", KEY) as controller_client:
                assert await controller_client.apps() == []
        store = BlobClient("http://blobstore.discoverd", KEY)
        assert await store.pick_instance() == f"http://127.0.0.1:{instances.addresses[1][1]}"


async def test_app_id_cannot_select_another_endpoint(client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="example"))
    with pytest.raises(AppNotFound):
        await client.stop_job("example?", "job")  # Without quoting, this would be DELETE /apps/example
    assert (await client.app("example")).name == "example"


async def test_digest_cannot_add_a_query() -> None:
    with pytest.raises(Invalid, match="invalid blob digest"):
        await BlobClient("http://127.0.0.1:1", "key").delete("http://127.0.0.1:1", "sha256:0?a=b", min_age_s=0)
