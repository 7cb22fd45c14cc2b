"""Keeps blobs on one disk: for ever by SHA-256, or for a while under a name; blocking, run in threads by `blobstore`.

Layout: `sha256/<first two hex>/<hex>` whose modification time is when it was kept, `temp/<name>.<hex>` whose
modification time is when it expires, `incoming/` for unfinished ones, and `damaged/` for what the disk has changed.
A blob appears by a rename, and a kept one is synced first. A reserve of the disk stays free. Knows nothing of other
disks (`controller.blobstore.replication`), nor of a bucket that may take their place (`controller.blobstore.s3`).
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import logging
import math
import os
import re
import secrets
import threading
from collections.abc import Iterator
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
from discovery.wire import clock
from discovery.wire.errors import Invalid
from hostd.types import MIB

log = logging.getLogger(__name__)

_HEX = re.compile(r"[0-9a-f]{64}")
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{7,62}")
RESERVE_INODES = 1000
"""A disk with fewer free inodes counts as full, so that pushes use another node."""
RESERVE_BYTES = 2048 * MIB
"""How much of the disk stays free for others by default; of a small one 5 %."""
CHUNK_BYTES = 256 * 1024
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_SPACE_CHECK_BYTES = 8 * 1024 * 1024


def parse_hex(text: str) -> str:
    """Return the hexadecimal form of a SHA-256. Raises `Invalid`."""
    if not _HEX.fullmatch(text):
        raise Invalid(f"blob digest {text[:80]!r}", hint="64 lowercase hexadecimal digits")
    return text


def parse_name(text: str) -> str:
    """Return the name of a temporary blob. Raises `Invalid`."""
    if not _NAME.fullmatch(text):
        raise Invalid(f"blob name {text[:80]!r}", hint="8 to 63 lowercase letters, digits and dashes")
    return text


class DigestVerifier:
    """Passes the pieces of a blob on, the last one only if together they are what the blob's name says."""

    def __init__(self, hex_digest: str) -> None:
        self._hex_digest = hex_digest
        self._hash = hashlib.sha256()
        self._pending = b""

    def add(self, chunk: bytes) -> bytes:
        """Take a piece, and return the one before."""
        self._hash.update(chunk)
        previous, self._pending = self._pending, chunk
        return previous

    def finish(self) -> bytes:
        """Return the last piece. Raises `BlobCorrupt`."""
        if self._hash.hexdigest() != self._hex_digest:
            log.error("blob sha256:%s is damaged", self._hex_digest)
            raise BlobCorrupt(f"blob sha256:{self._hex_digest} is damaged", hint="another instance may have it")
        return self._pending


