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

from controller.blobstore import daemon as blobstore
from controller.blobstore.client import BlobClient
from controller.blobstore.disk import CHUNK_BYTES
from controller.blobstore.errors import BlobNotFound, BlobTooLarge, DigestMismatch, InsufficientStorage, TicketRefused
from controller.blobstore.types import Blob
from discovery.wire.errors import Invalid, Unauthorized, Unavailable
from discovery.wire.http.client import HttpClient
from tests.support.web import Session

TEXT = b"x" * 3_000_000
HEX = hashlib.sha256(TEXT).hexdigest()


@pytest.fixture
async def place(tmp_path: Path) -> AsyncIterator[str]:
    environment = {"BLOBSTORE_KEY": "new,old", "BLOBSTORE_DATA": str(tmp_path), "BLOBSTORE_RESERVE_MIB": "0"}
    async with blobstore.running(environment, "127.0.0.1") as port:
        yield f"http://127.0.0.1:{port}"


async def _body(raw: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(raw), 100_000):
        yield raw[start : start + 100_000]


async def test_the_key_is_needed_to_store_read_list_and_remove(place: str) -> None:
    async with HttpClient(place, key="old") as keyed, HttpClient(place) as stranger:
        with pytest.raises(Unauthorized):
            await stranger.request("PUT", f"/sha256/{HEX}", data=_body(TEXT))
        with pytest.raises(BlobNotFound):
            await keyed.request("GET", f"/sha256/{HEX}")
        blob = await keyed.request("PUT", f"/sha256/{HEX}", into=Blob, data=_body(TEXT))
        assert blob == Blob(digest=f"sha256:{HEX}", size_bytes=len(TEXT))
        assert await keyed.request("GET", f"/sha256/{HEX}") == TEXT
        with pytest.raises(Unauthorized):
            await stranger.request("GET", f"/sha256/{HEX}")
        with pytest.raises(Unauthorized):
            await stranger.request("GET", "/sha256")
        with pytest.raises(Unauthorized):
            await stranger.request("DELETE", f"/sha256/{HEX}")
        assert await keyed.request("GET", "/sha256", into=list[Blob]) == [blob]
        await keyed.request("DELETE", f"/sha256/{HEX}")
        assert await keyed.request("GET", "/sha256", into=list[Blob]) == []


async def test_head_ranges_and_bearer_keys_work(place: str) -> None:
    session, url = Session(), f"{place}/sha256/{HEX}"
    async with session.request("PUT", url, TEXT, headers={"Authorization": "Bearer new"}) as answer:
        assert answer.status == 200
    async with session.request("HEAD", url, headers={"Authorization": "Bearer new"}) as answer:
        assert (answer.status, answer.headers["content-length"]) == (200, str(len(TEXT)))
        assert "immutable" in answer.headers["cache-control"]
    async with session.get(url, headers={"Range": "bytes=10-19", "Authorization": "Bearer new"}) as answer:
        assert (answer.status, len(await answer.read())) == (206, 10)
    async with session.get(f"{place}/openapi.json") as answer:
        assert "/temp/{name}" in await answer.text()


async def test_content_that_is_not_its_hash_is_refused(place: str) -> None:
    async with HttpClient(place, key="new") as keyed:
        with pytest.raises(DigestMismatch):
            await keyed.request("PUT", f"/sha256/{HEX}", data=_body(TEXT[:-1]))
        with pytest.raises(Invalid):
            await keyed.request("PUT", "/sha256/xyz", data=_body(TEXT))
        assert await keyed.request("GET", "/sha256", into=list[Blob]) == []


async def _by_ticket(method: str, url: str, data: bytes | None = None) -> tuple[int, bytes]:
    async with Session().request(method, url, data or b"") as answer:
        return answer.status, await answer.read()


async def test_a_ticket_reads_once(place: str) -> None:
    shelf = BlobClient(place, "new,old")
    await shelf.put_temp(place, "some-source", _body(TEXT))
    url = await shelf.create_ticket(place, "GET", "some-source", ttl_s=60)
    assert await _by_ticket("GET", url) == (200, TEXT)
    status, body = await _by_ticket("GET", url)
    assert status == TicketRefused.http_status
    assert b"already used" in body


@pytest.mark.parametrize("size_bytes", [10, 2 * CHUNK_BYTES, 2 * CHUNK_BYTES + 1])
async def test_what_is_read_once_is_gone_before_its_last_byte_leaves(tmp_path: Path, size_bytes: int) -> None:
    (path := tmp_path / "blob").write_bytes(bytes(size_bytes))
    was_there = []

    async def send(message: Message) -> None:
        if message.get("body"):
            was_there.append(path.exists())

    await blobstore._ReadOnceResponse(path)({"type": "http", "method": "GET", "headers": []}, asyncio.Future, send)
    assert all(was_there[:-1])
    assert not was_there[-1]


