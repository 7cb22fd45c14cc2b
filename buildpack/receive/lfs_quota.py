"""Limit the number and total size of one app's Git LFS objects."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from controller.blobstore.errors import BlobTooLarge
from controller.tables import LFS_UPLOADS
from discovery.client import Store
from hostd.types.limits import MIB

APP_MAX_BYTES = 10240 * MIB
APP_OBJECTS_MAX = 10_000


class LfsQuota:
    """One app's uploads, stored as one record per digest.

    Concurrent uploads through other nodes are not counted until the next `load`.
    """

    def __init__(self, store: Store, app_id: str) -> None:
        self._store = store
        self._prefix = f"{app_id}/"
        self._pending_sizes_bytes: list[int] = []
        self.uploaded_sizes_bytes: dict[str, int] = {}
        """The size in bytes, by digest."""

    async def load(self) -> None:
        """Read the app's uploads from the store. Raises `RecordUnreadable`."""
        known_digests = set(self.uploaded_sizes_bytes)
        sizes = (await LFS_UPLOADS.list(self._store, self._prefix)).complete()
        new_uploads = {
            digest: object_bytes
            for digest, object_bytes in self.uploaded_sizes_bytes.items()
            if digest not in known_digests
        }
        self.uploaded_sizes_bytes = {name.removeprefix(self._prefix): sizes[name] for name in sizes} | new_uploads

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
            await LFS_UPLOADS.put(self._store, self._prefix + digest, size_bytes)
            self.uploaded_sizes_bytes[digest] = size_bytes
        finally:
            self._pending_sizes_bytes.remove(size_bytes)
