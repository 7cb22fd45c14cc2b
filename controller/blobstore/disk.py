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


class Checked:
    """Passes the pieces of a blob on, the last one only if together they are what the blob's name says."""

    def __init__(self, hexadecimal: str) -> None:
        self._hexadecimal = hexadecimal
        self._hash = hashlib.sha256()
        self._held = b""

    def add(self, piece: bytes) -> bytes:
        """Take a piece, and return the one before."""
        self._hash.update(piece)
        before, self._held = self._held, piece
        return before

    def end(self) -> bytes:
        """Return the last piece. Raises `BlobCorrupt`."""
        if self._hash.hexdigest() != self._hexadecimal:
            log.error("blob sha256:%s is damaged", self._hexadecimal)
            raise BlobCorrupt(f"blob sha256:{self._hexadecimal} is damaged", hint="another instance may have it")
        return self._held


class Incoming:
    """A blob that is being written; if it is not finished, nothing of it stays."""

    def __init__(self, blobs: Blobs, bytes_max: int) -> None:
        self._blobs = blobs
        self._bytes_max = bytes_max
        self._hash = hashlib.sha256()
        self._size = 0
        self._checked = 0
        self.path = blobs.folder / "incoming" / secrets.token_hex(16)
        self._file = self.path.open("xb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with contextlib.suppress(OSError):  # a full disk may refuse the last flush, too
            self._file.close()
        self.path.unlink(missing_ok=True)
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise self._blobs.full() from error

    def write(self, chunk: bytes) -> None:
        """Append. Raises `BlobTooLarge` or `InsufficientStorage`."""
        self._size += len(chunk)
        if self._bytes_max and self._size > self._bytes_max:
            raise BlobTooLarge(f"blob above {self._bytes_max} bytes")
        if self._size - self._checked > _SPACE_CHECK_BYTES:
            self._blobs.check_space(0)
            self._checked = self._size
        self._hash.update(chunk)
        self._file.write(chunk)

    def finish(self, *, is_lasting: bool) -> Blob:
        """Flush the file, sync it `is_lasting`, and return what it is."""
        self._file.flush()
        if is_lasting:
            os.fsync(self._file.fileno())
        return Blob(digest=f"sha256:{self._hash.hexdigest()}", size_bytes=self._size)


class Blobs:
    """The folder of blobs; there is one per folder."""

    def __init__(self, folder: Path, *, reserve_bytes: int | None = None) -> None:
        self.folder = folder
        self._reserve_bytes = reserve_bytes
        self._naming = threading.Lock()
        for name in ("sha256", "temp", "incoming", "damaged"):
            (folder / name).mkdir(parents=True, exist_ok=True)
        for path in (folder / "incoming").iterdir():  # what a crash has left
            path.unlink()

    def full(self) -> InsufficientStorage:
        return InsufficientStorage("the blob store's disk is full", hint="free space on the host, then push again")

    def disk(self) -> DiskStatus:
        """Return which disk this is, and how much of it may be used."""
        status, folder = os.statvfs(self.folder), self.folder.stat()
        disk_bytes = status.f_blocks * status.f_frsize
        reserve_bytes = min(disk_bytes // 20, RESERVE_BYTES) if self._reserve_bytes is None else self._reserve_bytes
        free_bytes = status.f_bavail * status.f_frsize - reserve_bytes
        if status.f_favail < min(status.f_files // 20, RESERVE_INODES):  # btrfs has no limit, and reports 0 of 0
            free_bytes = -1
        return DiskStatus(id=f"{_BOOT_ID.read_text().strip()}-{folder.st_dev}-{folder.st_ino}", free_bytes=free_bytes)

    def check_space(self, wanted_bytes: int) -> None:
        """Raise `InsufficientStorage` unless `wanted_bytes` and the reserve fit."""
        if self.disk().free_bytes < wanted_bytes:
            raise self.full()

    def receive(self, *, size_bytes: int = 0, bytes_max: int = 0) -> Incoming:
        """Begin to write a blob of `size_bytes`, if that is known, and at most `bytes_max`, if that is set."""
        if bytes_max and size_bytes > bytes_max:
            raise BlobTooLarge(f"blob of {size_bytes} bytes", hint=f"at most {bytes_max}")
        self.check_space(size_bytes)
        try:
            return Incoming(self, bytes_max)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise self.full() from error
            raise

    def keep(self, incoming: Incoming, expected_hex: str, *, kept_at: float | None = None) -> Blob:
        """Store `incoming` permanently, dated now or at an earlier `kept_at`. Raises `DigestMismatch`."""
        blob = incoming.finish(is_lasting=True)
        if blob.digest != f"sha256:{expected_hex}":
            raise DigestMismatch(f"expected sha256:{expected_hex}, got {blob.digest}")
        now_s = clock.now_s()
        self._enshrine(incoming.path, expected_hex, now_s if kept_at is None else min(kept_at, now_s))
        return blob

    def hold(self, incoming: Incoming, name: str, *, ends_at: float) -> Blob:
        """Keep `incoming` as a blob under `name` until `ends_at`. Raises `BlobExists`."""
        blob = incoming.finish(is_lasting=False)
        if next(self._held(name), None) is not None:
            raise BlobExists(f"blob {name} was stored already")
        os.utime(incoming.path, (ends_at, ends_at))
        incoming.path.rename(self.folder / "temp" / f"{name}.{blob.digest.removeprefix('sha256:')}")
        return blob

    def keep_held(self, name: str) -> Blob:
        """Turn a temporary blob into one for ever. Raises `BlobNotFound`."""
        path = self.find_held(name)
        with path.open("rb") as file:
            os.fsync(file.fileno())
        size_bytes = path.stat().st_size
        hexadecimal = path.name.rpartition(".")[2]
        self._enshrine(path, hexadecimal, clock.now_s())
        return Blob(digest=f"sha256:{hexadecimal}", size_bytes=size_bytes)

    def _enshrine(self, path: Path, hexadecimal: str, kept_at: float) -> None:
        target = self._path(hexadecimal)
        if not target.parent.exists():
            target.parent.mkdir(exist_ok=True)
            _sync_folder(target.parent.parent)
        with self._naming:
            if target.exists():
                kept_at = max(kept_at, target.stat().st_mtime)
            os.utime(path, (kept_at, kept_at))
            path.rename(target)
        _sync_folder(target.parent)

    def _path(self, hexadecimal: str) -> Path:
        return self.folder / "sha256" / hexadecimal[:2] / hexadecimal

    def _held(self, name: str) -> Iterator[Path]:
        return (self.folder / "temp").glob(f"{name}.*")

    def has(self, hexadecimal: str) -> bool:
        """Tell whether there is such a kept blob."""
        return self._path(hexadecimal).is_file()

    def find(self, hexadecimal: str) -> Path:
        """Return the file of a kept blob. Raises `BlobNotFound`."""
        if not self.has(hexadecimal):
            raise BlobNotFound(f"no blob sha256:{hexadecimal}")
        return self._path(hexadecimal)

    def read(self, hexadecimal: str) -> Iterator[bytes]:
        """Yield a kept blob in pieces, the last one only if together they are what the name says.

        Raises:
            BlobNotFound: there is none.
            BlobCorrupt: they are not; the file is put aside.
        """
        path, checked = self.find(hexadecimal), Checked(hexadecimal)
        with path.open("rb") as file:
            while piece := file.read(CHUNK_BYTES):
                if before := checked.add(piece):
                    yield before
        try:
            yield checked.end()
        except BlobCorrupt:
            path.rename(self.folder / "damaged" / hexadecimal)
            raise

    def find_held(self, name: str) -> Path:
        """Return the file of a temporary blob. Raises `BlobNotFound`."""
        path = next(self._held(name), None)
        if path is None:
            raise BlobNotFound(f"no blob {name}", hint="it was read already, or its time is over: push again")
        return path

    def drop_kept(self, hexadecimal: str, *, kept_before: float = math.inf) -> None:
        """Remove a kept blob, unless it was kept (again) since `kept_before`. Raises `BlobNotFound`."""
        with self._naming:
            path = self.find(hexadecimal)
            if path.stat().st_mtime < kept_before:
                path.unlink()
            elif path.stat().st_mtime > (now_s := clock.now_s()):  # stored while the clock was ahead: let it age
                os.utime(path, (now_s, now_s))

    def list(self) -> list[Blob]:
        """Return every kept blob."""
        files = sorted((self.folder / "sha256").glob("*/*"))
        return [Blob(digest=f"sha256:{path.name}", size_bytes=path.stat().st_size) for path in files]

    def sweep(self, now_s: float, incoming_age_s: float) -> int:
        """Remove temporary blobs whose time is over and uploads that nobody continues; return how many."""
        latest_s = now_s + 2 * incoming_age_s  # a later end was set while the clock was ahead
        ended = [path for path in (self.folder / "temp").iterdir() if not now_s <= path.stat().st_mtime <= latest_s]
        ended += [p for p in (self.folder / "incoming").iterdir() if p.stat().st_mtime < now_s - incoming_age_s]
        for path in ended:
            path.unlink(missing_ok=True)
        return len(ended)


def _sync_folder(folder: Path) -> None:
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
