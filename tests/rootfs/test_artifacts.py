"""Fetching: what arrives is what was promised, or nothing is kept."""

import asyncio
import hashlib
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from discovery.wire.tls.certificates import create_self_signed
from hostd.client import HostClient
from rootfs.artifacts import Artifacts
from rootfs.errors import BlobMismatch, BlobMissing, FetchFailed, NameInvalid
from rootfs.oci.store import Store
from tests.support.web import serving

CONTENT = os.urandom(3_000_000)
DIGEST = "sha256:" + hashlib.sha256(CONTENT).hexdigest()
Handler = Callable[[Request], Awaitable[Response]]


class Server:
    """A real HTTP server whose answers a test chooses."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.handler: Handler = self.whole
        self.port = 0

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/blob"

    async def answer(self, request: Request) -> Response:
        self.requests.append(request.url.path)
        return await self.handler(request)

    async def whole(self, request: Request) -> Response:
        return Response(CONTENT)

    async def broken_off(self, request: Request) -> Response:
        async def part() -> AsyncIterator[bytes]:
            yield CONTENT[:100_000]
            request.scope["state"]["transport"].abort()

        return StreamingResponse(part(), headers={"Content-Length": str(len(CONTENT))})

    async def in_pieces(self, request: Request) -> Response:
        """Break off after 100 kB each time, but go on where the client asks."""
        offset = int(request.headers.get("Range", "bytes=0-")[6:-1])

        async def part() -> AsyncIterator[bytes]:
            yield CONTENT[offset : offset + 100_000]
            request.scope["state"]["transport"].close()

        headers = {"Content-Length": str(len(CONTENT) - offset), "Accept-Ranges": "bytes"}
        return StreamingResponse(part(), 206 if offset else 200, headers)

    async def failing_once(self, request: Request) -> Response:
        return Response(status_code=503) if len(self.requests) == 1 else await self.whole(request)

    async def endless(self, request: Request) -> Response:
        async def parts() -> AsyncIterator[bytes]:
            while True:
                yield bytes(100_000)
                await asyncio.sleep(0)  # or the loop never hears that the client has left

        return StreamingResponse(parts())

    async def missing(self, request: Request) -> Response:
        return Response(status_code=404)

    async def elsewhere(self, request: Request) -> Response:
        return Response(status_code=302, headers={"Location": "http://127.0.0.1:1/"})


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    found = Server()
    async with serving(found.answer) as found.port:
        yield found


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "images")


def leftovers(store: Store) -> list[Path]:
    return list(store.blobs.iterdir()) if store.blobs.exists() else []


async def test_blob_is_fetched_once(server: Server, store: Store) -> None:
    artifacts = Artifacts(store)
    for _ in range(2):
        path = await artifacts.fetch(server.url, DIGEST, len(CONTENT))
        assert path.read_bytes() == CONTENT
    assert len(server.requests) == 1


async def test_service_names_are_resolved_and_a_dead_address_passed_over(server: Server, store: Store) -> None:
    async def resolve(service: str) -> list[tuple[str, int]]:
        assert service == "blobstore"
        return [("127.0.0.1", 1), ("127.0.0.1", server.port)]

    await Artifacts(store, resolve=resolve).fetch("http://blobstore.discoverd/sha256/x", DIGEST)
    assert server.requests == ["/sha256/x"]


async def test_what_one_instance_does_not_have_is_asked_of_the_next(server: Server, store: Store) -> None:
    without, wrong = Server(), Server()
    without.handler, wrong.handler = without.missing, lambda _: asyncio.sleep(0, Response(CONTENT[::-1]))
    async with serving(without.answer) as without.port, serving(wrong.answer) as wrong.port:

        async def resolve(_: str) -> list[tuple[str, int]]:
            return [("127.0.0.1", each.port) for each in (without, wrong, server)]

        path = await Artifacts(store, resolve=resolve).fetch("http://blobstore.discoverd/sha256/x", DIGEST)
    assert path.read_bytes() == CONTENT
    assert [len(each.requests) for each in (without, wrong, server)] == [1, 1, 1]


async def test_connection_that_breaks_is_tried_again_and_then_told(server: Server, store: Store) -> None:
    server.handler = server.broken_off
    with pytest.raises(FetchFailed):
        await Artifacts(store).fetch(server.url, DIGEST, len(CONTENT))
    assert len(server.requests) == 3
    assert leftovers(store) == []


async def test_slugs_and_layers_go_on_where_they_broke_off(server: Server, store: Store) -> None:
    server.handler = server.in_pieces
    assert (await Artifacts(store).fetch(server.url, DIGEST, len(CONTENT))).read_bytes() == CONTENT
    async with HostClient(f"http://127.0.0.1:{server.port}") as host:
        assert b"".join([part async for part in host.blob(DIGEST)]) == CONTENT


async def test_busy_server_is_asked_again(server: Server, store: Store) -> None:
    server.handler = server.failing_once
    assert (await Artifacts(store).fetch(server.url, DIGEST)).exists()


async def test_other_bytes_are_refused_at_once(server: Server, store: Store) -> None:
    with pytest.raises(BlobMismatch):
        await Artifacts(store).fetch(server.url, "sha256:" + "0" * 64)
    assert len(server.requests) == 1
    assert leftovers(store) == []


async def test_endless_answer_ends_at_the_promised_size(server: Server, store: Store) -> None:
    server.handler = server.endless
    with pytest.raises(BlobMismatch):
        await Artifacts(store).fetch(server.url, DIGEST, 1_000_000)
    assert leftovers(store) == []


async def test_missing_blob_and_redirects_are_not_retried(server: Server, store: Store) -> None:
    for handler in (server.missing, server.elsewhere):
        server.handler = handler
        server.requests.clear()
        with pytest.raises(BlobMissing):
            await Artifacts(store).fetch(server.url, DIGEST)
        assert len(server.requests) == 1


@pytest.mark.parametrize("url", ["", "ftp://x/y", "file:///etc/passwd", "http://", "http://[::1", "blob"])
async def test_odd_urls_are_refused(store: Store, url: str) -> None:
    with pytest.raises(NameInvalid):
        await Artifacts(store).fetch(url, DIGEST)


def certificate(folder: Path) -> tuple[ssl.SSLContext, Path]:
    """Make a certificate for 127.0.0.1; returns the server's side, and the file of who trusts it."""
    pair = create_self_signed("test", ["127.0.0.1"])
    file = folder / "trusted.pem"
    file.write_bytes(pair.certificate_pem)
    (folder / "k.pem").write_bytes(pair.key_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file, folder / "k.pem")
    return context, file


async def test_https_asks_for_a_certificate_that_the_machine_trusts(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context, file = certificate(tmp_path)
    found = Server()
    async with serving(found.answer, tls=context) as port:
        url = f"https://127.0.0.1:{port}/blob"
        with pytest.raises(FetchFailed, match="certificate"):
            await Artifacts(store).fetch(url, DIGEST)
        assert found.requests == []
        monkeypatch.setenv("SSL_CERT_FILE", str(file))
        assert (await Artifacts(store).fetch(url, DIGEST)).exists()
