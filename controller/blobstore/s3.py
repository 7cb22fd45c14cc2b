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
from controller.blobstore.disk import CHUNK_BYTES, Blobs, Checked
from controller.blobstore.errors import BlobCorrupt, BlobNotFound
from controller.blobstore.replication import Copies
from controller.blobstore.types import Blob
from controller.types import BucketAccess
from discovery.wire.errors import ServiceError, Unavailable

log = logging.getLogger(__name__)

ANSWER_S = 15.0
"""How long the store may take to begin an answer, or to go on with it."""
PART_S = 60.0
"""How long one part of a blob may take to get there."""
LOOK_S = 30.0
"""What lies on the disk for so long is moved: before, an instance without the bucket may still be at it."""
_PARTS_AT_ONCE = 2
_TRIAL = "trial"
_REASONS = (r"<Message>(.+?)</Message>", r"<Code>(.+?)</Code>", r'(?:message|error): "(.+?)"', r"(InvalidCertificate)")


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
                "read_timeout": timedelta(seconds=PART_S),
                **({"root_certificate": access.ca_pem} if access.ca_pem else {}),
            },
            retry_config={"max_retries": 5, "retry_timeout": timedelta(seconds=ANSWER_S / 2)},
        )

    @contextmanager
    def _asking(self) -> Iterator[None]:
        """Turn the library's errors into ours, with the reason that the store or the system gave."""
        try:
            yield
        except (BaseError, OSError) as error:
            text = str(error) or f"no answer in {ANSWER_S:g} s"
            found = next(filter(None, (re.search(reason, text, re.DOTALL) for reason in _REASONS)), None)
            reason = found[1] if found else text.partition("\n")[0]
            raise Unavailable(
                f"the S3 store {self.url} cannot be used: {reason}",
                hint="does it answer, and are its bucket, keys and region right? `hostd blobstore s3` sets them",
            ) from error

    async def trial(self) -> None:
        """See whether blobs can be stored, listed, read and removed."""
        with self._asking():
            async with asyncio.timeout(ANSWER_S):
                await self._objects.put_async(_TRIAL, b"")
                await self._objects.list(_TRIAL).collect_async()
                await (await self._objects.get_async(_TRIAL)).bytes_async()
                await self._objects.delete_async(_TRIAL)

    async def blobs(self) -> list[Blob]:
        """Return every blob."""
        return [Blob(digest=f"sha256:{hexadecimal}", size_bytes=size) for hexadecimal, _, size in await self._find()]

    async def _find(self, hexadecimal: str = "") -> list[tuple[str, int, int]]:
        """Return the hash, time and size of all objects, or of those of one blob; the newest are last."""
        with self._asking():
            async with asyncio.timeout(ANSWER_S if hexadecimal else PART_S):
                objects = await self._objects.list(f"sha256/{hexadecimal}".rstrip("/")).collect_async()
        names = [(each["path"].split("/"), each["size"]) for each in objects]
        return sorted((name, int(kept_at), size_bytes) for (_, name, kept_at), size_bytes in names)

    async def keep(self, blobs: Blobs, hexadecimal: str) -> None:
        """Move a kept blob here from the disk; it may be here already.

        Raises:
            BlobNotFound: it is in neither place.
            BlobCorrupt: the disk has changed it.
        """
        kept_at = blobs.find(hexadecimal).stat().st_mtime if blobs.has(hexadecimal) else 0
        before = [time for _, time, _ in await self._find(hexadecimal)]
        if not before or before[-1] < int(kept_at):
            with self._asking():
                name = f"sha256/{hexadecimal}/{int(kept_at)}"
                await self._objects.put_async(name, blobs.read(hexadecimal), max_concurrency=_PARTS_AT_ONCE)
            await self.drop(hexadecimal, kept_before=int(kept_at))
        if blobs.has(hexadecimal):
            blobs.drop_kept(hexadecimal, kept_before=math.nextafter(kept_at, math.inf))

    async def read(self, hexadecimal: str, offset_bytes: int = 0) -> tuple[int, AsyncIterator[bytes]]:
        """Return the size of a blob, and its pieces: the last one only if together they are what the name says.

        From an offset on they cannot be checked; whoever has the beginning does that.

        Raises:
            BlobNotFound: there is none.
            BlobCorrupt: they are not.
        """
        options: Any = {"range": {"offset": offset_bytes}} if offset_bytes else None
        for _ in range(2):  # one that is kept again takes the place of the older one
            if found := await self._find(hexadecimal):
                _, kept_at, size_bytes = found[-1]
                with self._asking(), contextlib.suppress(FileNotFoundError):
                    async with asyncio.timeout(ANSWER_S):
                        answer = await self._objects.get_async(f"sha256/{hexadecimal}/{kept_at}", options=options)
                    pieces = aiter(answer.stream(min_chunk_size=CHUNK_BYTES))
                    return size_bytes, self._pieces(pieces, None if offset_bytes else Checked(hexadecimal))
        raise BlobNotFound(f"no blob sha256:{hexadecimal}")

    async def _pieces(self, pieces: AsyncIterator[bytes], checked: Checked | None) -> AsyncIterator[bytes]:
        with self._asking():
            while True:
                async with asyncio.timeout(ANSWER_S):
                    piece = await anext(pieces, None)
                if piece is None:
                    break
                yield checked.add(bytes(piece)) if checked else bytes(piece)
        if checked:
            yield checked.end()

    async def drop(self, hexadecimal: str, *, kept_before: float = math.inf) -> None:
        """Remove a blob, unless it was kept (again) since `kept_before`."""
        for _, kept_at, _ in await self._find(hexadecimal):
            if kept_at < kept_before:
                with self._asking():
                    await self._objects.delete_async(f"sha256/{hexadecimal}/{kept_at}")


class Uploads(Copies):
    """In place of second copies: has every kept blob lie in the bucket, and no longer on this disk."""

    def __init__(self, blobs: Blobs, shelf: BlobClient, bucket: Bucket) -> None:
        super().__init__(blobs, shelf)
        self._bucket = bucket
        self._moving: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def _copy(self, digest: str, *, bytes_per_s: int = 0) -> None:
        async with self._moving[digest]:
            await self._bucket.keep(self._blobs, digest.removeprefix("sha256:"))

    async def restore(self) -> None:
        """Move for ever what lies on this disk: it is from before the bucket, or from when that did not answer."""
        before: set[str] = set()
        while True:
            here = {blob.digest for blob in await asyncio.to_thread(self._blobs.list)}
            for digest in sorted(here & before):
                try:
                    await self._copy(digest)
                except (ServiceError, OSError) as error:
                    log.warning("%s stays on this disk for now: %s", digest, error)
                    if not isinstance(error, BlobCorrupt):  # the next one would fail, too
                        break
            before = here
            await asyncio.sleep(LOOK_S)


class Returns(Copies):
    """The second copies on disks, while the bucket is being left: what lies on two disks goes from there."""

    def __init__(self, blobs: Blobs, shelf: BlobClient, bucket: Bucket) -> None:
        super().__init__(blobs, shelf)
        self._bucket = bucket

    async def make(self, digest: str) -> None:
        """Copy a kept blob to another disk, and remove it from the bucket."""
        await super().make(digest)
        await self._bucket.drop(digest.removeprefix("sha256:"))
