"""The checksummed record format of the WAL, snapshot and identity files.

A file starts with a 16-byte header: `HOSTD`, the file type (3 bytes), the format version (u32) and a CRC-32 of those.
Records follow:

    marker 4 bytes | length u32 | crc u32 | durable_bytes u64 | payload        (big-endian)

`crc` covers `length`, `durable_bytes` and the payload. `durable_bytes` is the number of bytes of the file that were
known to be synced when the record was written. It determines what an invalid record means. If a later record's
`durable_bytes` is beyond the invalid one, that data had been synced and the file is corrupt. Otherwise it is the torn
tail of an unacknowledged write and can be truncated.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass

FORMAT_VERSION = 1
HEADER_BYTES = 16
RECORD_MAX_BYTES = 64 * 1024 * 1024

_MARKER = b"\xd5HR\x1e"
_HEAD = struct.Struct(">4sIIQ")
_CHECKSUMMED_FIELDS = struct.Struct(">IQ")


class CorruptFile(Exception):
    """Data that had been synced to disk is missing or has changed."""


@dataclass(frozen=True)
class FileRecord:
    """A verified record. `end` is the file offset just past it."""

    payload: bytes
    durable_bytes: int
    end: int


def header(kind: bytes) -> bytes:
    """Return the file header for a three-letter file type."""
    start = b"HOSTD" + kind + struct.pack(">I", FORMAT_VERSION)
    return start + struct.pack(">I", zlib.crc32(start))


def check_header(raw: bytes, kind: bytes, name: str) -> None:
    """Verify a file header. `name` is used in the error message.

    Raises:
        CorruptFile: the header is invalid, or has another file type or a newer format version.
    """
    if raw[:HEADER_BYTES] == header(kind):
        return
    version = struct.unpack(">I", raw[8:12])[0] if len(raw) >= HEADER_BYTES else 0
    if raw[:8] == b"HOSTD" + kind and version > FORMAT_VERSION:
        raise CorruptFile(f"{name} has format {version}, but this version supports {FORMAT_VERSION}: upgrade hostd")
    raise CorruptFile(f"{name} does not have a valid file header")


def encode(payload: bytes, durable_bytes: int = 0) -> bytes:
    """Encode one record."""
    crc = zlib.crc32(payload, zlib.crc32(_CHECKSUMMED_FIELDS.pack(len(payload), durable_bytes)))
    return _HEAD.pack(_MARKER, len(payload), crc, durable_bytes) + payload


def decode_at(raw: bytes, offset: int) -> FileRecord | None:
    """Decode the record at an offset. Return `None` if it is incomplete or invalid."""
    if len(raw) - offset < _HEAD.size:
        return None
    marker, length, crc, durable_bytes = _HEAD.unpack_from(raw, offset)
    end = offset + _HEAD.size + length
    if marker != _MARKER or length > RECORD_MAX_BYTES or end > len(raw):
        return None
    payload = raw[offset + _HEAD.size : end]
    if zlib.crc32(payload, zlib.crc32(_CHECKSUMMED_FIELDS.pack(length, durable_bytes))) != crc:
        return None
    return FileRecord(payload, durable_bytes, end)


def decode_all(raw: bytes, name: str, *, may_be_torn: bool) -> Iterator[FileRecord]:
    """Yield the records after the header. With `may_be_torn`, stop at a torn tail.

    Raises:
        CorruptFile: a record is invalid and is not a permitted torn tail.
    """
    offset = HEADER_BYTES
    while offset < len(raw):
        record = decode_at(raw, offset)
        if record is None:
            if may_be_torn and not raw[offset:].strip(b"\0"):
                return  # The rest is preallocated space.
            if not may_be_torn or _was_durable(raw, offset):
                raise CorruptFile(f"{name} is corrupt at byte {offset} of {len(raw)}")
            return
        yield record
        offset = record.end


def is_unfinished(raw: bytes) -> bool:
    """Return whether a file's first record is incomplete and no later record proves that it was ever synced."""
    if len(raw) >= HEADER_BYTES and decode_at(raw, HEADER_BYTES) is not None:
        return False
    return not _was_durable(raw, 0)


def _was_durable(raw: bytes, bad_offset: int) -> bool:
    offset = raw.find(_MARKER, bad_offset + 1)
    while offset >= 0:
        record = decode_at(raw, offset)
        if record is not None and record.durable_bytes > bad_offset:
            return True
        offset = raw.find(_MARKER, record.end if record is not None else offset + 1)
    return False
