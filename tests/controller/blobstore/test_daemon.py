"""The HTTP API of a single blob store instance, and the client's resumed downloads."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from starlette.types import Message

from controller.blobstore import daemon
from controller.blobstore.client import BlobClient
from controller.blobstore.disk import CHUNK_BYTES
from controller.blobstore.errors import (
    BlobMalformed,
    BlobNotFound,
    BlobTooLarge,
    DigestMismatch,
    InsufficientStorage,
    TicketRefused,
)
from controller.blobstore.types import Blob
from discovery.wire.errors import Invalid, Unauthorized, Unavailable
from discovery.wire.http.client import HttpClient
from tests.support.virtual_time import step_wall_clock
from tests.support.web import HttpSession

CONTENT = b"x" * 3_000_000
DIGEST_HEX = hashlib.sha256(CONTENT).hexdigest()


@pytest.fixture
async def base_url(tmp_path: Path) -> AsyncIterator[str]:
    environment = {"BLOBSTORE_KEY": "new,old", "BLOBSTORE_DATA": str(tmp_path), "BLOBSTORE_RESERVE_MIB": "0"}
    async with daemon.running(environment, "127.0.0.1") as port:
        yield f"http://127.0.0.1:{port}"


async def _body(raw: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(raw), 100_000):
        yield raw[start : start + 100_000]


async def test_store_read_list_and_delete_require_the_key(base_url: str) -> None:
    async with HttpClient(base_url, key="old") as authorized_client, HttpClient(base_url) as anonymous_client:
        with pytest.raises(Unauthorized):
            await anonymous_client.request("PUT", f"/sha256/{DIGEST_HEX}", data=_body(CONTENT))
        with pytest.raises(BlobNotFound):
            await authorized_client.request("GET", f"/sha256/{DIGEST_HEX}")
        blob = await authorized_client.request("PUT", f"/sha256/{DIGEST_HEX}", into=Blob, data=_body(CONTENT))
        assert blob == Blob(digest=f"sha256:{DIGEST_HEX}", size_bytes=len(CONTENT))
        assert await authorized_client.request("GET", f"/sha256/{DIGEST_HEX}") == CONTENT
        with pytest.raises(Unauthorized):
            await anonymous_client.request("GET", f"/sha256/{DIGEST_HEX}")
        with pytest.raises(Unauthorized):
            await anonymous_client.request("GET", "/sha256")
        with pytest.raises(Unauthorized):
            await anonymous_client.request("DELETE", f"/sha256/{DIGEST_HEX}")
        assert await authorized_client.request("GET", "/sha256", into=list[Blob]) == [blob]
        await authorized_client.request("DELETE", f"/sha256/{DIGEST_HEX}")
        assert await authorized_client.request("GET", "/sha256", into=list[Blob]) == []


async def test_head_and_range_requests_are_served_with_a_bearer_key(base_url: str) -> None:
    session, url = HttpSession(), f"{base_url}/sha256/{DIGEST_HEX}"
    async with session.request("PUT", url, CONTENT, headers={"Authorization": "Bearer new"}) as response:
        assert response.status == 200
    async with session.request("HEAD", url, headers={"Authorization": "Bearer new"}) as response:
        assert (response.status, response.headers["content-length"]) == (200, str(len(CONTENT)))
        assert "immutable" in response.headers["cache-control"]
    async with session.get(url, headers={"Range": "bytes=10-19", "Authorization": "Bearer new"}) as response:
        assert (response.status, len(await response.read())) == (206, 10)
    async with session.get(f"{base_url}/openapi.json") as response:
        assert "/temp/{name}" in await response.text()


async def test_digest_mismatch_is_refused(base_url: str) -> None:
    async with HttpClient(base_url, key="new") as authorized_client:
        with pytest.raises(DigestMismatch):
            await authorized_client.request("PUT", f"/sha256/{DIGEST_HEX}", data=_body(CONTENT[:-1]))
        with pytest.raises(Invalid):
            await authorized_client.request("PUT", "/sha256/xyz", data=_body(CONTENT))
        assert await authorized_client.request("GET", "/sha256", into=list[Blob]) == []


async def _request_with_ticket(method: str, url: str, data: bytes | None = None) -> tuple[int, bytes]:
    async with HttpSession().request(method, url, data or b"") as response:
        return response.status, await response.read()


async def test_read_ticket_is_single_use(base_url: str) -> None:
    client = BlobClient(base_url, "new,old")
    await client.put_temp(base_url, "some-source", _body(CONTENT))
    url = await client.create_ticket(base_url, "GET", "some-source", ttl_s=60)
    assert await _request_with_ticket("GET", url) == (200, CONTENT)
    status, body = await _request_with_ticket("GET", url)
    assert status == TicketRefused.http_status
    assert b"already used" in body


@pytest.mark.parametrize("size_bytes", [10, 2 * CHUNK_BYTES, 2 * CHUNK_BYTES + 1])
async def test_read_once_blob_is_deleted_before_its_last_chunk_is_sent(tmp_path: Path, size_bytes: int) -> None:
    (path := tmp_path / "blob").write_bytes(bytes(size_bytes))
    existed_at_chunk = []

    async def send(message: Message) -> None:
        if message.get("body"):
            existed_at_chunk.append(path.exists())

    await daemon._ReadOnceResponse(path)({"type": "http", "method": "GET", "headers": []}, asyncio.Future, send)
    assert all(existed_at_chunk[:-1])
    assert not existed_at_chunk[-1]


async def test_upload_ticket_is_single_use_and_limited_in_size(base_url: str) -> None:
    client = BlobClient(base_url, "new,old")
    url = await client.create_ticket(base_url, "PUT", "some-slug", ttl_s=60, max_bytes=len(CONTENT))
    assert (await _request_with_ticket("PUT", url, CONTENT + b"x"))[0] == BlobTooLarge.http_status
    url = await client.create_ticket(base_url, "PUT", "some-slug", ttl_s=60, max_bytes=len(CONTENT))
    assert (await _request_with_ticket("PUT", url, CONTENT))[0] == 200
    assert (await _request_with_ticket("PUT", url, CONTENT))[0] == TicketRefused.http_status
    assert (await _request_with_ticket("GET", url))[0] == TicketRefused.http_status
    assert (await _request_with_ticket("PUT", url.replace("some-slug", "other-slug"), CONTENT))[
        0
    ] == TicketRefused.http_status
    assert (await _request_with_ticket("DELETE", url))[0] == TicketRefused.http_status
    assert (await client.commit_temp(base_url, "some-slug")).digest == f"sha256:{DIGEST_HEX}"
    assert client.layer_url(f"sha256:{DIGEST_HEX}") == f"{base_url}/sha256/{DIGEST_HEX}"
    async with HttpClient(base_url, key="new") as authorized_client:
        assert await authorized_client.request("GET", f"/sha256/{DIGEST_HEX}") == CONTENT
    await client.delete_temp(base_url, "some-slug")
    with pytest.raises(BlobNotFound):
        await client.commit_temp(base_url, "some-slug")


async def test_full_disk_raises_insufficient_storage(tmp_path: Path) -> None:
    environment = {"BLOBSTORE_KEY": "k", "BLOBSTORE_DATA": str(tmp_path), "BLOBSTORE_RESERVE_MIB": str(2**30)}
    async with daemon.running(environment, "127.0.0.1") as port:
        client = BlobClient(f"http://127.0.0.1:{port}", "k")
        with pytest.raises(InsufficientStorage) as error_info:
            await client.put_temp(client.address, "some-source", _body(CONTENT))
        assert not error_info.value.retry
        assert list((tmp_path / "incoming").iterdir()) == []


async def test_daemon_refuses_to_start_without_a_key() -> None:
    with pytest.raises(Invalid, match="BLOBSTORE_KEY"):
        async with daemon.running({}):
            pass


async def test_storing_a_blob_again_resets_its_age(base_url: str, tmp_path: Path) -> None:
    client = BlobClient(base_url, "new")
    for _ in range(2):
        await client.put_temp(base_url, "some-slug", _body(CONTENT))
        await client.commit_temp(base_url, "some-slug")
        (path,) = (tmp_path / "sha256").glob("*/*")
        await client.delete(base_url, f"sha256:{DIGEST_HEX}", min_age_s=600)
        assert len(await client.list_blobs(base_url)) == 1
        os.utime(path, (0, 0))  # the second iteration stores an old blob again
    await client.delete(base_url, f"sha256:{DIGEST_HEX}", min_age_s=600)
    assert await client.list_blobs(base_url) == []
    await client.delete(base_url, f"sha256:{DIGEST_HEX}", min_age_s=600)


@asynccontextmanager
async def truncating_proxy(base_url: str, after_bytes: int, *, supports_ranges: bool = True) -> AsyncIterator[str]:
    """Yield the URL of a proxy to a blob store that truncates every response after `after_bytes`."""

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", urlsplit(base_url).port)
        with closing(writer), closing(upstream_writer):
            head = (await reader.readuntil(b"\r\n\r\n"))[:-2] + b"Connection: close\r\n\r\n"
            upstream_writer.write(head if supports_ranges else head.replace(b"Range:", b"Ignored:"))
            writer.write((await upstream_reader.read())[:after_bytes])

    async with await asyncio.start_server(relay, "127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_interrupted_download_is_resumed(base_url: str, tmp_path: Path) -> None:
    content = os.urandom(1_000_000)
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    await BlobClient(base_url, "new").store(digest, _body(content), timeout_s=30)
    async with truncating_proxy(base_url, 300_000) as proxy_url:
        await BlobClient(proxy_url, "new").fetch(digest, tmp_path / "fetched")
    assert (tmp_path / "fetched").read_bytes() == content


async def test_download_is_not_resumed_if_the_server_ignores_the_range(base_url: str, tmp_path: Path) -> None:
    digest = f"sha256:{DIGEST_HEX}"
    await BlobClient(base_url, "new").store(digest, _body(CONTENT), timeout_s=30)
    async with truncating_proxy(base_url, 300_000, supports_ranges=False) as proxy_url, asyncio.timeout(10):
        with pytest.raises(Unavailable, match="cannot resume the download"):
            await BlobClient(proxy_url, "new").fetch(digest, tmp_path / "fetched")
    assert (tmp_path / "fetched").stat().st_size <= 300_000


async def test_temporary_blob_needs_credentials_and_is_deleted_by_a_read_or_with_its_parts(
    base_url: str, tmp_path: Path
) -> None:
    client = BlobClient(base_url, "new,unknown")
    for name in ("some-slug", "some-slug--0", "some-source"):
        await client.put_temp(base_url, name, _body(b"1"))
    for method in ("GET", "PUT"):
        assert (await _request_with_ticket(method, f"{base_url}/temp/some-slug"))[0] == 401
    with pytest.raises(BlobMalformed):
        await client.read_temp(base_url, "some-source", str)
    await client.delete_temp(base_url, "some-slug")
    for keeps_blob in (True, False):
        url = await client.create_ticket(base_url, "GET", "some-source", ttl_s=60, keeps_blob=keeps_blob)
        assert await _request_with_ticket("GET", url) == (200, b"1")
    assert list((tmp_path / "temp").iterdir()) == []


async def test_expired_temporary_blob_is_deleted_in_the_background(base_url: str, tmp_path: Path) -> None:
    await BlobClient(base_url, "new").put_temp(base_url, "some-slug", _body(b"1"))
    for step_s, count in ((3000, 1), (600, 0)):
        step_wall_clock(step_s)
        await asyncio.sleep(daemon.CLEANUP_INTERVAL_S + 1)
        assert len(list((tmp_path / "temp").iterdir())) == count
