"""Clients send their key only to current instances of a service, and quote IDs in URL paths."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from controller.blobstore import client as blob_client
from controller.blobstore.client import BlobClient
from controller.client import asynchronous as client_module
from controller.model.apps import NewApp
from controller.model.errors import AppNotFound
from discovery import clock
from discovery.client import service_of
from discovery.wire.errors import Invalid, Unavailable
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import report_jobs, web_job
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


def test_only_a_discoverd_name_without_a_port_is_a_service() -> None:
    addresses = ("https://a.discoverd", "https://a.discoverd:8443", "https://a.test", "unix:///a.discoverd")
    assert [service_of(address) for address in addresses] == ["a", "", "", ""]


async def test_unreachable_service_is_retried_until_the_deadline(instances: FakeInstances) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        instances.addresses, start_s = [silent.getsockname()], clock.monotonic_s()
        async with FullControllerClient("http://controller.discoverd", KEY) as controller_client, asyncio.timeout(600):
            with pytest.raises(Unavailable):
                await controller_client.apps()
    assert clock.monotonic_s() - start_s >= client_module.CONNECT_TIMEOUT_S


async def test_ended_jobs_and_new_log_lines_are_returned_only_on_request(
    client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    await asyncio.sleep(1)
    labels = {"app": app.id, "type": ""}
    await report_jobs(host, web_job("a", labels), web_job("b", labels, status="done"))
    assert [job.id for job in await client.jobs("shop")] == ["a"]
    assert {job.id for job in await client.jobs("shop", include_ended=True)} == {"a", "b"}
    for id in "ab":
        host.write_log(id, id)
    async with asyncio.timeout(60):
        assert [line.text async for line in client.job_log("shop", "a", is_following=False)] == ["a"]
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(2):
            _ = [line async for line in client.job_log("shop", "a", is_following=True)]
