"""The blob store client with a fixed list of instances, as the administrative commands use it."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from starlette.responses import Response, StreamingResponse

from controller.blobstore.client import STALL_TIMEOUT_S, BlobClient
from controller.blobstore.errors import InsufficientStorage
from discovery import clock
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.http.server import Endpoint, RequestContext, application, listen_tcp
from tests.controller.blobstore.cluster import BLOBSTORE_URL, BlobStoreCluster, store_blob

CONTENT = b"content"


async def test_blob_is_located_and_copied_between_instances(stores: BlobStoreCluster) -> None:
    await stores.start("source")
    digest = await store_blob(stores.url("source"), CONTENT)
    await stores.start("target")
    source, target = stores.url("source"), stores.url("target")
    client = BlobClient(BLOBSTORE_URL, "key", instances=[target, source])
    assert await client.locate_all() == {digest: [source]}
    async with client.stream(digest, [target, source]) as content:
        await client.put_replica(target, digest, content, stored_at=clock.now_s())
    assert stores.blob_path("target", digest).read_bytes() == CONTENT
    assert await client.locate_all() == {digest: [target, source]}


async def test_requests_share_a_connection_inside_the_context_manager() -> None:
    client_addresses = []

    async def list_blobs(request: RequestContext) -> list[str]:
        client_addresses.append(request.raw.client)
        return []

    app = application("blobstore", "0", [Endpoint("GET", "/sha256", list_blobs, "")])
    async with listen_tcp(app, "127.0.0.1", 0) as port, BlobClient(f"http://127.0.0.1:{port}", "key") as client:
        for _ in range(2):
            await client.list_blobs(client.address)
    first, second = client_addresses
    assert first is not None
    assert first == second


async def test_locating_all_blobs_fails_if_an_instance_is_unreachable(stores: BlobStoreCluster) -> None:
    """A backup relies on this error, because a partial listing would silently omit blobs."""
    await stores.start("one")
    client = BlobClient(BLOBSTORE_URL, "key", instances=[stores.url("one"), "http://127.0.0.1:1"])
    with pytest.raises(Unavailable):
        await client.locate_all()


async def test_client_skips_full_and_unreachable_instances_and_refuses_unregistered_ones(
    stores: BlobStoreCluster, tmp_path: Path
) -> None:
    await stores.start("free")
    digest = await store_blob(stores.url("free"), CONTENT)
    await stores.start("full", reserve_mib=2**30)
    full, free = stores.url("full"), stores.url("free")
    client = BlobClient(BLOBSTORE_URL, "key", instances=[full, "http://127.0.0.1:1", free])
    assert (await client.pick_instance(), await client.all_digests()) == (free, {digest})
    await client.fetch(digest, tmp_path / "blob")
    assert (tmp_path / "blob").read_bytes() == CONTENT
    with pytest.raises(Unavailable):  # The unreachable instance may have it.
        await client.fetch(f"sha256:{'0' * 64}", tmp_path / "blob")
    assert await client.find([digest]) == {digest}
    with pytest.raises(Unavailable, match=r"127\.0\.0\.1:1"):
        await client.find([digest, f"sha256:{'0' * 64}"])
    with pytest.raises(InsufficientStorage):
        await BlobClient(full, "key").pick_instance()
    with pytest.raises(Unavailable, match="no longer registered"):
        await BlobClient(full, "key").list_blobs(free)


async def test_download_may_be_slow_but_must_match_its_digest(tmp_path: Path) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        for byte in b"slow":
            await asyncio.sleep(STALL_TIMEOUT_S / 3)
            yield bytes([byte])

    async def read(_: RequestContext) -> Response:
        return StreamingResponse(chunks())

    async with listen_tcp(
        application("blobs", "1", [Endpoint("GET", "/sha256/{hex}", read, "")]), "127.0.0.1", 0
    ) as port:
        client = BlobClient(f"http://127.0.0.1:{port}/", "key")
        await client.fetch(f"sha256:{hashlib.sha256(b'slow').hexdigest()}", tmp_path / "blob")
        with pytest.raises(Unavailable, match="does not match its digest"):
            await client.fetch(f"sha256:{'0' * 64}", tmp_path / "blob")
        with pytest.raises(Invalid):
            await client.fetch(f"sha256:{'0' * 64}/../../disk", tmp_path / "blob")


@pytest.mark.parametrize("size_bytes", [1, 20_000])
async def test_download_to_a_full_disk_is_reported_as_such(stores: BlobStoreCluster, size_bytes: int) -> None:
    await stores.start("one")
    digest = await store_blob(stores.url("one"), bytes(size_bytes))
    with pytest.raises(InsufficientStorage):
        await BlobClient(BLOBSTORE_URL, "key").fetch(digest, Path("/dev/full"))
