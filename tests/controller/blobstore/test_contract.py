"""Permanent blobs behave the same on the nodes' disks and in a bucket on a real S3 server."""

from __future__ import annotations

import hashlib
import random
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from controller import tables
from controller.blobstore.client import BlobClient
from controller.blobstore.disk import CHUNK_BYTES
from controller.blobstore.errors import BlobNotFound, DigestMismatch
from controller.blobstore.types import Blob
from controller.model.cluster import BlobKey
from discovery import clock
from discovery.client import Store
from discovery.wire.errors import Invalid, Unauthorized, Unavailable
from discovery.wire.http.client import HttpClient
from rootfs.artifacts import ArtifactFetcher
from rootfs.oci.store import ImageStore
from tests.controller.blobstore.cluster import (
    BLOBSTORE_URL,
    BlobStoreCluster,
    encode_access,
    store_blob,
    truncating_proxy,
)
from tests.support.memory_store import MemoryDiscovery
from tests.support.s3 import S3Server, best_engine, s3_server
from tests.support.web import HttpSession

pytestmark = pytest.mark.real_time  # The S3 client has threads of its own.
CONTENT = random.Random(1).randbytes(3 * CHUNK_BYTES + 1)
SIZE_BYTES = len(CONTENT)
DIGEST = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
PATH = f"/{DIGEST.replace(':', '/')}"


@pytest.fixture(scope="module")
def shared_s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3"), engine=best_engine()) as server:
        yield server


@pytest.fixture(params=["disks", "bucket", "encrypted bucket", "draining bucket"])
async def blobs(
    request: pytest.FixtureRequest, discovery: MemoryDiscovery, raw_store: Store, stores: BlobStoreCluster, s3: S3Server
) -> AsyncIterator[BlobClient]:
    """A client of the instances `one` and `two`."""
    stores.store_url = discovery.address
    if request.param == "encrypted bucket":
        await tables.BLOB_KEYS.put(raw_store, "k", BlobKey(secret=bytes(range(32))))
    access = encode_access(s3.access(is_draining=request.param == "draining bucket"))
    for name in ("one", "two"):
        await stores.start(name, bucket="" if request.param == "disks" else access)
    yield BlobClient(BLOBSTORE_URL, "key")
    await stores.close()


async def chunks_of(content: bytes) -> AsyncIterator[bytes]:
    yield content


async def delete(blobs: BlobClient, min_age_s: float) -> None:
    for url in await blobs.instance_urls():
        await blobs.delete(url, DIGEST, min_age_s=min_age_s)


# Encryption works in chunks of 16 KiB, and an upload to S3 in parts of 5 MiB.
@pytest.mark.parametrize("size_bytes", [0, 16383, 16384, 16385, 6_000_000])
async def test_every_instance_finds_lists_and_serves_a_stored_blob(
    blobs: BlobClient, stores: BlobStoreCluster, tmp_path: Path, size_bytes: int
) -> None:
    content = random.Random(2).randbytes(size_bytes)
    digest = await store_blob(stores.url("one"), content)
    for url in await blobs.instance_urls():
        instance = BlobClient(url, "key")
        assert await instance.find([digest, DIGEST]) == {digest}
        assert await instance.list_blobs(url) == [Blob(digest=digest, size_bytes=size_bytes)]
        await instance.fetch(digest, tmp_path / "blob")
        assert (tmp_path / "blob").read_bytes() == content


async def test_missing_blob_is_not_found(blobs: BlobClient, stores: BlobStoreCluster, tmp_path: Path) -> None:
    with pytest.raises(BlobNotFound):
        await blobs.fetch(DIGEST, tmp_path / "blob")
    with pytest.raises(BlobNotFound):
        async with blobs.stream(DIGEST, await blobs.instance_urls()):
            pass
    async with HttpClient(stores.url("one"), key="key") as http:
        with pytest.raises(BlobNotFound):
            await http.request("DELETE", PATH)


@pytest.mark.parametrize(("method", "path"), [("PUT", PATH), ("GET", PATH), ("DELETE", PATH), ("GET", "/sha256")])
async def test_request_needs_the_key(blobs: BlobClient, stores: BlobStoreCluster, method: str, path: str) -> None:
    await blobs.store(DIGEST, chunks_of(CONTENT), timeout_s=30)
    async with HttpClient(stores.url("one")) as http:
        with pytest.raises(Unauthorized):
            await http.request(method, path)


async def test_content_must_match_its_digest(blobs: BlobClient, stores: BlobStoreCluster) -> None:
    with pytest.raises(DigestMismatch):
        await blobs.store(DIGEST, chunks_of(CONTENT[:-1]), timeout_s=30)
    async with HttpClient(stores.url("one"), key="key") as http:
        with pytest.raises(Invalid):
            await http.request("PUT", "/sha256/xyz", data=CONTENT)
    assert await blobs.all_digests() == set()