async def test_a_ticket_stores_once_within_its_limit_and_the_slug_is_kept(place: str) -> None:
    shelf = BlobClient(place, "new,old")
    url = await shelf.create_ticket(place, "PUT", "some-slug", ttl_s=60, bytes_max=len(TEXT))
    assert (await _by_ticket("PUT", url, TEXT + b"x"))[0] == BlobTooLarge.http_status
    url = await shelf.create_ticket(place, "PUT", "some-slug", ttl_s=60, bytes_max=len(TEXT))
    assert (await _by_ticket("PUT", url, TEXT))[0] == 200
    assert (await _by_ticket("PUT", url, TEXT))[0] == TicketRefused.http_status
    assert (await _by_ticket("GET", url))[0] == TicketRefused.http_status
    assert (await _by_ticket("PUT", url.replace("some-slug", "other-slug"), TEXT))[0] == TicketRefused.http_status
    assert (await _by_ticket("DELETE", url))[0] == TicketRefused.http_status
    assert (await shelf.commit_temp(place, "some-slug")).digest == f"sha256:{HEX}"
    assert shelf.layer_url(f"sha256:{HEX}") == f"{place}/sha256/{HEX}"
    async with HttpClient(place, key="new") as keyed:
        assert await keyed.request("GET", f"/sha256/{HEX}") == TEXT
    await shelf.delete_temp(place, "some-slug")
    with pytest.raises(BlobNotFound):
        await shelf.commit_temp(place, "some-slug")


async def test_a_full_disk_is_said_with_its_own_error(tmp_path: Path) -> None:
    environment = {"BLOBSTORE_KEY": "k", "BLOBSTORE_DATA": str(tmp_path), "BLOBSTORE_RESERVE_MIB": str(2**30)}
    async with blobstore.running(environment, "127.0.0.1") as port:
        shelf = BlobClient(f"http://127.0.0.1:{port}", "k")
        with pytest.raises(InsufficientStorage) as caught:
            await shelf.put_temp(shelf.address, "some-source", _body(TEXT))
        assert not caught.value.retry
        assert list((tmp_path / "incoming").iterdir()) == []


async def test_a_store_without_a_key_does_not_start() -> None:
    with pytest.raises(Invalid, match="BLOBSTORE_KEY"):
        async with blobstore.running({}):
            pass


async def test_a_blob_that_was_kept_again_is_not_removed(place: str, tmp_path: Path) -> None:
    shelf = BlobClient(place, "new")
    for _ in range(2):
        await shelf.put_temp(place, "some-slug", _body(TEXT))
        await shelf.commit_temp(place, "some-slug")
        (path,) = (tmp_path / "sha256").glob("*/*")
        await shelf.delete(place, f"sha256:{HEX}", min_age_s=600)
        assert len(await shelf.list_blobs(place)) == 1
        os.utime(path, (0, 0))
    os.utime(path, (0, 0))
    await shelf.delete(place, f"sha256:{HEX}", min_age_s=600)
    assert await shelf.list_blobs(place) == []
    await shelf.delete(place, f"sha256:{HEX}", min_age_s=600)


@asynccontextmanager
async def breaking_link(place: str, after_bytes: int, *, has_ranges: bool = True) -> AsyncIterator[str]:
    """Yield another way to a blob store, on which each answer breaks off after so many bytes."""

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", urlsplit(place).port)
        with closing(writer), closing(requests):
            head = (await reader.readuntil(b"\r\n\r\n"))[:-2] + b"Connection: close\r\n\r\n"
            requests.write(head if has_ranges else head.replace(b"Range:", b"Ignored:"))
            writer.write((await answers.read())[:after_bytes])

    async with await asyncio.start_server(relay, "127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_a_download_that_breaks_off_is_resumed(place: str, tmp_path: Path) -> None:
    content = os.urandom(1_000_000)
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    await BlobClient(place, "new").store(digest, _body(content), timeout_s=30)
    async with breaking_link(place, 300_000) as link:
        await BlobClient(link, "new").fetch(digest, tmp_path / "fetched")
    assert (tmp_path / "fetched").read_bytes() == content


async def test_a_download_is_not_resumed_with_the_beginning_again(place: str, tmp_path: Path) -> None:
    digest = f"sha256:{HEX}"
    await BlobClient(place, "new").store(digest, _body(TEXT), timeout_s=30)
    async with breaking_link(place, 300_000, has_ranges=False) as link, asyncio.timeout(10):
        with pytest.raises(Unavailable, match="cannot resume the download"):
            await BlobClient(link, "new").fetch(digest, tmp_path / "fetched")
    assert (tmp_path / "fetched").stat().st_size <= 300_000
