"""Sees to it that every kept blob lies on two disks, where there are two.

Each instance of the blob store looks after what it has, so none of them leads: what is kept at one is copied to another
before that is answered, and what has come to lie on one disk alone (a node was lost, or is the first of two) is copied
again later, slowly. Called by `blobstore`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from controller.blobstore.client import STALL_TIMEOUT_S, BlobClient
from controller.blobstore.disk import BlobDisk
from controller.blobstore.errors import BlobCorrupt, BlobNotFound
from controller.blobstore.types import DiskStatus
from discovery.wire import clock
from discovery.wire.errors import ServiceError, Unavailable

log = logging.getLogger(__name__)

REPLICATION_TIMEOUT_S = 60.0
"""How long a blob waits for an instance that is registered and does not answer: a lost node is so for some 15 s."""
RETRY_DELAY_S = 0.5
SYNC_TIMEOUT_S = 120.0
REPAIR_DELAY_S = 120.0
"""What has lain alone for so long is copied: a node that only starts anew is back by then."""
SCAN_INTERVAL_S = 60.0
FAST_SCAN_INTERVAL_S = 5.0
"""How often a disk is compared with the others, and how often one that is the only one looks for another."""
REPAIR_BYTES_PER_S = 32 * 1024 * 1024


class Replicator:
    """The second copies of what one instance keeps in `blobs`; `shelf` knows the others."""

    def __init__(self, disk: BlobDisk, client: BlobClient) -> None:
        self._disk = disk
        self._client = client
        self._never_copied: set[str] = set()
        """Blobs stored while there was no other disk. No absent node has a copy, so `ALONE_S` does not apply."""

    async def replicate(self, digest: str) -> None:
        """Copy a kept blob to another disk; where there is no other, one has to be enough.

        Raises:
            InsufficientStorage: all others are.
            Unavailable: another instance is registered, and has not answered for `PATIENCE_S`.
        """
        deadline_s = clock.monotonic_s() + REPLICATION_TIMEOUT_S
        while True:
            try:
                return await self._copy(digest)
            except ServiceError as error:
                if not error.retry or clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_DELAY_S)

    async def _copy(self, digest: str, *, bytes_per_s: int = 0) -> None:
        """Copy a blob to the emptiest of the other disks that takes it."""
        urls, failures = await self._find_peers()
        for url in urls:
            try:
                return await self._send(url, digest, bytes_per_s)
            except ServiceError as error:
                failures.append(error)
        if failures:
            raise next((error for error in failures if error.retry), failures[0])
        self._never_copied.add(digest)

    async def _find_peers(self) -> tuple[list[str], list[ServiceError]]:
        """Return where other disks are, the emptiest first, and why other instances do not say so."""
        urls = await self._client.instance_urls()
        disks: dict[str, tuple[int, str]] = {}
        failures: list[ServiceError] = []
        for url, result in zip(urls, await asyncio.gather(*map(self._probe, urls)), strict=True):
            if isinstance(result, DiskStatus):
                disks[result.id] = (result.free_bytes, url)
            else:
                failures.append(result)
        disks.pop(self._disk.status().id, None)
        return [url for _, url in sorted(disks.values(), reverse=True)], failures

    async def _probe(self, url: str) -> DiskStatus | ServiceError:
        try:
            return await self._client.disk_status(url)
        except ServiceError as error:
            return error

    async def _send(self, url: str, digest: str, bytes_per_s: int) -> None:
        hex_digest = digest.removeprefix("sha256:")
        chunks = self._disk.read(hex_digest)
        stored_at = self._disk.find(hex_digest).stat().st_mtime

        async def content(deadline: asyncio.Timeout) -> AsyncIterator[bytes]:
            while chunk := await asyncio.to_thread(next, chunks, b""):
                deadline.reschedule(asyncio.get_running_loop().time() + STALL_TIMEOUT_S)
                yield chunk
                if bytes_per_s:
                    await asyncio.sleep(len(chunk) / bytes_per_s)
            deadline.reschedule(asyncio.get_running_loop().time() + SYNC_TIMEOUT_S)

        try:
            async with asyncio.timeout(STALL_TIMEOUT_S) as deadline:
                await self._client.put_replica(url, digest, content(deadline), stored_at=stored_at)
        except TimeoutError as error:
            raise Unavailable(f"the blob store at {url} takes nothing any more") from error

    async def run_repair(self) -> None:
        """Replicate blobs that only this disk has, until cancelled.

        A blob that may have a copy on an absent node waits for `ALONE_S`. One that never had a copy does not wait.
        """
        first_seen_s: dict[str, float] = {}
        while True:
            urls: list[str] = []
            known = set(self._never_copied)  # a blob stored during this pass may be missing from the listing
            try:
                urls, _ = await self._find_peers()
                elsewhere = {blob.digest for url in urls for blob in await self._client.list_blobs(url)}
                unreplicated = {blob.digest for blob in await asyncio.to_thread(self._disk.list)} - elsewhere
                now_s = clock.monotonic_s()
                first_seen_s = {digest: first_seen_s.get(digest, now_s) for digest in sorted(unreplicated)}
                due = {digest for digest, at_s in first_seen_s.items() if now_s - at_s >= REPAIR_DELAY_S}
                self._never_copied -= known - unreplicated
                for digest in sorted(due | (unreplicated & self._never_copied)) if urls else ():
                    with contextlib.suppress(BlobNotFound, BlobCorrupt):  # it was removed meanwhile, or put aside
                        await self._copy(digest, bytes_per_s=REPAIR_BYTES_PER_S)
                        log.info("copied %s, which lay on one disk alone", digest)
            except (ServiceError, OSError) as error:
                log.warning("blobs that lie on one disk alone stay so for now: %s", error)
            await asyncio.sleep(SCAN_INTERVAL_S if urls and not self._never_copied else FAST_SCAN_INTERVAL_S)
