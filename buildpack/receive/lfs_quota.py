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
        self._pending_sizes: list[int] = []
        self.uploaded: dict[str, int] = {}
        """The size in bytes, by digest."""

    async def load(self) -> None:
        """Read the app's uploads from the store."""
        before = set(self.uploaded)
        items = (await self._store.range(self._prefix)).items
        new_uploads = {digest: size for digest, size in self.uploaded.items() if digest not in before}
        self.uploaded = {kv.key.removeprefix(self._prefix): int(kv.value) for kv in items} | new_uploads

    @asynccontextmanager
    async def reserved(self, digest: str, size_bytes: int) -> AsyncIterator[None]:
        """Reserve quota during an upload, and record the object if it succeeds. Raises `BlobTooLarge`."""
        sizes = [*(size for other, size in self.uploaded.items() if other != digest), *self._pending_sizes, size_bytes]
        if len(sizes) > APP_OBJECTS_MAX or sum(sizes) > APP_MAX_BYTES:
            raise BlobTooLarge(
                f"the app's Git LFS quota of {APP_MAX_BYTES // MIB} MiB in {APP_OBJECTS_MAX} files is exhausted;",
                hint="files that the last push does not need are removed about two hours after their upload",
            )
        self._pending_sizes.append(size_bytes)
        try:
            yield
            await self._store.put(self._prefix + digest, str(size_bytes).encode())
            self.uploaded[digest] = size_bytes
        finally:
            self._pending_sizes.remove(size_bytes)
