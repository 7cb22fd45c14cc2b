"""Blobs in a real S3 server are encrypted and authenticated, and those of an older version are converted."""

from __future__ import annotations

import gzip
import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller import tables
from controller.blobstore import replication
from controller.blobstore.client import BlobClient
from controller.blobstore.encryption import fixed_keys
from controller.blobstore.errors import BlobCorrupt, BlobKeyMissing
from controller.blobstore.s3 import Bucket
from controller.loops.blob_key import maintain_blob_key
from controller.model.cluster import BlobKey
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from tests.controller.blobstore.cluster import BlobStoreCluster, encode_access, store_blob
from tests.support.memory_store import MemoryDiscovery
from tests.support.s3 import S3Server
from tests.support.secret_scan import find_secrets
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.real_time
SECRET = b"planted-in-a-slug"
SLUG = gzip.compress(SECRET * 10)
KEY = BlobKey(secret=bytes(range(32)))


@pytest.fixture
async def blobs(discovery: MemoryDiscovery, stores: BlobStoreCluster, s3: S3Server) -> AsyncIterator[BlobClient]:
    stores.store_url = discovery.address
    await stores.start("one", bucket=encode_access(s3.access()))
    yield BlobClient(stores.url("one"), "key")
    await stores.close()


def scan(s3: S3Server) -> list[str]:
    return find_secrets({name: s3.get(name) for name in s3.objects()}, [SECRET])


async def read(bucket: Bucket, content: bytes) -> bytes:
    _, chunks = await bucket.read(hashlib.sha256(content).hexdigest())
    return b"".join([chunk async for chunk in chunks])


async def test_plaintext_is_converted_once_there_is_a_key(
    blobs: BlobClient, s3: S3Server, raw_store: Store, tmp_path: Path
) -> None:
    await tables.BUCKET.put(raw_store, "", {"access": encode_access(s3.access())})
    async with supervise() as supervisor:
        digest = await store_blob(blobs.address, SLUG)
        (plaintext_name,) = s3.objects()
        assert scan(s3)
        maintain_blob_key(supervisor, Informers(raw_store, supervisor), raw_store)
        await async_wait_until("the plaintext is deleted", lambda: plaintext_name not in s3.objects())
    await store_blob(blobs.address, SECRET)
    assert scan(s3) == []
    await blobs.fetch(digest, tmp_path / "blob")
    assert (tmp_path / "blob").read_bytes() == SLUG


async def test_altered_object_and_missing_key_are_distinct_errors(
    blobs: BlobClient, s3: S3Server, raw_store: Store
) -> None:
    await tables.BLOB_KEYS.put(raw_store, "k", KEY)
    await store_blob(blobs.address, SLUG)
    (name,), bucket = s3.objects(), Bucket(s3.access(), fixed_keys({"k": KEY}))
    assert await read(bucket, SLUG) == SLUG
    with pytest.raises(BlobKeyMissing, match="unknown key 'k'"):
        await read(Bucket(s3.access()), SLUG)
    original = s3.get(name)
    for altered in (b"", SLUG, original[:56], original[:-1], original + b"x", original[:-16] + bytes(16)):
        s3.put(name, altered)
        with pytest.raises(BlobCorrupt):
            await read(bucket, SLUG)


async def test_unreadable_key_does_not_turn_encryption_off(
    blobs: BlobClient, s3: S3Server, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replication, "REPLICATION_TIMEOUT_S", 0.0)
    await raw_store.put(tables.BLOB_KEYS.key("k"), b"{")
    with pytest.raises(RecordUnreadable):
        await store_blob(blobs.address, SLUG)
    assert s3.objects() == {}


async def test_corrupt_plaintext_is_kept_and_does_not_stop_the_conversion(s3: S3Server) -> None:
    corrupt, intact = (f"p/sha256/{hashlib.sha256(content).hexdigest()}/5" for content in (SECRET, SLUG))
    for name in (corrupt, intact):
        s3.put(name, SLUG)
    with pytest.raises(BlobCorrupt):
        await Bucket(s3.access(prefix="p"), fixed_keys({"k": KEY})).encrypt_plaintext("k")
    assert s3.objects().keys() == {corrupt, f"{intact}.k"}
