"""Keeps blobs in a bucket of an S3-compatible store, in place of the nodes' disks.

A blob is the object `sha256/HEX/TIME` in the cluster's own folder there, TIME being when it was kept. S3 has no locks:
who removes what is old names the time, and so cannot meet a blob that is kept again in that moment. The library is
imported with this module, which only an instance with a bucket needs. Called by `blobstore`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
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
from controller.types import BucketAccess
from discovery.wire.errors import ServiceError, Unavailable

log = logging.getLogger(__name__)

RESPONSE_TIMEOUT_S = 15.0
"""How long the store may take to begin an answer, or to go on with it."""
PART_TIMEOUT_S = 60.0
"""How long one part of a blob may take to get there."""
MIGRATION_INTERVAL_S = 30.0
"""What lies on the disk for so long is moved: before, an instance without the bucket may still be at it."""
_CONCURRENT_PARTS = 2
_PROBE_KEY = "trial"
_REASON_PATTERNS = (
    r"<Message>(.+?)</Message>",
    r"<Code>(.+?)</Code>",
    r'(?:message|error): "(.+?)"',
    r"(InvalidCertificate)",
)


class Bucket:
    """The cluster's folder in a bucket. Every method raises `Unavailable`: the store does not answer, or refuses."""

    def __init__(self, access: BucketAccess) -> None:
        self.url = access.url
        url = urlsplit(access.url)
        host, name = f"{url.scheme}://{url.netloc}", url.path.strip("/")
        self._objects = S3Store(
            name or url.netloc.partition(".")[0],
            prefix=access.prefix,
            endpoint=host,
            virtual_hosted_style_request=not name,
            region=access.region,
            access_key_id=access.access_key_id,
            secret_access_key=access.secret_access_key,
            disable_bulk_delete=True,  # not every store has it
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
        """Turn the library's errors into ours, with the reason that the store or the system gave."""
        try:
            yield
        except (BaseError, OSError) as error:
            text = str(error) or f"no answer in {RESPONSE_TIMEOUT_S:g} s"
            match = next(filter(None, (re.search(reason, text, re.DOTALL) for reason in _REASON_PATTERNS)), None)
            reason = match[1] if match else text.partition("\n")[0]
            raise Unavailable(
                f"the S3 store {self.url} cannot be used: {reason}",
                hint="does it answer, and are its bucket, keys and region right? `hostd blobstore s3` sets them",
            ) from error

    async def probe(self) -> None:
        """See whether blobs can be stored, listed, read and removed."""
        with self._translate_errors():
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._objects.put_async(_PROBE_KEY, b"")
                await self._objects.list(_PROBE_KEY).collect_async()
                await (await self._objects.get_async(_PROBE_KEY)).bytes_async()
                await self._objects.delete_async(_PROBE_KEY)

    async def list_blobs(self) -> list[Blob]:
        """Return every blob."""
        return [
            Blob(digest=f"sha256:{hex_digest}", size_bytes=size) for hex_digest, _, size in await self._list_versions()
        ]

    async def _list_versions(self, hex_digest: str = "") -> list[tuple[str, int, int]]:
        """Return the hash, time and size of all objects, or of those of one blob; the newest are last."""
        with self._translate_errors():
            async with asyncio.timeout(RESPONSE_TIMEOUT_S if hex_digest else PART_TIMEOUT_S):
                objects = await self._objects.list(f"sha256/{hex_digest}".rstrip("/")).collect_async()
        names = [(entry["path"].split("/"), entry["size"]) for entry in objects]
        return sorted((name, int(stored_at), size_bytes) for (_, name, stored_at), size_bytes in names)

    async def move_from_disk(self, disk: BlobDisk, hex_digest: str) -> None:
        """Move a kept blob here from the disk; it may be here already.

        Raises:
            BlobNotFound: it is in neither place.
            BlobCorrupt: the disk has changed it.
        """
        stored_at = disk.find(hex_digest).stat().st_mtime if disk.has(hex_digest) else 0
        versions = [time for _, time, _ in await self._list_versions(hex_digest)]
        if not versions or versions[-1] < int(stored_at):
            with self._translate_errors():
                name = f"sha256/{hex_digest}/{int(stored_at)}"
                await self._objects.put_async(name, disk.read(hex_digest), max_concurrency=_CONCURRENT_PARTS)
            await self.delete(hex_digest, stored_before=int(stored_at))
        if disk.has(hex_digest):
            disk.delete(hex_digest, stored_before=math.nextafter(stored_at, math.inf))

    async def read(self, hex_digest: str, offset_bytes: int = 0) -> tuple[int, AsyncIterator[bytes]]:
        """Return the size of a blob, and its pieces: the last one only if together they are what the name says.

        From an offset on they cannot be checked; whoever has the beginning does that.

        Raises:
            BlobNotFound: there is none.
            BlobCorrupt: they are not.
        """
        options: Any = {"range": {"offset": offset_bytes}} if offset_bytes else None
        for _ in range(2):  # one that is kept again takes the place of the older one
            if versions := await self._list_versions(hex_digest):
                _, stored_at, size_bytes = versions[-1]
                with self._translate_errors(), contextlib.suppress(FileNotFoundError):
                    async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                        response = await self._objects.get_async(f"sha256/{hex_digest}/{stored_at}", options=options)
                    chunks = aiter(response.stream(min_chunk_size=CHUNK_BYTES))
                    return size_bytes, self._stream(chunks, None if offset_bytes else DigestVerifier(hex_digest))
        raise BlobNotFound(f"no blob sha256:{hex_digest}")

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

    async def delete(self, hex_digest: str, *, stored_before: float = math.inf) -> None:
        """Remove a blob, unless it was kept (again) since `kept_before`."""
        for _, stored_at, _ in await self._list_versions(hex_digest):
            if stored_at < stored_before:
                with self._translate_errors():
                    await self._objects.delete_async(f"sha256/{hex_digest}/{stored_at}")


class BucketUploader(Replicator):
    """In place of second copies: has every kept blob lie in the bucket, and no longer on this disk."""

    def __init__(self, disk: BlobDisk, client: BlobClient, bucket: Bucket) -> None:
        super().__init__(disk, client)
        self._bucket = bucket
        self._move_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def _copy(self, digest: str, *, bytes_per_s: int = 0) -> None:
        async with self._move_locks[digest]:
            await self._bucket.move_from_disk(self._disk, digest.removeprefix("sha256:"))

    async def run_repair(self) -> None:
        """Move for ever what lies on this disk: it is from before the bucket, or from when that did not answer."""
        previous: set[str] = set()
        while True:
            current = {blob.digest for blob in await asyncio.to_thread(self._disk.list)}
            for digest in sorted(current & previous):
                try:
                    await self._copy(digest)
                except (ServiceError, OSError) as error:
                    log.warning("%s stays on this disk for now: %s", digest, error)
                    if not isinstance(error, BlobCorrupt):  # the next one would fail, too
                        break
            previous = current
            await asyncio.sleep(MIGRATION_INTERVAL_S)


class BucketDrain(Replicator):
    """The second copies on disks, while the bucket is being left: what lies on two disks goes from there."""

    def __init__(self, disk: BlobDisk, client: BlobClient, bucket: Bucket) -> None:
        super().__init__(disk, client)
        self._bucket = bucket

    async def replicate(self, digest: str) -> None:
        """Copy a kept blob to another disk, and remove it from the bucket."""
        await super().replicate(digest)
        await self._bucket.delete(digest.removeprefix("sha256:"))