class Upload:
    """A blob that is being written; if it is not finished, nothing of it stays."""

    def __init__(self, disk: BlobDisk, bytes_max: int) -> None:
        self._disk = disk
        self._bytes_max = bytes_max
        self._hash = hashlib.sha256()
        self._size_bytes = 0
        self._checked_bytes = 0
        self.path = disk.directory / "incoming" / secrets.token_hex(16)
        self._file = self.path.open("xb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with contextlib.suppress(OSError):  # a full disk may refuse the last flush, too
            self._file.close()
        self.path.unlink(missing_ok=True)
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise self._disk.full_error() from error

    def write(self, chunk: bytes) -> None:
        """Append. Raises `BlobTooLarge` or `InsufficientStorage`."""
        self._size_bytes += len(chunk)
        if self._bytes_max and self._size_bytes > self._bytes_max:
            raise BlobTooLarge(f"blob above {self._bytes_max} bytes")
        if self._size_bytes - self._checked_bytes > _SPACE_CHECK_BYTES:
            self._disk.check_space(0)
            self._checked_bytes = self._size_bytes
        self._hash.update(chunk)
        self._file.write(chunk)

    def finish(self, *, is_durable: bool) -> Blob:
        """Flush the file, sync it `is_lasting`, and return what it is."""
        self._file.flush()
        if is_durable:
            os.fsync(self._file.fileno())
        return Blob(digest=f"sha256:{self._hash.hexdigest()}", size_bytes=self._size_bytes)


class BlobDisk:
    """The folder of blobs; there is one per folder."""

    def __init__(self, directory: Path, *, reserve_bytes: int | None = None) -> None:
        self.directory = directory
        self._reserve_bytes = reserve_bytes
        self._rename_lock = threading.Lock()
        for name in ("sha256", "temp", "incoming", "damaged"):
            (directory / name).mkdir(parents=True, exist_ok=True)
        for path in (directory / "incoming").iterdir():  # what a crash has left
            path.unlink()

    def full_error(self) -> InsufficientStorage:
        return InsufficientStorage("the blob store's disk is full", hint="free space on the host, then push again")

    def status(self) -> DiskStatus:
        """Return which disk this is, and how much of it may be used."""
        status, directory = os.statvfs(self.directory), self.directory.stat()
        disk_bytes = status.f_blocks * status.f_frsize
        reserve_bytes = min(disk_bytes // 20, RESERVE_BYTES) if self._reserve_bytes is None else self._reserve_bytes
        free_bytes = status.f_bavail * status.f_frsize - reserve_bytes
        if status.f_favail < min(status.f_files // 20, RESERVE_INODES):  # btrfs has no limit, and reports 0 of 0
            free_bytes = -1
        return DiskStatus(
            id=f"{_BOOT_ID.read_text().strip()}-{directory.st_dev}-{directory.st_ino}", free_bytes=free_bytes
        )

    def check_space(self, needed_bytes: int) -> None:
        """Raise `InsufficientStorage` unless `wanted_bytes` and the reserve fit."""
        if self.status().free_bytes < needed_bytes:
            raise self.full_error()

    def begin_upload(self, *, size_bytes: int = 0, bytes_max: int = 0) -> Upload:
        """Begin to write a blob of `size_bytes`, if that is known, and at most `bytes_max`, if that is set."""
        if bytes_max and size_bytes > bytes_max:
            raise BlobTooLarge(f"blob of {size_bytes} bytes", hint=f"at most {bytes_max}")
        self.check_space(size_bytes)
        try:
            return Upload(self, bytes_max)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise self.full_error() from error
            raise

    def commit(self, upload: Upload, expected_hex: str, *, stored_at: float | None = None) -> Blob:
        """Store `incoming` permanently, dated now or at an earlier `kept_at`. Raises `DigestMismatch`."""
        blob = upload.finish(is_durable=True)
        if blob.digest != f"sha256:{expected_hex}":
            raise DigestMismatch(f"expected sha256:{expected_hex}, got {blob.digest}")
        now_s = clock.now_s()
        self._install(upload.path, expected_hex, now_s if stored_at is None else min(stored_at, now_s))
        return blob

    def store_temp(self, upload: Upload, name: str, *, expires_at: float) -> Blob:
        """Keep `incoming` as a blob under `name` until `expires_at`. Raises `BlobExists`."""
        blob = upload.finish(is_durable=False)
        if next(self._temp_paths(name), None) is not None:
            raise BlobExists(f"blob {name} was stored already")
        os.utime(upload.path, (expires_at, expires_at))
        upload.path.rename(self.directory / "temp" / f"{name}.{blob.digest.removeprefix('sha256:')}")
        return blob

    def commit_temp(self, name: str) -> Blob:
        """Turn a temporary blob into one for ever. Raises `BlobNotFound`."""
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
            _sync_directory(target.parent.parent)
        with self._rename_lock:
            if target.exists():
                stored_at = max(stored_at, target.stat().st_mtime)
            os.utime(path, (stored_at, stored_at))
            path.rename(target)
        _sync_directory(target.parent)

    def _path(self, hex_digest: str) -> Path:
        return self.directory / "sha256" / hex_digest[:2] / hex_digest

    def _temp_paths(self, name: str) -> Iterator[Path]:
        return (self.directory / "temp").glob(f"{name}.*")

    def has(self, hex_digest: str) -> bool:
        """Tell whether there is such a kept blob."""
        return self._path(hex_digest).is_file()

    def find(self, hex_digest: str) -> Path:
        """Return the file of a kept blob. Raises `BlobNotFound`."""
        if not self.has(hex_digest):
            raise BlobNotFound(f"no blob sha256:{hex_digest}")
        return self._path(hex_digest)

    def read(self, hex_digest: str) -> Iterator[bytes]:
        """Yield a kept blob in pieces, the last one only if together they are what the name says.

        Raises:
            BlobNotFound: there is none.
            BlobCorrupt: they are not; the file is put aside.
        """
        path, verifier = self.find(hex_digest), DigestVerifier(hex_digest)
        with path.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                if previous := verifier.add(chunk):
                    yield previous
        try:
            yield verifier.finish()
        except BlobCorrupt:
            path.rename(self.directory / "damaged" / hex_digest)
            raise

    def find_temp(self, name: str) -> Path:
        """Return the file of a temporary blob. Raises `BlobNotFound`."""
        path = next(self._temp_paths(name), None)
        if path is None:
            raise BlobNotFound(f"no blob {name}", hint="it was read already, or its time is over: push again")
        return path

    def delete(self, hex_digest: str, *, stored_before: float = math.inf) -> None:
        """Remove a kept blob, unless it was kept (again) since `kept_before`. Raises `BlobNotFound`."""
        with self._rename_lock:
            path = self.find(hex_digest)
            if path.stat().st_mtime < stored_before:
                path.unlink()
            elif path.stat().st_mtime > (now_s := clock.now_s()):  # stored while the clock was ahead: let it age
                os.utime(path, (now_s, now_s))

    def list(self) -> list[Blob]:
        """Return every kept blob."""
        files = sorted((self.directory / "sha256").glob("*/*"))
        return [Blob(digest=f"sha256:{path.name}", size_bytes=path.stat().st_size) for path in files]

    def sweep(self, now_s: float, max_age_s: float) -> int:
        """Remove temporary blobs whose time is over and uploads that nobody continues; return how many."""
        latest_s = now_s + 2 * max_age_s  # a later end was set while the clock was ahead
        expired = [
            path for path in (self.directory / "temp").iterdir() if not now_s <= path.stat().st_mtime <= latest_s
        ]
        expired += [p for p in (self.directory / "incoming").iterdir() if p.stat().st_mtime < now_s - max_age_s]
        for path in expired:
            path.unlink(missing_ok=True)
        return len(expired)


def _sync_directory(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
