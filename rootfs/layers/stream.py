"""Read an untrusted layer blob as a tar stream, one member at a time.

Plain tar, gzip and zstd are detected by their magic bytes. The compressed and the uncompressed stream can be verified.
A stream that exceeds the limits raises `LayerInvalid`. So do negative sizes, oversized extended headers and sparse
members. The OCI spec advises against sparse members, and some send tarfile into an infinite loop.

Source: OCI image-spec `layer.md`; tar(5); CPython's Lib/tarfile.py.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import tarfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import zstandard

from rootfs.errors import BlobMismatch, LayerInvalid

_CHUNK_BYTES = 1024 * 1024
_TAR_BUFFER_BYTES = 64 * 1024  # tarfile copies the rest of its buffer on every read.
_HEADER_MAX_BYTES = 1024 * 1024
_TOTAL_HEADER_MAX_BYTES = 256 * 1024 * 1024
_GIB = 1024**3
_BYTES_PER_INODE = 16 * 1024  # mke2fs.conf(5), inode_ratio
_EXTENDED_HEADER_TYPES = (
    tarfile.XHDTYPE,
    tarfile.XGLTYPE,
    tarfile.SOLARIS_XHDTYPE,
    tarfile.GNUTYPE_LONGNAME,
    tarfile.GNUTYPE_LONGLINK,
)
READ_ERRORS = (
    tarfile.TarError,
    zstandard.ZstdError,
    zlib.error,
    gzip.BadGzipFile,
    EOFError,
    ValueError,
    OverflowError,  # an owner or time that is out of range for the kernel
    RecursionError,  # excessive nesting
)
"""The exceptions that the decompressors and tarfile raise on malformed input."""


@dataclass(frozen=True, kw_only=True)
class UnpackLimits:
    """Limits on the unpacked size of one layer.

    A layer may always unpack to `ratio_exempt_bytes`, and beyond that to `ratio_max` times its compressed size. It may
    never exceed `max_bytes`.
    """

    max_bytes: int = 16 * _GIB
    entries_max: int = 2_000_000
    ratio_max: int = 1000
    ratio_exempt_bytes: int = _GIB

    @classmethod
    def from_disk_space(cls, max_bytes: int) -> UnpackLimits:
        """Return limits for `max_bytes` of disk space, allowing as many entries as ext4 would have inodes."""
        return cls(max_bytes=max_bytes, entries_max=max_bytes // _BYTES_PER_INODE, ratio_exempt_bytes=max_bytes)

    def unpacked_max_bytes(self, compressed_bytes: int) -> int:
        """Return how many bytes a blob of this size may unpack to."""
        return min(self.max_bytes, max(self.ratio_exempt_bytes, compressed_bytes * self.ratio_max))


class _HashingReader(io.RawIOBase):
    """A reader that counts the bytes that pass through it, and hashes them if `is_hashed`."""

    def __init__(self, file: Any, max_bytes: int | None = None, *, is_hashed: bool) -> None:
        self._file = file
        self._is_hashed = is_hashed
        self._hash = hashlib.sha256()
        self._max_bytes = max_bytes
        self.size_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._file.read(len(buffer))
        if self._is_hashed:
            self._hash.update(chunk)
        self.size_bytes += len(chunk)
        if self._max_bytes is not None and self.size_bytes > self._max_bytes:
            raise LayerInvalid(f"the layer unpacks to more than {self._max_bytes} bytes")
        buffer[: len(chunk)] = chunk
        return len(chunk)

    def drain(self) -> None:
        while self.read(_CHUNK_BYTES):
            pass

    @property
    def digest(self) -> str:
        return "sha256:" + self._hash.hexdigest()


class BoundedTarInfo(tarfile.TarInfo):
    """Rejects headers that would make tarfile exhaust memory, loop or seek backwards.

    This overrides private methods because tarfile has no public hook that runs before it reads an extended header.
    """

    def _proc_member(self, tar: Any) -> Any:
        if self.size < 0:
            raise LayerInvalid(f"a tar member has a negative size ({self.size} bytes)")
        if self.type == tarfile.GNUTYPE_SPARSE:
            raise _sparse_error()
        if self.type in _EXTENDED_HEADER_TYPES:
            if self.size > _HEADER_MAX_BYTES:
                raise LayerInvalid(f"a tar header is too large ({self.size} bytes)")
            tar.header_bytes = getattr(tar, "header_bytes", 0) + self.size
            # Global headers stay in memory, so the limit for a single header applies to their total.
            tar.global_bytes = getattr(tar, "global_bytes", 0) + (self.size if self.type == tarfile.XGLTYPE else 0)
            if tar.header_bytes > _TOTAL_HEADER_MAX_BYTES or tar.global_bytes > _HEADER_MAX_BYTES:
                raise LayerInvalid("the tar's names and attributes are too large in total")
        return super()._proc_member(tar)  # type: ignore[misc]

    def _apply_pax_info(self, *arguments: Any) -> None:
        super()._apply_pax_info(*arguments)  # type: ignore[misc]
        if self.size < 0:
            raise LayerInvalid(f"a tar member has a negative size ({self.size} bytes)")

    def _refuse_sparse(self, *_: Any) -> None:
        raise _sparse_error()

    _proc_gnusparse_00 = _proc_gnusparse_01 = _proc_gnusparse_10 = _refuse_sparse


def _sparse_error() -> LayerInvalid:
    return LayerInvalid("sparse files are not supported")


@contextmanager
def open_layer(blob: Path, limits: UnpackLimits, *, digest: str = "", diff_id: str = "") -> Iterator[tarfile.TarFile]:
    """Open a layer for sequential reading, and verify its digests when the block exits.

    Raises:
        LayerInvalid: The blob is malformed or exceeds `limits`.
        BlobMismatch: The blob does not match `digest`, or the uncompressed tar does not match `diff_id`.
    """
    label = digest or blob.name
    with blob.open("rb") as file:
        compressed_reader = _HashingReader(file, is_hashed=bool(digest))
        try:
            uncompressed_reader = _HashingReader(
                _decompress(compressed_reader, file),
                limits.unpacked_max_bytes(blob.stat().st_size),
                is_hashed=bool(diff_id),
            )
            buffered_reader: Any = io.BufferedReader(uncompressed_reader, _CHUNK_BYTES)
            with tarfile.open(
                fileobj=buffered_reader, mode="r|", tarinfo=BoundedTarInfo, bufsize=_TAR_BUFFER_BYTES, encoding="utf-8"
            ) as tar:
                yield tar
            if diff_id:
                uncompressed_reader.drain()
            compressed_reader.drain()
        except READ_ERRORS as error:
            raise LayerInvalid(f"layer {label} cannot be read: {error}") from error
    if digest and compressed_reader.digest != digest:
        raise BlobMismatch(f"layer {digest} has the wrong digest {compressed_reader.digest}")
    if diff_id and uncompressed_reader.digest != diff_id:
        raise BlobMismatch(
            f"layer {label} unpacks to {uncompressed_reader.digest}, but the image config lists {diff_id}"
        )


def members(tar: tarfile.TarFile, entries_max: int) -> Iterator[tarfile.TarInfo]:
    """Yield the members in order without retaining them. Raises `LayerInvalid` if there are too many."""
    for count, member in enumerate(tar, 1):
        if count > entries_max:
            raise LayerInvalid(f"the layer has more than {entries_max} entries")
        yield member
        tar.members.clear()  # type: ignore[attr-defined]  # tarfile would keep every member in memory.
        if not _advance_to_next_header(tar, member):
            return


def _advance_to_next_header(tar: Any, member: tarfile.TarInfo) -> bool:
    """Advance to the next header and return whether there can be one.

    Unlike tarfile, this stops at the end of the file whatever size the member claims. Missing padding is accepted,
    because `umoci insert` ends a layer with the last byte of its last file.
    """
    while (remaining_bytes := tar.offset - tar.fileobj.tell()) > 0:
        if not tar.fileobj.read(min(remaining_bytes, _TAR_BUFFER_BYTES)):
            if tar.fileobj.tell() < member.offset_data + member.size:
                raise EOFError("the tar ends in the middle of a member")
            return False
    return True


def decompress(file: IO[bytes]) -> Any:
    """Return the uncompressed stream of a seekable file. Reading it may raise one of `READ_ERRORS`."""
    return _decompress(file, file)


def _decompress(reader: Any, file: IO[bytes]) -> Any:
    head = file.read(4)
    file.seek(0)
    if head.startswith(b"\x1f\x8b"):
        return gzip.GzipFile(fileobj=reader, mode="rb")
    if head == b"\x28\xb5\x2f\xfd":
        return zstandard.ZstdDecompressor().stream_reader(reader, read_across_frames=True)
    return reader
