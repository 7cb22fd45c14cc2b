"""Store blobs in an S3-compatible bucket instead of on the nodes' disks.

A blob is the object `sha256/HEX/TIME.KEY` under the cluster's prefix, where TIME is the Unix time at which it was
stored. S3 has no locks. Because the time is part of the name, deleting an old version cannot affect a version that is
being stored concurrently.

KEY is the ID of the key that encrypts the object. Before cluster version 2 there is no key, and the object
`sha256/HEX/TIME` is plaintext. Such objects are converted once there is a key.
"""

from __future__ import annotations

import asyncio
import atexit
import math
import random
import re
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, NamedTuple
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from obstore.exceptions import BaseError
from obstore.store import S3Store

from controller.blobstore import encryption
from controller.blobstore.client import BlobClient
from controller.blobstore.disk import CHUNK_BYTES, BlobDisk, DigestVerifier, read_in_thread
from controller.blobstore.errors import BlobCorrupt, BlobKeyMissing, BlobNotFound, RangeNotSatisfiable
from controller.blobstore.replication import Replicator
from controller.blobstore.types import Blob, BucketObject
from controller.model.cluster import BlobKey, BucketAccess
from discovery import clock
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import Supervisor, run_all
from discovery.wire.errors import Unavailable

RESPONSE_TIMEOUT_S = 15.0
"""How long S3 may take to start a response, or to send its next chunk."""
PART_TIMEOUT_S = 60.0
"""How long the upload of one part may take."""
BUCKET_MOVE_INTERVAL_S = 30.0
"""The delay before a blob on disk moves to the bucket. Until then, an instance without the bucket may use it."""
_CONVERSION_BACKOFF = Backoff(min_s=1.0, max_s=900.0)
_CONCURRENT_PARTS_MAX = 2
_CONCURRENT_COPIES_MAX = 8
_COPY_BYTES_MAX = 1024**3
"""Larger objects are copied through this process, because S3 limits the size and the client the time of a copy."""
_WHOLE_OBJECT_BYTES_MAX = 2 * 1024**3
_SMALL_OBJECT_BYTES_MAX = 2 * 1024**2
_UPLOAD_MIN_BYTES_PER_S = 50_000
_EXIT_TIMEOUT_S, _EXIT_POLL_INTERVAL_S = 5.0, 0.02
_PROBE_KEY = "probe"
_BLOB_NAME = re.compile(r"sha256/[0-9a-f]{64}/(0|[1-9][0-9]{0,11})(\.[^/]+)?")
_REASON_PATTERNS = (
    r"<Message>(.+?)</Message>",
    r"<Code>(.+?)</Code>",
    r'(?:message|error): "(.+?)"',
    r"(InvalidCertificate)",
)


@atexit.register
def _wait_for_native_threads() -> None:
    """Delay the interpreter's shutdown until only threads of the `threading` module run Python code.

    obstore 0.12.1 has native threads and no way to join them, and can abort the process during that shutdown.
    """
    deadline_s = time.monotonic() + _EXIT_TIMEOUT_S
    while time.monotonic() < deadline_s:
        time.sleep(_EXIT_POLL_INTERVAL_S)  # A thread that waits for the GIL has no frame yet.
        if sys._current_frames().keys() <= {thread.ident for thread in threading.enumerate()}:
            return


class _BlobVersion(NamedTuple):
    """One object. Sorting puts a blob's newest version last, and an encrypted version after its plaintext."""

    hex_digest: str
    stored_at: int
    key_id: str
    size_bytes: int = 0
    """The size of the plaintext."""

    @classmethod
    def parse(cls, name: str, object_bytes: int) -> _BlobVersion:
        _, hex_digest, version = name.split("/")
        stored_at, _, key_id = version.partition(".")
        size_bytes = encryption.plaintext_bytes(object_bytes) if key_id else object_bytes
        return cls(hex_digest, int(stored_at), key_id, size_bytes)

    @property
    def name(self) -> str:
        return f"sha256/{self.hex_digest}/{self.stored_at}" + (f".{self.key_id}" if self.key_id else "")


