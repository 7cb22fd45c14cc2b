"""The blob store with a real S3 server, including refused requests, outages and corrupt objects."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from controller.admin.blobstore import move_to_disks
from controller.blobstore import replication
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound
from controller.types import BucketAccess
from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient
from rootfs.artifacts import ArtifactFetcher
from rootfs.oci.store import ImageStore
from tests.controller.blobstore.cluster import BLOBSTORE_URL, BlobStoreCluster, store_blob
from tests.controller.blobstore.test_daemon import truncating_proxy
from tests.support.s3 import S3Server, s3_server
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.real_time  # The S3 client has threads of its own.
CONTENT = random.Random(1).randbytes(12_000_000)  # more than one part of an upload
DIGEST = "sha256:" + hashlib.sha256(CONTENT).hexdigest()
SMALL_CONTENT = b"small"
SMALL_DIGEST = "sha256:" + hashlib.sha256(SMALL_CONTENT).hexdigest()


@pytest.fixture(scope="module")
def shared_s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def s3(shared_s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> S3Server:
    monkeypatch.setattr("controller.blobstore.s3.BUCKET_MOVE_INTERVAL_S", 0.05)
    shared_s3.resume()
    shared_s3.delete("")
    return shared_s3


def encode_access(access: BucketAccess) -> str:
    return msgspec.json.encode(access).decode()


async def test_blobs_are_stored_only_in_the_bucket_and_served_by_every_instance(
    stores: BlobStoreCluster, s3: S3Server, tmp_path: Path
) -> None:
    for name in ("one", "two"):
        await stores.start(name, bucket=encode_access(s3.access()))
    for content in (CONTENT, SMALL_CONTENT, SMALL_CONTENT):
        await store_blob(stores.url("one"), content)
    assert stores.instances_with(DIGEST) == stores.instances_with(SMALL_DIGEST) == set()
    assert sorted(s3.objects().values()) == [len(SMALL_CONTENT), len(CONTENT)]
    for name in ("one", "two"):
        client = BlobClient(stores.url(name), "key")
        await client.fetch(DIGEST, tmp_path / "blob")
        assert (tmp_path / "blob").read_bytes() == CONTENT
        assert {blob.digest for blob in await client.list_blobs(client.address)} == {DIGEST, SMALL_DIGEST}
        url = BLOBSTORE_URL + await stores.path_with_ticket(DIGEST)
        path = await ArtifactFetcher(ImageStore(tmp_path / name / "host"), resolve=stores.resolve).fetch(
            url, DIGEST, len(CONTENT)
        )
        assert path.read_bytes() == CONTENT
    await client.delete(client.address, DIGEST, min_age_s=600)
    await client.fetch(DIGEST, tmp_path / "blob")
    await client.delete(client.address, DIGEST, min_age_s=0)
    with pytest.raises(BlobNotFound):
        await client.fetch(DIGEST, tmp_path / "blob")


async def test_blobs_move_from_the_disks_to_the_bucket_and_back(stores: BlobStoreCluster, s3: S3Server) -> None:
    for access in ("", encode_access(s3.access()), encode_access(s3.access(is_draining=True))):
        for name in ("one", "two"):
            await stores.start(name, bucket=access)
        if not access:
            await store_blob(stores.url("one"), CONTENT)
        elif access == encode_access(s3.access()):
            await async_wait_until("the blob is deleted from the disks", lambda: not stores.instances_with(DIGEST))
            assert len(s3.objects()) == 1
        else:
            blobs = BlobClient(BLOBSTORE_URL, "key", instances=[stores.url("one"), stores.url("two")])
            assert await blobs.list_bucket() == {DIGEST: len(CONTENT)}
            await move_to_disks(blobs, DIGEST)
            assert await blobs.list_bucket() == {}
        if access != encode_access(s3.access()):
            assert stores.instances_with(DIGEST) == {"one", "two"}
        if not access:
            stores.blob_path("one", DIGEST).write_bytes(b"x" * len(CONTENT))  # a corrupt copy must not be moved
        await stores.close()
    assert s3.objects() == {}


@pytest.mark.timing
async def test_s3_outage_is_reported_and_pending_blobs_are_uploaded_afterwards(
    stores: BlobStoreCluster, s3: S3Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(replication, "REPLICATION_TIMEOUT_S", 1.0)
    monkeypatch.setattr("controller.blobstore.s3.RESPONSE_TIMEOUT_S", 1.0)
    await stores.start("one", bucket=encode_access(s3.access()))
    await store_blob(stores.url("one"), CONTENT)
    s3.pause()
    client = BlobClient(stores.url("one"), "key")
    with pytest.raises(Unavailable, match=f"{s3.url}/blobs cannot be used: no response"):
        await client.fetch(DIGEST, tmp_path / "blob")
    with pytest.raises(Unavailable, match=f"{s3.url}/blobs cannot be used: no response"):
        await store_blob(client.address, SMALL_CONTENT)
    await client.fetch(SMALL_DIGEST, tmp_path / "blob")  # served from the disk until S3 recovers
    s3.resume()
    await async_wait_until("the blob is deleted from the disks", lambda: not stores.instances_with(SMALL_DIGEST))
    assert len(s3.objects()) == 2
    await client.fetch(DIGEST, tmp_path / "blob")


async def test_corrupt_object_is_not_served_completely(stores: BlobStoreCluster, s3: S3Server, tmp_path: Path) -> None:
    await stores.start("one", bucket=encode_access(s3.access()))
    await store_blob(stores.url("one"), CONTENT)
    (name,) = s3.objects()
    s3.put(name, CONTENT[:-1] + b"x")
    with pytest.raises(Unavailable):
        await BlobClient(stores.url("one"), "key").fetch(DIGEST, tmp_path / "blob")


@pytest.mark.parametrize(
    ("overrides", "reason"),
    [
        ({"secret_access_key": "other"}, "signature"),
        ({"access_key_id": "other"}, "Access Key"),
        ({"url": "SERVER/other"}, "bucket does not exist"),
        ({"url": "http://127.0.0.1:1/blobs"}, "Connection refused"),
    ],
)
async def test_probe_reports_why_a_bucket_is_unusable(
    stores: BlobStoreCluster, s3: S3Server, overrides: dict[str, str], reason: str
) -> None:
    await stores.start("one")
    access_fields = {name: value.replace("SERVER", s3.url) for name, value in overrides.items()}
    async with HttpClient(stores.url("one"), key="key") as http:
        await http.request("POST", "/bucket", body=s3.access())
        assert s3.objects() == {}
        with pytest.raises(Unavailable, match=f"cannot be used: .*{reason}"):
            await http.request("POST", "/bucket", body=s3.access(**access_fields))


async def test_download_from_the_bucket_is_resumed(stores: BlobStoreCluster, s3: S3Server, tmp_path: Path) -> None:
    await stores.start("one", bucket=encode_access(s3.access()))
    await store_blob(stores.url("one"), CONTENT)
    async with truncating_proxy(stores.url("one"), len(CONTENT) // 2) as proxy_url:
        await BlobClient(proxy_url, "key").fetch(DIGEST, tmp_path / "blob")
        path = await ArtifactFetcher(ImageStore(tmp_path / "host")).fetch(
            proxy_url + await stores.path_with_ticket(DIGEST), DIGEST, len(CONTENT)
        )
    assert (tmp_path / "blob").read_bytes() == path.read_bytes() == CONTENT
