"""The checksummed record format of the WAL, snapshot and identity files.

A file starts with a 16-byte header: `HOSTD`, the file type (3 bytes), the format version (u32) and a CRC-32 of those.
Records follow:

    marker 4 bytes | length u32 | crc u32 | durable_bytes u64 | payload        (big-endian)

`crc` covers `length`, `durable_bytes` and the payload. `durable_bytes` is the number of bytes of the file that were
known to be synced when the record was written. It is used to classify an invalid record. If a later record's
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

_RECORD_MARKER = b"\xd5HR\x1e"
_RECORD_HEADER = struct.Struct(">4sIIQ")
_CHECKSUMMED_FIELDS = struct.Struct(">IQ")


class CorruptFile(Exception):
    """Data that had been synced to disk is missing or has changed."""


@dataclass(frozen=True)
class FileRecord:
    """A verified record. `end_offset_bytes` is the file offset just past it."""

    payload: bytes
    durable_bytes: int
    end_offset_bytes: int


def header(file_type: bytes) -> bytes:
    """Return the file header for a three-letter file type."""
    header_fields = b"HOSTD" + file_type + struct.pack(">I", FORMAT_VERSION)
    return header_fields + struct.pack(">I", zlib.crc32(header_fields))


def check_header(raw: bytes, file_type: bytes, name: str) -> None:
    """Verify a file header. `name` is used in the error message.

    Raises:
        CorruptFile: the header is invalid, or has another file type or a newer format version.
    """
    if raw[:HEADER_BYTES] == header(file_type):
        return
    version = struct.unpack(">I", raw[8:12])[0] if len(raw) >= HEADER_BYTES else 0
    if raw[:8] == b"HOSTD" + file_type and version > FORMAT_VERSION:
        raise CorruptFile(f"{name} has format {version}, but this version supports {FORMAT_VERSION}: upgrade hostd")
    raise CorruptFile(f"{name} does not have a valid file header")


def encode(payload: bytes, durable_bytes: int = 0) -> bytes:
    """Encode one record."""
    crc = zlib.crc32(payload, zlib.crc32(_CHECKSUMMED_FIELDS.pack(len(payload), durable_bytes)))
    return _RECORD_HEADER.pack(_RECORD_MARKER, len(payload), crc, durable_bytes) + payload


def decode_at(raw: bytes, offset_bytes: int) -> FileRecord | None:
    """Decode the record at an offset. Return `None` if it is incomplete or invalid."""
    if len(raw) - offset_bytes < _RECORD_HEADER.size:
        return None
    marker, length_bytes, crc, durable_bytes = _RECORD_HEADER.unpack_from(raw, offset_bytes)
    end_offset_bytes = offset_bytes + _RECORD_HEADER.size + length_bytes
    if marker != _RECORD_MARKER or length_bytes > RECORD_MAX_BYTES or end_offset_bytes > len(raw):
        return None
    payload = raw[offset_bytes + _RECORD_HEADER.size : end_offset_bytes]
    if zlib.crc32(payload, zlib.crc32(_CHECKSUMMED_FIELDS.pack(length_bytes, durable_bytes))) != crc:
        return None
    return FileRecord(payload, durable_bytes, end_offset_bytes)


def decode_all(raw: bytes, name: str, *, may_be_torn: bool) -> Iterator[FileRecord]:
    """Yield the records after the header. With `may_be_torn`, stop at a torn tail.

    Raises:
        CorruptFile: a record is invalid and is not a permitted torn tail.
    """
    offset_bytes = HEADER_BYTES
    while offset_bytes < len(raw):
        record = decode_at(raw, offset_bytes)
        if record is None:
            if may_be_torn and not raw[offset_bytes:].strip(b"\0"):
                return  # The rest is preallocated space.
            if not may_be_torn or _was_durable(raw, offset_bytes):
                raise CorruptFile(f"{name} is corrupt at byte {offset_bytes} of {len(raw)}")
            return
        yield record
        offset_bytes = record.end_offset_bytes


def is_unfinished(raw: bytes) -> bool:
    """Return whether a file's first record is incomplete and no later record proves that it was ever synced."""
    if len(raw) >= HEADER_BYTES and decode_at(raw, HEADER_BYTES) is not None:
        return False
    return not _was_durable(raw, 0)


def _was_durable(raw: bytes, invalid_offset_bytes: int) -> bool:
    offset_bytes = raw.find(_RECORD_MARKER, invalid_offset_bytes + 1)
    while offset_bytes >= 0:
        record = decode_at(raw, offset_bytes)
        if record is not None and record.durable_bytes > invalid_offset_bytes:
            return True
        offset_bytes = raw.find(_RECORD_MARKER, record.end_offset_bytes if record is not None else offset_bytes + 1)
    return False
