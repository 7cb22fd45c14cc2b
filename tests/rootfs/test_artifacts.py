"""Tests for downloading blobs: only verified content is stored."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import Response

from discovery.wire.tls.certificates import create_self_signed
from hostd.client import HostClient
from rootfs.artifacts import ArtifactFetcher
from rootfs.errors import BlobMismatch, BlobMissing, FetchFailed, NameInvalid
from rootfs.oci.store import ImageStore
from tests.rootfs.support import CONTENT, DIGEST, BlobServer
from tests.support.virtual_time import VirtualTimeLoop
from tests.support.web import serving


@pytest.fixture
async def server() -> AsyncIterator[BlobServer]:
    blob_server = BlobServer()
    async with serving(blob_server.handle) as blob_server.port:
        yield blob_server


@pytest.fixture
def store(tmp_path: Path) -> ImageStore:
    return ImageStore(tmp_path / "images")


def blob_files(store: ImageStore) -> list[Path]:
    return list(store.blobs.iterdir()) if store.blobs.exists() else []


async def test_blob_is_fetched_once(server: BlobServer, store: ImageStore) -> None:
    fetcher = ArtifactFetcher(store)
    for _ in range(2):
        path = await fetcher.fetch(server.url, DIGEST, len(CONTENT))
        assert path.read_bytes() == CONTENT
    assert len(server.requests) == 1


async def test_service_name_is_resolved_and_dead_address_is_skipped(server: BlobServer, store: ImageStore) -> None:
    async def resolve(service: str) -> list[tuple[str, int]]:
        assert service == "blobstore"
        return [("127.0.0.1", 1), ("127.0.0.1", server.port)]

    await ArtifactFetcher(store, resolve=resolve).fetch("http://blobstore.discoverd/sha256/x", DIGEST)
    assert server.requests == ["/sha256/x"]


async def test_missing_or_corrupt_blob_is_fetched_from_the_next_instance(server: BlobServer, store: ImageStore) -> None:
    empty_server, corrupt_server = BlobServer(), BlobServer()
    empty_server.handler, corrupt_server.handler = empty_server.send_not_found, corrupt_server.send_corrupt
    async with serving(empty_server.handle) as empty_server.port, serving(corrupt_server.handle) as corrupt_server.port:

        async def resolve(_: str) -> list[tuple[str, int]]:
            return [("127.0.0.1", blob_server.port) for blob_server in (empty_server, corrupt_server, server)]

        path = await ArtifactFetcher(store, resolve=resolve).fetch("http://blobstore.discoverd/sha256/x", DIGEST)
    assert path.read_bytes() == CONTENT
    assert [len(blob_server.requests) for blob_server in (empty_server, corrupt_server, server)] == [1, 1, 1]


def fetch_from_instances(store: ImageStore, *handlers: Callable[[BlobServer, Request], Awaitable[Response]]) -> Path:
    """Fetch the blob from a service with one instance for each handler. Retry delays pass in virtual time."""

    async def fetch() -> Path:
        async with AsyncExitStack() as stack:
            addresses = []
            for handler in handlers:
                instance = BlobServer()
                instance.handler = partial(handler, instance)
                addresses.append(("127.0.0.1", await stack.enter_async_context(serving(instance.handle))))

            async def resolve(_: str) -> list[tuple[str, int]]:
                return addresses

            try:
                return await ArtifactFetcher(store, resolve=resolve).fetch("http://blobstore.discoverd/x", DIGEST)
            finally:
                await stack.aclose()  # Otherwise the servers' task groups would wrap an error in exception groups.

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(fetch())


def test_busy_instance_is_retried_although_the_others_lack_the_blob(store: ImageStore) -> None:
    path = fetch_from_instances(store, BlobServer.send_not_found, BlobServer.fail_once, BlobServer.send_corrupt)
    assert path.read_bytes() == CONTENT


def test_blob_is_reported_missing_only_if_every_instance_lacks_it(store: ImageStore) -> None:
    with pytest.raises(BlobMissing):
        fetch_from_instances(store, BlobServer.send_not_found, BlobServer.send_not_found)
    with pytest.raises(FetchFailed, match="HTTP 503"):
        fetch_from_instances(store, BlobServer.send_unavailable, BlobServer.send_not_found)
    with pytest.raises(FetchFailed, match="no address"):
        fetch_from_instances(store)


async def test_broken_connection_is_retried_and_then_reported(server: BlobServer, store: ImageStore) -> None:
    server.handler = server.send_interrupted
    with pytest.raises(FetchFailed):
        await ArtifactFetcher(store).fetch(server.url, DIGEST, len(CONTENT))
    assert len(server.requests) == 3
    assert blob_files(store) == []


async def test_interrupted_downloads_resume(server: BlobServer, store: ImageStore) -> None:
    server.handler = server.send_resumable
    assert (await ArtifactFetcher(store).fetch(server.url, DIGEST, len(CONTENT))).read_bytes() == CONTENT
    async with HostClient(f"http://127.0.0.1:{server.port}") as host_client:
        assert b"".join([chunk async for chunk in host_client.blob(DIGEST)]) == CONTENT


async def test_busy_server_is_retried(server: BlobServer, store: ImageStore) -> None:
    server.handler = server.fail_once
    assert (await ArtifactFetcher(store).fetch(server.url, DIGEST)).exists()


async def test_wrong_content_is_rejected_without_retry(server: BlobServer, store: ImageStore) -> None:
    with pytest.raises(BlobMismatch):
        await ArtifactFetcher(store).fetch(server.url, "sha256:" + "0" * 64)
    assert len(server.requests) == 1
    assert blob_files(store) == []


async def test_endless_response_stops_at_the_expected_size(server: BlobServer, store: ImageStore) -> None:
    server.handler = server.send_endless
    with pytest.raises(BlobMismatch):
        await ArtifactFetcher(store).fetch(server.url, DIGEST, 1_000_000)
    assert blob_files(store) == []


async def test_missing_blob_and_redirects_are_not_retried(server: BlobServer, store: ImageStore) -> None:
    for handler in (server.send_not_found, server.send_redirect):
        server.handler = handler
        server.requests.clear()
        with pytest.raises(BlobMissing):
            await ArtifactFetcher(store).fetch(server.url, DIGEST)
        assert len(server.requests) == 1


@pytest.mark.parametrize("url", ["", "ftp://x/y", "file:///etc/passwd", "http://", "http://[::1", "blob"])
async def test_invalid_url_is_rejected(store: ImageStore, url: str) -> None:
    with pytest.raises(NameInvalid):
        await ArtifactFetcher(store).fetch(url, DIGEST)


def create_server_tls(directory: Path) -> tuple[ssl.SSLContext, Path]:
    """Create a certificate for 127.0.0.1. Return the server's TLS context and the CA file for clients."""
    pair = create_self_signed("test", ["127.0.0.1"])
    file = directory / "trusted.pem"
    file.write_bytes(pair.certificate_pem)
    (directory / "k.pem").write_bytes(pair.key_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file, directory / "k.pem")
    return context, file