class Bucket:
    """The cluster's prefix in a bucket. Every method raises `Unavailable` if S3 is unreachable or refuses a request."""

    def __init__(
        self, access: BucketAccess, read_keys: encryption.BlobKeySource | None = None, *, listed_max: float = math.inf
    ) -> None:
        self._listed_max = listed_max
        self._read_keys = read_keys or encryption.fixed_keys({})
        self._keys: dict[str, BlobKey] = {}
        self.url = access.url
        url = urlsplit(access.url)
        endpoint_url, name = f"{url.scheme}://{url.netloc}", url.path.strip("/")
        self._s3_store = S3Store(
            name or url.netloc.partition(".")[0],
            prefix=access.prefix or None,
            endpoint=endpoint_url,
            virtual_hosted_style_request=not name,
            region=access.region,
            access_key_id=access.access_key_id,
            secret_access_key=access.secret_access_key,
            disable_bulk_delete=True,  # not every S3 implementation supports it
            client_options={
                "allow_http": url.scheme == "http",
                "timeout": timedelta(hours=1),
                "read_timeout": timedelta(seconds=PART_TIMEOUT_S),
                **({"root_certificate": access.ca_pem} if access.ca_pem else {}),
            },
            retry_config={"max_retries": 5, "retry_timeout": timedelta(seconds=RESPONSE_TIMEOUT_S / 2)},
        )

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Convert library errors to `Unavailable`, with the reason given by S3 or the operating system."""
        try:
            yield
        except (BaseError, OSError) as error:
            text = str(error) or f"no response within {RESPONSE_TIMEOUT_S:g} s"
            match = next(filter(None, (re.search(reason, text, re.DOTALL) for reason in _REASON_PATTERNS)), None)
            reason = match[1] if match else text.partition("\n")[0]
            hint = "check its connection, URL, keys and region; `hostd blobstore s3` changes the stored ones"
            if reason == "InvalidCertificate":
                hint = "check the name and dates of its certificate; a private CA needs the option --ca FILE"
            raise Unavailable(f"the S3 bucket {self.url} cannot be used: {reason}", hint=hint) from error

    async def probe(self) -> None:
        """Check that objects can be written, listed, read and deleted."""
        with self._translate_errors():
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._s3_store.put_async(_PROBE_KEY, b"")
                await self._s3_store.list(_PROBE_KEY).collect_async()
                await (await self._s3_store.get_async(_PROBE_KEY)).bytes_async()
                await self._s3_store.delete_async(_PROBE_KEY)

    async def delete_all(self) -> None:
        """Delete every object under the prefix."""
        with self._translate_errors():
            async for batch in self._s3_store.list():
                await self._s3_store.delete_async([entry["path"] for entry in batch])

    async def is_empty(self) -> bool:
        """Return whether there is no object under the prefix."""
        with self._translate_errors():
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                async for batch in self._s3_store.list():
                    if batch:
                        return False
        return True

    async def list_directories(self) -> list[str]:
        """Return the first components of the objects' paths."""
        with self._translate_errors():
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                return sorted((await self._s3_store.list_with_delimiter_async())["common_prefixes"])

    async def list_objects(self, directory: str = "") -> list[BucketObject]:
        """Return the objects under a directory, sorted by path."""
        objects: list[BucketObject] = []
        with self._translate_errors():
            async with asyncio.timeout(RESPONSE_TIMEOUT_S) as timeout:
                async for batch in self._s3_store.list(directory or None):
                    timeout.reschedule(asyncio.get_running_loop().time() + RESPONSE_TIMEOUT_S)
                    for entry in batch:
                        stored_at = entry["last_modified"].timestamp()
                        objects.append(BucketObject(path=entry["path"], size_bytes=entry["size"], stored_at=stored_at))
                    if len(objects) > self._listed_max:
                        raise OSError(f"{directory} has more than {self._listed_max} objects")
        return sorted(objects, key=lambda item: item.path)

    async def get_object(self, path: str, expected_max_bytes: float = math.inf) -> bytes | None:
        """Return the content of an object that fits in memory, or `None` if it is missing or larger than expected."""
        with self._translate_errors(), suppress(FileNotFoundError):
            async with asyncio.timeout(RESPONSE_TIMEOUT_S) as timeout:
                response, content = await self._s3_store.get_async(path), bytearray()
                if response.meta["size"] > expected_max_bytes:
                    return None
                if response.meta["size"] > _WHOLE_OBJECT_BYTES_MAX:
                    raise OSError(f"the object {path} is too large")
                async for chunk in response.stream(min_chunk_size=CHUNK_BYTES):
                    timeout.reschedule(asyncio.get_running_loop().time() + RESPONSE_TIMEOUT_S)
                    content += chunk
                    if len(content) > response.meta["size"]:
                        raise OSError(f"the object {path} exceeds its declared size")
                return bytes(content)
        return None

    async def put_object(self, path: str, content: bytes) -> None:
        """Store an object as it is."""
        with self._translate_errors():
            async with asyncio.timeout(RESPONSE_TIMEOUT_S + len(content) / _UPLOAD_MIN_BYTES_PER_S):
                await self._s3_store.put_async(path, content, max_concurrency=_CONCURRENT_PARTS_MAX)

    async def delete_object(self, path: str) -> None:
        """Delete an object if it exists."""
        with self._translate_errors(), suppress(FileNotFoundError):
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._s3_store.delete_async(path)

    async def copy_missing(self, source: str, target: str, *, skipped_dir: str = "") -> None:
        """Copy the objects of the directory `source` that `target` lacks or has an older copy of.

        An object that is deleted meanwhile is skipped, and so is one in any directory named `skipped_dir`.
        """
        copied_at = {item.path.removeprefix(target): item.stored_at for item in await self.list_objects(target)}
        objects = [item for item in await self.list_objects(source) if skipped_dir not in item.path.split("/")]
        missing = [item for item in objects if copied_at.get(item.path.removeprefix(source), 0) < item.stored_at]
        await self.copy_objects(missing, source, target)

    async def copy_objects(self, objects: Sequence[BucketObject], source: str, target: str) -> None:
        """Copy objects of the directory `source` to `target`. An object that is deleted meanwhile is skipped."""

        async def copy(item: BucketObject) -> None:
            path = target + item.path.removeprefix(source)
            with self._translate_errors(), suppress(FileNotFoundError):
                if item.size_bytes <= _COPY_BYTES_MAX:
                    await self._s3_store.copy_async(item.path, path)
                else:
                    chunks = (await self._s3_store.get_async(item.path)).stream()
                    await self._s3_store.put_async(path, chunks, max_concurrency=_CONCURRENT_PARTS_MAX)

        async def copy_remaining() -> None:
            for item in remaining:
                await copy(item)

        remaining = iter(objects)
        await run_all(*(copy_remaining() for _ in range(_CONCURRENT_COPIES_MAX)))

    async def list_blobs(self) -> list[Blob]:
        """Return all blobs in the bucket."""
        sizes_bytes = {version.hex_digest: version.size_bytes for version in await self._list_versions()}
        return [Blob(digest=f"sha256:{hex_digest}", size_bytes=size) for hex_digest, size in sizes_bytes.items()]

    async def _list_versions(self, hex_digest: str = "") -> list[_BlobVersion]:
        """Return the versions of one blob or of all, newest last."""
        objects = await self.list_objects(f"sha256/{hex_digest}".rstrip("/"))
        return sorted(
            _BlobVersion.parse(item.path, item.size_bytes) for item in objects if _BLOB_NAME.fullmatch(item.path)
        )

    async def current_key_id(self) -> str:
        """Return the ID of the key for new objects, or an empty string if the cluster has no key yet."""
        keys = await self._read_keys()
        self._keys.update(keys)
        return min(keys, default="")

    async def _key_of(self, version: _BlobVersion) -> BlobKey:
        if version.key_id not in self._keys:
            self._keys.update(await self._read_keys())
        if version.key_id not in self._keys:
            raise BlobKeyMissing(
                f"blob sha256:{version.hex_digest} is encrypted with the unknown key {version.key_id[:32]!r}",
                hint="restore the records under /blobstore/keys/ from a newer backup, or push the app again",
            )
        return self._keys[version.key_id]

    async def _upload(self, version: _BlobVersion, chunks: AsyncIterator[bytes]) -> None:
        if version.key_id:
            chunks = encryption.encrypt(await self._key_of(version), version.hex_digest, chunks)
        content = await _whole_if_small(chunks)
        with self._translate_errors():
            await self._s3_store.put_async(version.name, content, max_concurrency=_CONCURRENT_PARTS_MAX)

    async def move_from_disk(self, disk: BlobDisk, hex_digest: str) -> None:
        """Move a permanent blob from the disk to the bucket. Skip the upload if the bucket's version is not older.

        Raises:
            BlobNotFound: the blob is neither on the disk nor in the bucket.
            BlobCorrupt: the file on the disk does not match its digest.
        """
        stored_at = disk.find(hex_digest).stat().st_mtime if disk.has(hex_digest) else 0
        versions = await self._list_versions(hex_digest)
        if not versions or versions[-1].stored_at < int(stored_at):
            version = _BlobVersion(hex_digest, int(stored_at), await self.current_key_id())
            await self._upload(version, read_in_thread(disk.read(hex_digest)))
            for older_version in versions:
                await self._delete_version(older_version)
        if disk.has(hex_digest):
            disk.delete(hex_digest, stored_before_s=math.nextafter(stored_at, math.inf))

    async def read(self, hex_digest: str, offset_bytes: int = 0) -> tuple[int, AsyncIterator[bytes]]:
        """Return a blob's total size in bytes and an iterator over its chunks, starting at `offset_bytes`.

        The digest is verified before the last chunk. The client must verify a read from an offset itself.

        Raises:
            BlobNotFound: the blob does not exist.
            BlobKeyMissing: the blob's key is unknown.
            RangeNotSatisfiable: the blob ends before the offset.
            BlobCorrupt: the object was altered. The iterator raises this.
        """
        for _ in range(2):  # a newer version may replace the listed one before it is read
            if versions := await self._list_versions(hex_digest):
                with suppress(BlobNotFound):
                    return versions[-1].size_bytes, await self._download(versions[-1], offset_bytes)
        raise BlobNotFound(f"blob sha256:{hex_digest} not found")

    async def _download(self, version: _BlobVersion, offset_bytes: int = 0) -> AsyncIterator[bytes]:
        if offset_bytes and offset_bytes >= version.size_bytes:
            raise RangeNotSatisfiable(f"blob sha256:{version.hex_digest} has only {version.size_bytes} bytes")
        key = await self._key_of(version) if version.key_id else None
        options: Any = {"range": {"offset": offset_bytes}} if offset_bytes and not key else None
        with self._translate_errors():
            try:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    response = await self._s3_store.get_async(version.name, options=options)
            except FileNotFoundError:
                raise BlobNotFound(f"blob sha256:{version.hex_digest} not found") from None
        chunks = self._stream(aiter(response.stream(min_chunk_size=CHUNK_BYTES)))
        if key:  # The library cannot seek, so a resumed download reads the object from its start.
            chunks = _skip(encryption.decrypt(key, version.hex_digest, chunks), offset_bytes)
        return chunks if offset_bytes else _verify(chunks, version.hex_digest)

    async def _stream(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        with self._translate_errors():
            while True:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    chunk = await anext(chunks, None)
                if chunk is None:
                    break
                yield bytes(chunk)

    async def delete(self, hex_digest: str, *, stored_before_s: float = math.inf) -> None:
        """Delete the versions of a blob that were stored before `stored_before_s`."""
        for version in await self._list_versions(hex_digest):
            if version.stored_at < stored_before_s:
                await self._delete_version(version)

    async def expire(self, hex_digest: str, *, stored_before_s: float) -> bool:
        """Like `delete`, but give a version from the future the current time. Return whether the blob existed."""
        versions, now_s = await self._list_versions(hex_digest), int(clock.now_s())
        for version in versions:
            if version.stored_at < stored_before_s:
                await self._delete_version(version)
            elif version.stored_at > now_s:  # stored while the clock was ahead
                item = BucketObject(path=version.name, size_bytes=version.size_bytes, stored_at=version.stored_at)
                await self.copy_objects([item], version.name, version._replace(stored_at=now_s).name)
                await self._delete_version(version)
        return bool(versions)

    async def _delete_version(self, version: _BlobVersion) -> None:
        await self.delete_object(version.name)

    async def encrypt_plaintext(self, key_id: str) -> None:
        """Replace each plaintext object with an encrypted one, which is read back first.

        Several instances may do this at once. Raises `BlobCorrupt` at the end if an object could not be converted.
        """
        versions = [version for version in await self._list_versions() if not version.key_id]
        random.shuffle(versions)  # so that the instances share the work
        corruption: BlobCorrupt | None = None
        for plaintext in versions:
            encrypted = plaintext._replace(key_id=key_id)
            try:
                await self._upload(encrypted, await self._download(plaintext))
                async for _ in await self._download(encrypted):
                    pass
                await self._delete_version(plaintext)
            except BlobNotFound:
                continue  # deleted or converted since the listing
            except BlobCorrupt as error:
                corruption = error
        if corruption:
            raise corruption


async def _whole_if_small(chunks: AsyncIterator[bytes]) -> bytes | AsyncIterator[bytes]:
    """Return small content as bytes. Uploading a stream takes three requests, and Garage refuses an empty one."""
    head = bytearray()

    async def stream() -> AsyncIterator[bytes]:
        yield bytes(head)
        async for chunk in chunks:
            yield chunk

    async for chunk in chunks:
        head += chunk
        if len(head) > _SMALL_OBJECT_BYTES_MAX:
            return stream()
    return bytes(head)


async def _skip(chunks: AsyncIterator[bytes], skip_bytes: int) -> AsyncIterator[bytes]:
    async for chunk in chunks:
        yield chunk[skip_bytes:]
        skip_bytes = max(0, skip_bytes - len(chunk))


async def _verify(chunks: AsyncIterator[bytes], hex_digest: str) -> AsyncIterator[bytes]:
    verifier = DigestVerifier(hex_digest)
    async for chunk in chunks:
        if chunk:  # An empty chunk would release the one that is withheld.
            yield verifier.add(chunk)
    yield verifier.finish()


class BucketUploader(Replicator):
    """Move permanent blobs to the bucket instead of replicating them to another disk."""

    def __init__(self, disk: BlobDisk, client: BlobClient, bucket: Bucket, own_port: int | None = None) -> None:
        super().__init__(disk, client, own_port)
        self._bucket = bucket
        self._is_encrypted = False
        self._move_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._previous_digests: set[str] = set()

    def start(self, supervisor: Supervisor) -> None:
        """Start moving blobs to the bucket, and encrypting those that an older version left there."""
        super().start(supervisor)
        supervisor.loop("blob encryption", self._encrypt_plaintext, backoff=_CONVERSION_BACKOFF)

    async def has_work(self) -> bool:
        return not self._is_encrypted or bool(await asyncio.to_thread(self._disk.list)) or await super().has_work()

    async def _encrypt_plaintext(self) -> float | None:
        key_id = await self._bucket.current_key_id()
        if not key_id:
            return BUCKET_MOVE_INTERVAL_S  # Only until the cluster's update is complete.
        for lock in list(self._move_locks.values()):
            async with lock:  # Wait for the uploads that began without a key.
                pass
        await self._bucket.encrypt_plaintext(key_id)
        self._is_encrypted = True
        return None

    async def _copy(self, digest: str, *, bytes_per_s: int = 0) -> None:
        async with self._move_locks.setdefault(digest, asyncio.Lock()):
            await self._bucket.move_from_disk(self._disk, digest.removeprefix("sha256:"))

    async def _repair(self) -> float:
        """Move the blobs that were stored before the bucket was configured, or while it was unreachable."""
        current_digests = {blob.digest for blob in await asyncio.to_thread(self._disk.list)}
        for digest in sorted(current_digests & self._previous_digests):
            with suppress(BlobNotFound, BlobCorrupt):  # deleted or quarantined since the listing
                await self._copy(digest)
        self._previous_digests = current_digests
        return BUCKET_MOVE_INTERVAL_S


class BucketDrain(Replicator):
    """Replicate between disks while the bucket is drained, and delete each replicated blob from the bucket."""

    def __init__(self, disk: BlobDisk, client: BlobClient, bucket: Bucket) -> None:
        super().__init__(disk, client)
        self._bucket = bucket

    async def has_work(self) -> bool:
        return True

    async def replicate(self, digest: str) -> None:
        """Copy a permanent blob to another disk, and delete it from the bucket."""
        await super().replicate(digest)
        await self._bucket.delete(digest.removeprefix("sha256:"))