async def test_range_is_served(blobs: BlobClient, stores: BlobStoreCluster) -> None:
    await blobs.store(DIGEST, chunks_of(CONTENT), timeout_s=30)
    for first, last in (
        (0, 0),
        (0, None),
        (10, 19),
        (10, 2 * CHUNK_BYTES),
        (SIZE_BYTES - 1, None),
        (5, 2 * SIZE_BYTES),
    ):
        expected = CONTENT[first:] if last is None else CONTENT[first : last + 1]
        headers = {"Authorization": "Bearer key", "Range": f"bytes={first}-{'' if last is None else last}"}
        async with HttpSession().get(stores.url("one") + PATH, headers=headers) as response:
            assert response.status == 206, headers
            assert response.headers["content-range"] == f"bytes {first}-{first + len(expected) - 1}/{SIZE_BYTES}"
            assert await response.read() == expected


async def test_other_ranges_are_ignored_or_refused(blobs: BlobClient, stores: BlobStoreCluster) -> None:
    await blobs.store(DIGEST, chunks_of(CONTENT), timeout_s=30)
    url, key = stores.url("one") + PATH, {"Authorization": "Bearer key"}
    for method, byte_range in (("HEAD", "2-"), ("GET", "-5"), ("GET", "1-2,4-5")):
        async with HttpSession().request(method, url, headers=key | {"Range": f"bytes={byte_range}"}) as response:
            assert response.status == 200, byte_range
            assert response.headers["content-length"] == str(SIZE_BYTES)
            assert "immutable" in response.headers["cache-control"]
    for byte_range in ("5-4", f"{SIZE_BYTES}-"):
        async with HttpSession().get(url, headers=key | {"Range": f"bytes={byte_range}"}) as response:
            assert response.status == 416, byte_range


async def test_client_and_host_resume_an_interrupted_download(
    blobs: BlobClient, stores: BlobStoreCluster, tmp_path: Path
) -> None:
    await blobs.store(DIGEST, chunks_of(CONTENT), timeout_s=30)
    async with truncating_proxy(stores.url("one"), CHUNK_BYTES) as proxy_url:
        await BlobClient(proxy_url, "key").fetch(DIGEST, tmp_path / "blob")
        url = proxy_url + await stores.path_with_ticket(DIGEST)
        path = await ArtifactFetcher(ImageStore(tmp_path / "host")).fetch(url, DIGEST, SIZE_BYTES)
    assert (tmp_path / "blob").read_bytes() == path.read_bytes() == CONTENT


async def test_corrupt_blob_is_not_served_completely(
    blobs: BlobClient, stores: BlobStoreCluster, s3: S3Server, tmp_path: Path
) -> None:
    await blobs.store(DIGEST, chunks_of(CONTENT), timeout_s=30)
    for name in s3.objects():
        s3.put(name, s3.get(name)[:-8] + bytes(8))
    for name in stores.instances_with(DIGEST):
        stores.blob_path(name, DIGEST).write_bytes(CONTENT[:-8] + bytes(8))
    with pytest.raises(Unavailable):
        async with blobs.stream(DIGEST, await blobs.instance_urls()) as chunks:
            _ = [chunk async for chunk in chunks]


async def test_deletion_spares_a_blob_that_was_stored_recently(
    blobs: BlobClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    started_s = clock.now_s()
    for elapsed_s in (0, 1000):  # Storing it again resets its age.
        monkeypatch.setattr(clock, "now_s", lambda elapsed_s=elapsed_s: started_s + elapsed_s)
        await blobs.store(DIGEST, chunks_of(CONTENT), timeout_s=30)
        await delete(blobs, min_age_s=600)
        assert await blobs.all_digests() == {DIGEST}
    monkeypatch.setattr(clock, "now_s", lambda: started_s + 2000)
    await delete(blobs, min_age_s=600)
    assert await blobs.all_digests() == await blobs.find([DIGEST]) == set()
    await delete(blobs, min_age_s=0)


async def test_blob_from_a_clock_that_was_ahead_ages_once_the_clock_is_right(
    blobs: BlobClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    started_s = clock.now_s()
    monkeypatch.setattr(clock, "now_s", lambda: started_s + 10 * 86400)
    await blobs.store(DIGEST, chunks_of(CONTENT), timeout_s=30)
    for elapsed_s, remaining in ((0, {DIGEST}), (1000, set())):
        monkeypatch.setattr(clock, "now_s", lambda elapsed_s=elapsed_s: started_s + elapsed_s)
        await delete(blobs, min_age_s=600)
        assert await blobs.find([DIGEST]) == remaining