async def test_https_requires_a_trusted_certificate(
    store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context, file = create_server_tls(tmp_path)
    server = BlobServer()
    async with serving(server.handle, tls=context) as port:
        url = f"https://127.0.0.1:{port}/blob"
        with pytest.raises(FetchFailed, match="certificate"):
            await ArtifactFetcher(store).fetch(url, DIGEST)
        assert server.requests == []
        monkeypatch.setenv("SSL_CERT_FILE", str(file))
        assert (await ArtifactFetcher(store).fetch(url, DIGEST)).exists()


def test_download_that_cannot_resume_is_a_temporary_failure(store: ImageStore) -> None:
    async def ignore_range(server: BlobServer, request: Request) -> Response:
        return await (server.send_complete if "Range" in request.headers else server.send_resumable)(request)

    with pytest.raises(FetchFailed, match="HTTP 200"):
        fetch_from_instances(store, ignore_range)


def test_internal_server_error_does_not_mean_that_the_blob_is_missing(store: ImageStore) -> None:
    async def fail(server: BlobServer, request: Request) -> Response:
        return Response(status_code=500)

    with pytest.raises(FetchFailed, match="HTTP 500"):
        fetch_from_instances(store, fail)


async def test_query_is_sent_and_the_announced_size_is_checked(server: BlobServer, store: ImageStore) -> None:
    async def echo_query(request: Request) -> Response:
        return Response(request.url.query)

    server.handler = echo_query
    with pytest.raises(BlobMismatch, match="ticket=1 has 8 bytes, expected 9"):
        await ArtifactFetcher(store).fetch(f"{server.url}?ticket=1", DIGEST, 9)
    with pytest.raises(NameInvalid):
        await ArtifactFetcher(store).fetch("http://a.test:port/", DIGEST)
    with pytest.raises(FetchFailed, match="no service resolver"):
        await ArtifactFetcher(store).fetch("http://blobstore.discoverd/", DIGEST)
