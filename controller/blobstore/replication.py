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
from controller.blobstore.disk import Blobs
from controller.blobstore.errors import BlobCorrupt, BlobNotFound
from controller.blobstore.types import DiskStatus
from discovery.wire import clock
from discovery.wire.errors import ServiceError, Unavailable

log = logging.getLogger(__name__)

PATIENCE_S = 60.0
"""How long a blob waits for an instance that is registered and does not answer: a lost node is so for some 15 s."""
RETRY_S = 0.5
SYNC_S = 120.0
ALONE_S = 120.0
"""What has lain alone for so long is copied: a node that only starts anew is back by then."""
LOOK_S = 60.0
FIRST_S = 5.0
"""How often a disk is compared with the others, and how often one that is the only one looks for another."""
RESTORE_BYTES_PER_S = 32 * 1024 * 1024


class Copies:
    """The second copies of what one instance keeps in `blobs`; `shelf` knows the others."""

    def __init__(self, blobs: Blobs, shelf: BlobClient) -> None:
        self._blobs = blobs
        self._shelf = shelf
        self._never_copied: set[str] = set()
        """Blobs stored while there was no other disk. No absent node has a copy, so `ALONE_S` does not apply."""

    async def make(self, digest: str) -> None:
        """Copy a kept blob to another disk; where there is no other, one has to be enough.

        Raises:
            InsufficientStorage: all others are.
            Unavailable: another instance is registered, and has not answered for `PATIENCE_S`.
        """
        deadline_s = clock.monotonic_s() + PATIENCE_S
        while True:
            try:
                return await self._copy(digest)
            except ServiceError as error:
                if not error.retry or clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_S)

    async def _copy(self, digest: str, *, bytes_per_s: int = 0) -> None:
        """Copy a blob to the emptiest of the other disks that takes it."""
        places, failures = await self._others()
        for place in places:
            try:
                return await self._send(place, digest, bytes_per_s)
            except ServiceError as error:
                failures.append(error)
        if failures:
            raise next((error for error in failures if error.retry), failures[0])
        self._never_copied.add(digest)

    async def _others(self) -> tuple[list[str], list[ServiceError]]:
        """Return where other disks are, the emptiest first, and why other instances do not say so."""
        places = await self._shelf.instance_urls()
        disks: dict[str, tuple[int, str]] = {}
        failures: list[ServiceError] = []
        for place, answer in zip(places, await asyncio.gather(*map(self._look, places)), strict=True):
            if isinstance(answer, DiskStatus):
                disks[answer.id] = (answer.free_bytes, place)
            else:
                failures.append(answer)
        disks.pop(self._blobs.disk().id, None)
        return [place for _, place in sorted(disks.values(), reverse=True)], failures

    async def _look(self, place: str) -> DiskStatus | ServiceError:
        try:
            return await self._shelf.disk_status(place)
        except ServiceError as error:
            return error

    async def _send(self, place: str, digest: str, bytes_per_s: int) -> None:
        hexadecimal = digest.removeprefix("sha256:")
        pieces = self._blobs.read(hexadecimal)
        kept_at = self._blobs.find(hexadecimal).stat().st_mtime

        async def content(stalled: asyncio.Timeout) -> AsyncIterator[bytes]:
            while piece := await asyncio.to_thread(next, pieces, b""):
                stalled.reschedule(asyncio.get_running_loop().time() + STALL_TIMEOUT_S)
                yield piece
                if bytes_per_s:
                    await asyncio.sleep(len(piece) / bytes_per_s)
            stalled.reschedule(asyncio.get_running_loop().time() + SYNC_S)

        try:
            async with asyncio.timeout(STALL_TIMEOUT_S) as stalled:
                await self._shelf.put_replica(place, digest, content(stalled), stored_at=kept_at)
        except TimeoutError as error:
            raise Unavailable(f"the blob store at {place} takes nothing any more") from error

    async def restore(self) -> None:
        """Replicate blobs that only this disk has, until cancelled.

        A blob that may have a copy on an absent node waits for `ALONE_S`. One that never had a copy does not wait.
        """
        since_s: dict[str, float] = {}
        while True:
            places: list[str] = []
            known = set(self._never_copied)  # a blob stored during this pass may be missing from the listing
            try:
                places, _ = await self._others()
                elsewhere = {blob.digest for place in places for blob in await self._shelf.list_blobs(place)}
                alone = {blob.digest for blob in await asyncio.to_thread(self._blobs.list)} - elsewhere
                now_s = clock.monotonic_s()
                since_s = {digest: since_s.get(digest, now_s) for digest in sorted(alone)}
                due = {digest for digest, at_s in since_s.items() if now_s - at_s >= ALONE_S}
                self._never_copied -= known - alone
                for digest in sorted(due | (alone & self._never_copied)) if places else ():
                    with contextlib.suppress(BlobNotFound, BlobCorrupt):  # it was removed meanwhile, or put aside
                        await self._copy(digest, bytes_per_s=RESTORE_BYTES_PER_S)
                        log.info("copied %s, which lay on one disk alone", digest)
            except (ServiceError, OSError) as error:
                log.warning("blobs that lie on one disk alone stay so for now: %s", error)
            await asyncio.sleep(LOOK_S if places and not self._never_copied else FIRST_S)
