"""Store blobs in a local directory. All functions but `read_in_thread` block.

    sha256/XX/HEX   a permanent blob, whose mtime is the time it was stored (XX is the first two digits of HEX)
    temp/NAME.HEX   a temporary blob, whose mtime is its expiry time
    incoming/       uploads in progress
    corrupt/        blobs that no longer match their digest

A blob becomes visible through an atomic rename, and a permanent blob is synced first. Uploads are refused when they
would use the disk's reserve.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import logging
import math
import os
import re
import secrets
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Self

from controller.blobstore.errors import (
    BlobCorrupt,
    BlobExists,
    BlobNotFound,
    BlobTooLarge,
    DigestMismatch,
    InsufficientStorage,
)
from controller.blobstore.types import Blob, DiskStatus
from discovery import clock
from discovery.fsync import sync_path
from discovery.kit.files import stat_existing
from discovery.wire.errors import Invalid
from hostd.types.limits import MIB

log = logging.getLogger(__name__)

_HEX_DIGEST_PATTERN = re.compile(r"[0-9a-f]{64}")
_TEMP_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9-]{7,62}")
RESERVED_INODE_COUNT = 1000
"""The minimum number of free inodes. A disk with fewer counts as full, so that pushes use another node."""
RESERVE_BYTES = 2048 * MIB
"""The default reserve of free space. It is 5 % of the disk if that is less."""
CHUNK_BYTES = 256 * 1024
_BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")
_SPACE_CHECK_BYTES = 8 * 1024 * 1024


def parse_hex_digest(text: str) -> str:
    """Validate and return a hexadecimal SHA-256 digest. Raises `Invalid`."""
    if not _HEX_DIGEST_PATTERN.fullmatch(text):
        raise Invalid(f"invalid blob digest {text[:80]!r}", hint="use 64 lowercase hexadecimal digits")
    return text


def parse_temp_name(text: str) -> str:
    """Validate and return the name of a temporary blob. Raises `Invalid`."""
    if not _TEMP_NAME_PATTERN.fullmatch(text):
        raise Invalid(f"invalid blob name {text[:80]!r}", hint="use 8 to 63 lowercase letters, digits and dashes")
    return text


class DigestVerifier:
    """Verify a blob while it is streamed.

    The last chunk is withheld until the digest matches, so a reader never receives a complete corrupt blob.
    """

    def __init__(self, hex_digest: str) -> None:
        self._hex_digest = hex_digest
        self._hash = hashlib.sha256()
        self._withheld_chunk = b""

    def add(self, chunk: bytes) -> bytes:
        """Hash a chunk and return the previous one, which is empty on the first call."""
        self._hash.update(chunk)
        previous_chunk, self._withheld_chunk = self._withheld_chunk, chunk
        return previous_chunk

    def finish(self) -> bytes:
        """Return the last chunk. Raises `BlobCorrupt` if the digest does not match."""
        if self._hash.hexdigest() != self._hex_digest:
            log.error("blob sha256:%s is corrupt", self._hex_digest)
            raise BlobCorrupt(f"blob sha256:{self._hex_digest} is corrupt", hint="another instance may have a replica")
        return self._withheld_chunk


class Upload:
    """A blob that is being written. Leaving the context deletes the file unless it has been stored."""

    def __init__(self, disk: BlobDisk, max_bytes: int) -> None:
        self._disk = disk
        self._max_bytes = max_bytes
        self._hash = hashlib.sha256()
        self._size_bytes = 0
        self._checked_bytes = 0
        self.path = disk.directory / "incoming" / secrets.token_hex(16)
        self._file = self.path.open("xb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with contextlib.suppress(OSError):  # the final flush can also fail on a full disk
            self._file.close()
        self.path.unlink(missing_ok=True)
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise self._disk.full_error() from error

    def write(self, chunk: bytes) -> None:
        """Append a chunk. Raises `BlobTooLarge` or `InsufficientStorage`."""
        self._size_bytes += len(chunk)
        if self._max_bytes and self._size_bytes > self._max_bytes:
            raise BlobTooLarge(f"the blob exceeds the limit of {self._max_bytes} bytes")
        if self._size_bytes - self._checked_bytes > _SPACE_CHECK_BYTES:
            self._disk.check_space(0)
            self._checked_bytes = self._size_bytes
        self._hash.update(chunk)
        self._file.write(chunk)

    def finish(self, *, should_sync: bool) -> Blob:
        """Flush the file, sync it if `should_sync`, and return its digest and size."""
        self._file.flush()
        if should_sync:
            os.fsync(self._file.fileno())
        return Blob(digest=f"sha256:{self._hash.hexdigest()}", size_bytes=self._size_bytes)


class BlobDisk:
    """The blobs in one directory. `reserve_bytes` overrides the default amount of space that is left free."""

    def __init__(self, directory: Path, *, reserve_bytes: int | None = None) -> None:
        self.directory = directory
        self._reserve_bytes = reserve_bytes
        self._rename_lock = threading.Lock()
        for name in ("sha256", "temp", "incoming", "corrupt"):
            (directory / name).mkdir(parents=True, exist_ok=True)
        for path in (directory / "incoming").iterdir():  # left over from a crash
            path.unlink()

    def full_error(self) -> InsufficientStorage:
        """Return the error to raise when the disk is full."""
        return InsufficientStorage("the blob store's disk is full", hint="free space on the host, then push again")

    def status(self) -> DiskStatus:
        """Return the disk's identity and its free space, excluding the reserve."""
        status, directory = os.statvfs(self.directory), self.directory.stat()
        disk_bytes = status.f_blocks * status.f_frsize
        reserve_bytes = min(disk_bytes // 20, RESERVE_BYTES) if self._reserve_bytes is None else self._reserve_bytes
        free_bytes = status.f_bavail * status.f_frsize - reserve_bytes
        if status.f_favail < min(status.f_files // 20, RESERVED_INODE_COUNT):  # btrfs has no limit, and reports 0 of 0
            free_bytes = -1
        return DiskStatus(
            id=f"{_BOOT_ID_PATH.read_text().strip()}-{directory.st_dev}-{directory.st_ino}", free_bytes=free_bytes
        )

    def check_space(self, needed_bytes: int) -> None:
        """Raise `InsufficientStorage` unless `needed_bytes` fit in addition to the reserve."""
        if self.status().free_bytes < needed_bytes:
            raise self.full_error()

    def begin_upload(self, *, size_bytes: int = 0, max_bytes: int = 0) -> Upload:
        """Start writing a blob. Raises `BlobTooLarge` or `InsufficientStorage`.

        `size_bytes` is the expected size, or 0 if unknown. `max_bytes` is the size limit, or 0 for none.
        """
        if max_bytes and size_bytes > max_bytes:
            raise BlobTooLarge(f"the blob is {size_bytes} bytes, which exceeds the limit of {max_bytes}")
        self.check_space(size_bytes)
        try:
            return Upload(self, max_bytes)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise self.full_error() from error
            raise

    def commit(self, upload: Upload, expected_hex: str, *, stored_at: float | None = None) -> Blob:
        """Store an upload permanently, with the current time or an earlier `stored_at`. Raises `DigestMismatch`."""
        blob = upload.finish(should_sync=True)
        if blob.digest != f"sha256:{expected_hex}":
            raise DigestMismatch(f"expected sha256:{expected_hex}, got {blob.digest}")
        now_s = clock.now_s()
        self._install(upload.path, expected_hex, now_s if stored_at is None else min(stored_at, now_s))
        return blob

    def store_temp(self, upload: Upload, name: str, *, expires_at: float) -> Blob:
        """Store an upload as a temporary blob until the Unix time `expires_at`. Raises `BlobExists`."""
        blob = upload.finish(should_sync=False)
        if next(self._temp_paths(f"{name}."), None) is not None:
            raise BlobExists(f"temporary blob {name} already exists")
        os.utime(upload.path, (expires_at, expires_at))
        upload.path.rename(self.directory / "temp" / f"{name}.{blob.digest.removeprefix('sha256:')}")
        return blob

    def commit_temp(self, name: str) -> Blob:
        """Make a temporary blob permanent. Raises `BlobNotFound`."""
        path = self.find_temp(name)
        with path.open("rb") as file:
            os.fsync(file.fileno())
        size_bytes = path.stat().st_size
        hex_digest = path.name.rpartition(".")[2]
        self._install(path, hex_digest, clock.now_s())
        return Blob(digest=f"sha256:{hex_digest}", size_bytes=size_bytes)

    def _install(self, path: Path, hex_digest: str, stored_at: float) -> None:
        target = self._path(hex_digest)
        if not target.parent.exists():
            target.parent.mkdir(exist_ok=True)
            sync_path(target.parent.parent)
        with self._rename_lock:
            if target.exists():
                stored_at = max(stored_at, target.stat().st_mtime)
            os.utime(path, (stored_at, stored_at))
            path.rename(target)
        sync_path(target.parent)

    def _path(self, hex_digest: str) -> Path:
        return self.directory / "sha256" / hex_digest[:2] / hex_digest

    def _temp_paths(self, prefix: str) -> Iterator[Path]:
        # `glob` would compile and cache a regular expression for each name.
        return (path for path in (self.directory / "temp").iterdir() if path.name.startswith(prefix))

    def has(self, hex_digest: str) -> bool:
        """Return whether the permanent blob exists."""
        return self._path(hex_digest).is_file()

    def find(self, hex_digest: str) -> Path:
        """Return the path of a permanent blob. Raises `BlobNotFound`."""
        if not self.has(hex_digest):
            raise BlobNotFound(f"blob sha256:{hex_digest} not found")
        return self._path(hex_digest)

    def read(self, hex_digest: str, offset_bytes: int = 0) -> Iterator[bytes]:
        """Yield a permanent blob in chunks, and verify its digest before the last one, unless there is an offset.

        Raises:
            BlobNotFound: the blob does not exist.
            BlobCorrupt: the digest does not match. The file is moved to `corrupt/`.
        """
        path, verifier = self.find(hex_digest), DigestVerifier(hex_digest)
        with path.open("rb") as file:
            if offset_bytes:
                file.seek(offset_bytes)
                yield from iter(lambda: file.read(CHUNK_BYTES), b"")
                return
            while chunk := file.read(CHUNK_BYTES):
                if previous_chunk := verifier.add(chunk):
                    yield previous_chunk
        try:
            yield verifier.finish()
        except BlobCorrupt:
            path.rename(self.directory / "corrupt" / hex_digest)
            raise

    def find_temp(self, name: str) -> Path:
        """Return the path of a temporary blob. Raises `BlobNotFound`."""
        path = next(self._temp_paths(f"{name}."), None)
        if path is None:
            raise BlobNotFound(
                f"temporary blob {name} not found", hint="it has expired or was already read; push again"
            )
        return path

    def delete_temp_parts(self, name: str) -> None:
        """Delete the parts of a temporary blob, if it has any."""
        for path in self._temp_paths(f"{name}--"):
            path.unlink(missing_ok=True)

    def delete(self, hex_digest: str, *, stored_before_s: float = math.inf) -> None:
        """Delete a permanent blob if it was last stored before `stored_before_s`. Raises `BlobNotFound`."""
        with self._rename_lock:
            path = self.find(hex_digest)
            if path.stat().st_mtime < stored_before_s:
                path.unlink()
            elif path.stat().st_mtime > (now_s := clock.now_s()):  # stored while the clock was ahead
                os.utime(path, (now_s, now_s))

    def list(self) -> list[Blob]:
        """Return all permanent blobs, sorted by digest."""
        blobs = []
        # A `Path` for each blob would take several times the memory of the result, and the process keeps its peak.
        for directory in sorted((self.directory / "sha256").glob("*/")):
            for entry in sorted(os.scandir(directory), key=lambda entry: entry.name):
                with contextlib.suppress(FileNotFoundError):  # deleted since the directory was read
                    blobs.append(Blob(digest=f"sha256:{entry.name}", size_bytes=entry.stat().st_size))
        return blobs

    def delete_expired(self, now_s: float, max_age_s: float) -> int:
        """Delete expired temporary blobs and uploads idle for `max_age_s`. Return the number of deleted files."""
        latest_expiry_s = now_s + 2 * max_age_s  # any later expiry was set while the clock was ahead
        blobs = stat_existing((self.directory / "temp").iterdir())
        uploads = stat_existing((self.directory / "incoming").iterdir())
        expired_paths = [path for path, status in blobs.items() if not now_s <= status.st_mtime <= latest_expiry_s]
        expired_paths += [path for path, status in uploads.items() if status.st_mtime < now_s - max_age_s]
        for path in expired_paths:
            path.unlink(missing_ok=True)
        return len(expired_paths)


async def read_in_thread(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks of `BlobDisk.read` without blocking the event loop."""
    while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
        yield chunk
