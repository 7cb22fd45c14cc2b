"""Limit the number and total size of one app's Git LFS objects."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from controller.blobstore.errors import BlobTooLarge
from discovery.client import Store
from hostd.types import MIB

APP_MAX_BYTES = 10240 * MIB
APP_OBJECTS_MAX = 10_000


class LfsQuota:
    """One app's uploads, stored as one key per digest below `prefix`.

    Concurrent uploads through other nodes are not counted until the next `load`.
    """

    def __init__(self, store: Store, prefix: str) -> None:
        self._store = store
        self._prefix = prefix
        self._pending_sizes_bytes: list[int] = []
        self.uploaded_sizes_bytes: dict[str, int] = {}
        """The size in bytes, by digest."""

    async def load(self) -> None:
        """Read the app's uploads from the store."""
        known_digests = set(self.uploaded_sizes_bytes)
        items = (await self._store.range(self._prefix)).items
        new_uploads = {
            digest: object_bytes
            for digest, object_bytes in self.uploaded_sizes_bytes.items()
            if digest not in known_digests
        }
        self.uploaded_sizes_bytes = {kv.key.removeprefix(self._prefix): int(kv.value) for kv in items} | new_uploads

    @asynccontextmanager
    async def reserve(self, digest: str, size_bytes: int) -> AsyncIterator[None]:
        """Reserve quota during an upload, and record the object if it succeeds. Raises `BlobTooLarge`."""
        sizes_bytes = [
            *(object_bytes for other, object_bytes in self.uploaded_sizes_bytes.items() if other != digest),
            *self._pending_sizes_bytes,
            size_bytes,
        ]
        if len(sizes_bytes) > APP_OBJECTS_MAX or sum(sizes_bytes) > APP_MAX_BYTES:
            raise BlobTooLarge(
                f"the app's Git LFS quota of {APP_MAX_BYTES // MIB} MiB in {APP_OBJECTS_MAX} files is exhausted",
                hint="files that the last push does not need are removed about two hours after their upload",
            )
        self._pending_sizes_bytes.append(size_bytes)
        try:
            yield
            await self._store.put(self._prefix + digest, str(size_bytes).encode())
            self.uploaded_sizes_bytes[digest] = size_bytes
        finally:
            self._pending_sizes_bytes.remove(size_bytes)
