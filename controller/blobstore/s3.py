"""Store blobs in an S3-compatible bucket instead of on the nodes' disks.

A blob is the object `sha256/HEX/TIME` under the cluster's prefix, where TIME is the Unix time at which it was stored.
S3 has no locks. Because the time is part of the key, deleting an old version cannot affect a version that is being
stored concurrently.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

from obstore.exceptions import BaseError
from obstore.store import S3Store

from controller.blobstore.client import BlobClient
from controller.blobstore.disk import CHUNK_BYTES, BlobDisk, DigestVerifier
from controller.blobstore.errors import BlobCorrupt, BlobNotFound
from controller.blobstore.replication import Replicator
from controller.blobstore.types import Blob
from controller.model.cluster import BucketAccess
from discovery.wire.errors import Unavailable

log = logging.getLogger(__name__)

RESPONSE_TIMEOUT_S = 15.0
"""How long S3 may take to start a response, or to send its next chunk."""
PART_TIMEOUT_S = 60.0
"""How long the upload of one part may take."""
BUCKET_MOVE_INTERVAL_S = 30.0
"""The delay before a blob on disk moves to the bucket. Until then, an instance without the bucket may use it."""
_CONCURRENT_PARTS_MAX = 2
_PROBE_KEY = "probe"
_REASON_PATTERNS = (
    r"<Message>(.+?)</Message>",
    r"<Code>(.+?)</Code>",
    r'(?:message|error): "(.+?)"',
    r"(InvalidCertificate)",
)


class Bucket:
    """The cluster's prefix in a bucket. Every method raises `Unavailable` if S3 is unreachable or refuses a request."""

    def __init__(self, access: BucketAccess) -> None:
        self.url = access.url
        url = urlsplit(access.url)
        endpoint_url, name = f"{url.scheme}://{url.netloc}", url.path.strip("/")
        self._s3_store = S3Store(
            name or url.netloc.partition(".")[0],
            prefix=access.prefix,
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
            raise Unavailable(
                f"the S3 bucket {self.url} cannot be used: {reason}",
                hint="check that it is reachable, or correct its URL, keys or region with `hostd blobstore s3`",
            ) from error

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
            async for batch in self._s3_store.list():
                if batch:
                    return False
        return True

    async def list_blobs(self) -> list[Blob]:
        """Return all blobs in the bucket."""
        return [
            Blob(digest=f"sha256:{hex_digest}", size_bytes=size_bytes)
            for hex_digest, _, size_bytes in await self._list_versions()
        ]

    async def _list_versions(self, hex_digest: str = "") -> list[tuple[str, int, int]]:
        """Return (hex digest, Unix time, size in bytes) for the versions of one blob or of all, newest last."""
        with self._translate_errors():
            async with asyncio.timeout(RESPONSE_TIMEOUT_S if hex_digest else PART_TIMEOUT_S):
                objects = await self._s3_store.list(f"sha256/{hex_digest}".rstrip("/")).collect_async()
        names = [(entry["path"].split("/"), entry["size"]) for entry in objects]
        return sorted((name, int(stored_at), size_bytes) for (_, name, stored_at), size_bytes in names)

    async def move_from_disk(self, disk: BlobDisk, hex_digest: str) -> None:
        """Move a permanent blob from the disk to the bucket. Skip the upload if the bucket's version is not older.

        Raises:
            BlobNotFound: the blob is neither on the disk nor in the bucket.
            BlobCorrupt: the file on the disk does not match its digest.
        """
        stored_at = disk.find(hex_digest).stat().st_mtime if disk.has(hex_digest) else 0
        versions = [time for _, time, _ in await self._list_versions(hex_digest)]
        if not versions or versions[-1] < int(stored_at):
            with self._translate_errors():
                name = f"sha256/{hex_digest}/{int(stored_at)}"
                await self._s3_store.put_async(name, disk.read(hex_digest), max_concurrency=_CONCURRENT_PARTS_MAX)
            await self.delete(hex_digest, stored_before_s=int(stored_at))
        if disk.has(hex_digest):
            disk.delete(hex_digest, stored_before_s=math.nextafter(stored_at, math.inf))

    async def read(self, hex_digest: str, offset_bytes: int = 0) -> tuple[int, AsyncIterator[bytes]]:
        """Return a blob's total size in bytes and an iterator over its chunks, starting at `offset_bytes`.

        The digest is verified before the last chunk. The client must verify a read from an offset itself.

        Raises:
            BlobNotFound: the blob does not exist.
            BlobCorrupt: the digest does not match. The iterator raises this.
        """
        options: Any = {"range": {"offset": offset_bytes}} if offset_bytes else None
        for _ in range(2):  # a newer version may replace the listed one before it is read
            if versions := await self._list_versions(hex_digest):
                _, stored_at, size_bytes = versions[-1]
                with self._translate_errors(), contextlib.suppress(FileNotFoundError):
                    async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                        response = await self._s3_store.get_async(f"sha256/{hex_digest}/{stored_at}", options=options)
                    chunks = aiter(response.stream(min_chunk_size=CHUNK_BYTES))
                    return size_bytes, self._stream(chunks, None if offset_bytes else DigestVerifier(hex_digest))
        raise BlobNotFound(f"blob sha256:{hex_digest} not found")

    async def _stream(self, chunks: AsyncIterator[bytes], verifier: DigestVerifier | None) -> AsyncIterator[bytes]:
        with self._translate_errors():
            while True:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    chunk = await anext(chunks, None)
                if chunk is None:
                    break
                yield verifier.add(bytes(chunk)) if verifier else bytes(chunk)
        if verifier:
            yield verifier.finish()

    async def delete(self, hex_digest: str, *, stored_before_s: float = math.inf) -> None:
        """Delete the versions of a blob that were stored before `stored_before_s`."""
        for _, stored_at, _ in await self._list_versions(hex_digest):
            if stored_at < stored_before_s:
                with self._translate_errors():
                    await self._s3_store.delete_async(f"sha256/{hex_digest}/{stored_at}")


class BucketUploader(Replicator):
    """Move permanent blobs to the bucket instead of replicating them to another disk."""

    def __init__(self, disk: BlobDisk, client: BlobClient, bucket: Bucket) -> None:
        super().__init__(disk, client)
        self._bucket = bucket
        self._move_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._previous_digests: set[str] = set()

    async def _copy(self, digest: str, *, bytes_per_s: int = 0) -> None:
        async with self._move_locks[digest]:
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

    async def replicate(self, digest: str) -> None:
        """Copy a permanent blob to another disk, and delete it from the bucket."""
        await super().replicate(digest)
        await self._bucket.delete(digest.removeprefix("sha256:"))
