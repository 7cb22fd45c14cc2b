"""Replicate each permanent blob to a second disk, if the cluster has one.

There is no leader: each instance is responsible for the blobs on its own disk. It replicates a new blob before it
acknowledges the upload. A rate-limited background task repairs blobs that have only one copy, either because a node
failed or because the second node joined later.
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
from discovery import clock
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import ServiceError, Unavailable

log = logging.getLogger(__name__)

REPLICATION_TIMEOUT_S = 60.0
"""How long an upload waits for an unreachable instance. A failed node stays registered for about 15 s."""
RETRY_DELAY_S = 0.5
SYNC_TIMEOUT_S = 120.0
REPAIR_DELAY_S = 120.0
"""How long a blob must have a single copy before it is repaired. This allows time for a node to reboot."""
SCAN_INTERVAL_S = 60.0
"""How often this disk is compared with the others."""
FAST_SCAN_INTERVAL_S = 5.0
"""The scan interval while there is no other disk, or while blobs await their first replica."""
REPAIR_BYTES_PER_S = 32 * 1024 * 1024


class Replicator:
    """Replicate the blobs on `disk` to the other instances that `client` can reach.

    `own_port` is this instance's port on its node. With it, a cluster of one node never looks up the instances' ports,
    which would load a DNS library. A node has one disk, which all of its instances share.

    `was_alone` says that this instance has exited earlier because there was no other disk.
    """

    def __init__(
        self, disk: BlobDisk, client: BlobClient, own_port: int | None = None, *, was_alone: bool = False
    ) -> None:
        self._own_port = own_port
        self._disk = disk
        self._client = client
        self._never_copied_digests: set[str] = set()
        """Blobs stored while there was no other disk. No offline node has a copy, so `REPAIR_DELAY_S` is skipped."""
        self._first_seen_s: dict[str, float] = {}
        self._peer_urls: list[str] | None = [] if was_alone else None
        self._peerless_urls: list[str] | None = None
        """The instances of the last scan, if it found no other disk."""
        self._next_scan_s = 0.0

    async def has_work(self) -> bool:
        """Return whether the instance must keep running, because it has copies to make or other disks to watch."""
        try:
            return (
                len(await self._client.node_addresses() if self._own_port else await self._client.instance_urls()) > 1
            )
        except ServiceError:
            return True

    async def replicate(self, digest: str) -> None:
        """Copy a permanent blob to another disk. Succeed without copying if there is no other disk.

        Raises:
            InsufficientStorage: all other disks are full.
            Unavailable: another instance is registered, but was unreachable for `REPLICATION_TIMEOUT_S`.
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
        """Copy a blob to one other disk, trying those with the most free space first."""
        instance_urls = [] if await self._is_only_node() else await self._client.instance_urls()
        urls, failures = await self._find_peers(instance_urls)
        for url in urls:
            try:
                return await self._send(url, digest, bytes_per_s)
            except ServiceError as error:
                failures.append(error)
        if failures:
            raise next((error for error in failures if error.retry), failures[0])
        self._never_copied_digests.add(digest)

    async def _is_only_node(self) -> bool:
        """Return whether exactly one node is registered, and has this disk. This instance may not be registered."""
        if self._own_port is None or len(addresses := await self._client.node_addresses()) != 1:
            return False
        try:
            status = await self._client.disk_status_at(addresses.pop(), self._own_port)
        except ServiceError:
            return False
        return status.id == self._disk.status().id

    async def _find_peers(self, urls: list[str]) -> tuple[list[str], list[ServiceError]]:
        """Return one URL per other disk, most free space first, and the errors of instances that did not respond."""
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
            raise Unavailable(f"the upload to the blob store at {url} stalled") from error

    def start(self, supervisor: Supervisor) -> None:
        """Start replicating the blobs that only this disk has."""
        supervisor.loop("blob repair", self._repair)

    async def _compare_disks(self, urls: list[str]) -> tuple[set[str], list[str]]:
        """Return the digests that only this disk has, and the peers without blobs. One listing is held at a time."""
        digests = {blob.digest for blob in await asyncio.to_thread(self._disk.list)}
        empty_urls = []
        for url in urls:
            peer_blobs = await self._client.list_blobs(url)
            if not peer_blobs:
                empty_urls.append(url)
            digests.difference_update(blob.digest for blob in peer_blobs)
            peer_blobs.clear()
        return digests, empty_urls

    async def _repair(self) -> float:
        """Make one pass. If an offline node may have a copy of a blob, its repair waits for `REPAIR_DELAY_S`."""
        # Take a snapshot, because a blob stored during this pass may be missing from the listing.
        never_copied_before = set(self._never_copied_digests)
        # If the only registered node is another one, the repair can wait until this one has registered too.
        may_have_peers = self._own_port is None or len(await self._client.node_addresses()) > 1
        instance_urls = await self._client.instance_urls() if may_have_peers else []
        if instance_urls == self._peerless_urls and clock.monotonic_s() < self._next_scan_s:
            return FAST_SCAN_INTERVAL_S  # A scan needs a TLS handshake and lists the whole disk.
        urls, failures = await self._find_peers(instance_urls)
        unreplicated_digests, empty_urls = await self._compare_disks(urls)
        now_s = clock.monotonic_s()
        self._peerless_urls = instance_urls if len(instance_urls) <= 1 and not urls and not failures else None
        self._next_scan_s = now_s + SCAN_INTERVAL_S
        self._first_seen_s = {digest: self._first_seen_s.get(digest, now_s) for digest in unreplicated_digests}
        due_digests = {digest for digest, seen_s in self._first_seen_s.items() if now_s - seen_s >= REPAIR_DELAY_S}
        if self._peer_urls is not None and any(url not in self._peer_urls for url in empty_urls):
            due_digests = unreplicated_digests  # An empty disk has joined, so the operator now expects two copies.
        self._peer_urls = urls
        self._never_copied_digests -= never_copied_before - unreplicated_digests
        for digest in sorted(due_digests | (unreplicated_digests & self._never_copied_digests)) if urls else ():
            with contextlib.suppress(BlobNotFound, BlobCorrupt):  # deleted or quarantined since the listing
                await self._copy(digest, bytes_per_s=REPAIR_BYTES_PER_S)
                log.info("replicated %s, which had only one copy", digest)
        return SCAN_INTERVAL_S if urls and not self._never_copied_digests else FAST_SCAN_INTERVAL_S
