"""The blob store with a real S3 server, including refused requests, outages and corrupt objects."""

from __future__ import annotations

import hashlib
import random
import subprocess
import sys
from pathlib import Path

import pytest

from controller.admin.blobstore import move_to_disks
from controller.appliances.providers.restic import ResticRepository
from controller.blobstore import replication
from controller.blobstore.client import BlobClient
from controller.blobstore.disk import BlobDisk
from controller.blobstore.errors import BlobCorrupt
from controller.blobstore.s3 import Bucket
from controller.model.errors import EngineFailed
from controller.model.resources import RepositoryAccess
from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient
from tests.controller.appliances.programs import ProgramExit, ScriptedPrograms
from tests.controller.appliances.programs import programs as programs
from tests.controller.blobstore.cluster import BLOBSTORE_URL, BlobStoreCluster, encode_access, store_blob
from tests.support.s3 import S3Server
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.real_time  # The S3 client has threads of its own.
CONTENT = random.Random(1).randbytes(12_000_000)  # more than one part of an upload
DIGEST = "sha256:" + hashlib.sha256(CONTENT).hexdigest()
SMALL_CONTENT = b"small"
SMALL_DIGEST = "sha256:" + hashlib.sha256(SMALL_CONTENT).hexdigest()


async def test_blobs_are_stored_only_in_the_bucket(stores: BlobStoreCluster, s3: S3Server) -> None:
    for name in ("one", "two"):
        await stores.start(name, bucket=encode_access(s3.access()))
    for content in (CONTENT, SMALL_CONTENT, SMALL_CONTENT):
        await store_blob(stores.url("one"), content)
    assert stores.instances_with(DIGEST) == stores.instances_with(SMALL_DIGEST) == set()
    assert sorted(s3.objects().values()) == [len(SMALL_CONTENT), len(CONTENT)]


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


async def test_bucket_keeps_the_newest_version_and_deletes_only_below_its_prefix(s3: S3Server, tmp_path: Path) -> None:
    disk, hex_digest = BlobDisk(tmp_path, reserve_bytes=0), SMALL_DIGEST.removeprefix("sha256:")
    bucket, neighbor = Bucket(s3.access(prefix="ab")), Bucket(s3.access(prefix="a"))
    for stored_at in (100, 200, 150):
        with disk.begin_upload() as upload:
            upload.write(SMALL_CONTENT)
            disk.commit(upload, hex_digest, stored_at=stored_at)
        await bucket.move_from_disk(disk, hex_digest)
    await neighbor.delete_all()
    assert (list(s3.objects()), disk.list(), await bucket.is_empty()) == ([f"ab/sha256/{hex_digest}/200"], [], False)
    await bucket.delete_all()
    assert await bucket.is_empty()


async def test_interrupted_restic_init_loses_its_key_only_if_the_repository_has_no_content(
    s3: S3Server, programs: ScriptedPrograms, tmp_path: Path
) -> None:
    kept = {"a/keys/1", "a/snapshots/1", "b/keys/1", "b/index/1", "c/data/1"}
    for name in (*kept, "c/keys/1"):
        s3.put(name, b"content")
    programs.reply(" snapshots ", ProgramExit(status=10))
    programs.reply(" init", ProgramExit("repository already contains keys"))
    for prefix in "abc":
        access = RepositoryAccess(name=prefix, passphrase="", bucket=s3.access(prefix=prefix))
        with pytest.raises(EngineFailed):
            await ResticRepository(access, tmp_path).back_up_directory(tmp_path)
    assert s3.objects().keys() == kept


async def test_newest_version_is_served_and_verified(s3: S3Server) -> None:
    bucket, hex_digest = Bucket(s3.access(prefix="p")), SMALL_DIGEST.removeprefix("sha256:")
    s3.put(f"p/sha256/{hex_digest}/9", b"old")
    s3.put(f"p/sha256/{hex_digest}/10", SMALL_CONTENT)
    _, chunks = await bucket.read(hex_digest)
    assert b"".join([chunk async for chunk in chunks]) == SMALL_CONTENT
    s3.put(f"p/sha256/{hex_digest}/11", b"wrong")
    _, chunks = await bucket.read(hex_digest)
    with pytest.raises(BlobCorrupt):
        _ = [chunk async for chunk in chunks]


async def test_object_that_is_no_blob_does_not_prevent_a_listing(s3: S3Server) -> None:
    bucket, name = Bucket(s3.access()), SMALL_DIGEST.replace(":", "/")
    for path in ("sha256/other", f"{name}/other", f"{name}/1"):
        await bucket.put_object(path, SMALL_CONTENT)
    assert [blob.digest for blob in await bucket.list_blobs()] == [SMALL_DIGEST]


async def test_search_reports_why_the_bucket_is_unusable(stores: BlobStoreCluster, s3: S3Server) -> None:
    await stores.start("one", bucket=encode_access(s3.access(secret_access_key="other")))
    with pytest.raises(Unavailable, match=r"cannot be used: .*signature"):
        await BlobClient(BLOBSTORE_URL, "key").find([DIGEST])


def test_exit_waits_for_a_native_thread_that_runs_python_code() -> None:
    program = """
import _thread, threading, time
import controller.blobstore.s3
def finish_late():
    started.set()
    time.sleep(0.5)
    print("finished", flush=True)
started = threading.Event()
_thread.start_new_thread(finish_late, ())
started.wait()
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "finished\n"
