"""The HTTP API of a single blob store instance. `test_contract.py` covers permanent blobs."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from starlette.types import Message

from controller.blobstore import daemon
from controller.blobstore.client import BlobClient
from controller.blobstore.disk import CHUNK_BYTES
from controller.blobstore.errors import (
    BlobMalformed,
    BlobNotFound,
    BlobTooLarge,
    InsufficientStorage,
    TicketRefused,
)
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.http.client import HttpClient
from tests.controller.blobstore.cluster import truncating_proxy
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


async def test_every_key_is_accepted_and_the_api_is_described(base_url: str) -> None:
    for key in ("new", "old"):
        assert await BlobClient(base_url, key).list_blobs(base_url) == []
    async with HttpSession().get(f"{base_url}/openapi.json") as response:
        assert "/temp/{name}" in await response.text()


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
