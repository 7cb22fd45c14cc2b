"""Blob stores that keep everything in a bucket of a real S3 server, which may refuse, go away, or damage a blob."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from controller.admin.blobstore import move_to_disks
from controller.blobstore import replication
from controller.blobstore import s3 as bucket
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound
from controller.types import BucketAccess
from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient
from rootfs.artifacts import ArtifactFetcher
from rootfs.oci.store import ImageStore
from tests.controller.blobstore.stores import ADDRESS, Stores, eventually, store_blob
from tests.controller.blobstore.test_daemon import breaking_link
from tests.support.s3 import S3Server, s3_server

CONTENT = random.Random(1).randbytes(12_000_000)  # more than one part of an upload
DIGEST = "sha256:" + hashlib.sha256(CONTENT).hexdigest()
SMALL = b"small"
SMALL_DIGEST = "sha256:" + hashlib.sha256(SMALL).hexdigest()


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr(bucket, "MIGRATION_INTERVAL_S", 0.05)
    with s3_server(tmp_path) as server:
        yield server


def said(access: BucketAccess) -> str:
    return msgspec.json.encode(access).decode()


async def test_blobs_are_in_the_bucket_alone_and_every_instance_serves_them(
    stores: Stores, s3: S3Server, tmp_path: Path
) -> None:
    for name in ("one", "two"):
        await stores.start(name, bucket=said(s3.access()))
    for content in (CONTENT, SMALL, SMALL):
        await store_blob(stores.url("one"), content)
    assert stores.instances_with(DIGEST) == stores.instances_with(SMALL_DIGEST) == set()
    assert sorted(s3.objects().values()) == [len(SMALL), len(CONTENT)]
    for name in ("one", "two"):
        shelf = BlobClient(stores.url(name), "key")
        await shelf.fetch(DIGEST, tmp_path / "blob")
        assert (tmp_path / "blob").read_bytes() == CONTENT
        assert {blob.digest for blob in await shelf.list_blobs(shelf.address)} == {DIGEST, SMALL_DIGEST}
        url = ADDRESS + await stores.readable_path(DIGEST)
        path = await ArtifactFetcher(ImageStore(tmp_path / name / "host"), resolve=stores.resolve).fetch(
            url, DIGEST, len(CONTENT)
        )
        assert path.read_bytes() == CONTENT
    await shelf.delete(shelf.address, DIGEST, min_age_s=600)
    await shelf.fetch(DIGEST, tmp_path / "blob")
    await shelf.delete(shelf.address, DIGEST, min_age_s=0)
    with pytest.raises(BlobNotFound):
        await shelf.fetch(DIGEST, tmp_path / "blob")


async def test_what_is_on_disks_moves_there_and_comes_back(stores: Stores, s3: S3Server) -> None:
    for access in ("", said(s3.access()), said(s3.access(is_draining=True))):
        for name in ("one", "two"):
            await stores.start(name, bucket=access)
        if not access:
            await store_blob(stores.url("one"), CONTENT)
        elif access == said(s3.access()):
            await eventually(lambda: not stores.instances_with(DIGEST))
            assert len(s3.objects()) == 1
        else:
            blobs = BlobClient(ADDRESS, "key", instances=[stores.url("one"), stores.url("two")])
            assert await blobs.list_bucket() == {DIGEST: len(CONTENT)}
            await move_to_disks(blobs, DIGEST)
            assert await blobs.list_bucket() == {}
        if access != said(s3.access()):
            assert stores.instances_with(DIGEST) == {"one", "two"}
        if not access:
            stores.blob_path("one", DIGEST).write_bytes(b"x" * len(CONTENT))  # what the disk has damaged is not moved
        await stores.close()
    assert s3.objects() == {}


async def test_a_server_that_goes_away_is_named_and_gets_all_when_it_is_back(
    stores: Stores, s3: S3Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(replication, "REPLICATION_TIMEOUT_S", 1.0)
    monkeypatch.setattr(bucket, "RESPONSE_TIMEOUT_S", 1.0)
    await stores.start("one", bucket=said(s3.access()))
    await store_blob(stores.url("one"), CONTENT)
    s3.pause()
    shelf = BlobClient(stores.url("one"), "key")
    with pytest.raises(Unavailable, match=f"{s3.url}/blobs cannot be used: no answer"):
        await shelf.fetch(DIGEST, tmp_path / "blob")
    with pytest.raises(Unavailable, match=f"{s3.url}/blobs cannot be used: no answer"):
        await store_blob(shelf.address, SMALL)
    await shelf.fetch(SMALL_DIGEST, tmp_path / "blob")  # it waits on the disk
    s3.go_on()
    await eventually(lambda: not stores.instances_with(SMALL_DIGEST))
    assert len(s3.objects()) == 2
    await shelf.fetch(DIGEST, tmp_path / "blob")


async def test_a_damaged_blob_is_not_served_whole(stores: Stores, s3: S3Server, tmp_path: Path) -> None:
    await stores.start("one", bucket=said(s3.access()))
    await store_blob(stores.url("one"), CONTENT)
    (name,) = s3.objects()
    s3.put(name, CONTENT[:-1] + b"x")
    with pytest.raises(Unavailable):
        await BlobClient(stores.url("one"), "key").fetch(DIGEST, tmp_path / "blob")


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"secret_access_key": "other"}, "signature"),
        ({"access_key_id": "other"}, "Access Key"),
        ({"url": "SERVER/other"}, "bucket does not exist"),
        ({"url": "http://127.0.0.1:1/blobs"}, "Connection refused"),
    ],
)
async def test_what_is_wrong_with_a_bucket_is_said_before_it_is_used(
    stores: Stores, s3: S3Server, wrong: dict[str, str], why: str
) -> None:
    await stores.start("one")
    changed = {name: value.replace("SERVER", s3.url) for name, value in wrong.items()}
    async with HttpClient(stores.url("one"), key="key") as caller:
        await caller.request("POST", "/bucket", body=s3.access())
        assert s3.objects() == {}
        with pytest.raises(Unavailable, match=f"cannot be used: .*{why}"):
            await caller.request("POST", "/bucket", body=s3.access(**changed))


async def test_a_download_from_the_bucket_is_resumed(stores: Stores, s3: S3Server, tmp_path: Path) -> None:
    await stores.start("one", bucket=said(s3.access()))
    await store_blob(stores.url("one"), CONTENT)
    async with breaking_link(stores.url("one"), len(CONTENT) // 2) as link:
        await BlobClient(link, "key").fetch(DIGEST, tmp_path / "blob")
        path = await ArtifactFetcher(ImageStore(tmp_path / "host")).fetch(
            link + await stores.readable_path(DIGEST), DIGEST, len(CONTENT)
        )
    assert (tmp_path / "blob").read_bytes() == path.read_bytes() == CONTENT
