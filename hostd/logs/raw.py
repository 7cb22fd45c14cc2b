"""Stream raw log segments. The client splits them into lines with `hostd.logs.lines`.

Long fragments are sent by the kernel directly from the file. Each fragment is one frame, with big-endian numbers:

    header     kind (1 byte), stream (1), zero (2), payload length (4), end position (8), time in microseconds (8)
    payload    the log bytes, or for a marker (`DROPPED`, `SKIPPED`, `MIDLINE`) its start position (8)
    trailer    the number of valid payload bytes (4)

If rotation truncates the file while it is being sent, the trailer is less than the length and the rest of the payload
is padding. A response starts with the beginning of each stream's unfinished line. A `CLOSED` frame is a keepalive.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

from discovery.wire.errors import Internal
from discovery.wire.http.filepart import FilePart
from hostd.logs.lines import LogFragment
from hostd.logs.reader import Cursor, FileRange, unfinished_lines
from hostd.logs.segments import CLOSED, DROPPED, MIDLINE, NEWLINE, OUTPUT, SKIPPED

_HEADER = struct.Struct(">BBxxIQQ")
_TRAILER = struct.Struct(">I")
_START = struct.Struct(">Q")
_MARKERS = (DROPPED, SKIPPED, MIDLINE)
_SENDFILE_MIN_BYTES, _SENDFILE_MAX_BYTES = 64 * 1024, 512 * 1024
"""Shorter fragments are cheaper to copy than to send from the file. Longer ones are split."""
_BLOCK_BYTES = 32 * 1024
"""Small enough that malloc does not map and unmap each buffer (see `config.MALLOC_ENV`)."""


def _header(fragment: LogFragment, length: int) -> bytes:
    return _HEADER.pack(fragment.kind, fragment.stream, length, fragment.end, round(fragment.timestamp * 1e6))


def encode(fragment: LogFragment) -> bytes:
    """Encode a fragment as a frame."""
    data = _START.pack(fragment.start) if fragment.kind in _MARKERS else fragment.data
    return _header(fragment, len(data)) + data + _TRAILER.pack(len(data))


KEEP_ALIVE = encode(LogFragment(0, CLOSED, 0.0, 0, 0, b""))


class FrameReader:
    """Reads a log as frames, starting at position `since`. `stream` selects one stream."""

    def __init__(self, directory: Path, since: int, *, stream: int | None = None) -> None:
        self._cursor = Cursor(directory, since)
        self._stream = stream
        self._preamble: Iterator[LogFragment] = unfinished_lines(directory, since)

    def read(self) -> bytes | FilePart:
        """Return the next frames, or empty bytes at the current end of the log."""
        if frames := b"".join(map(encode, filter(self._is_selected, self._preamble))):
            return frames
        while True:
            while (file_range := self._cursor.next_range(_SENDFILE_MIN_BYTES, _SENDFILE_MAX_BYTES)) is not None:
                if self._is_selected(file_range.fragment):
                    return self._file_part(file_range)
            if not (fragments := self._cursor.read(max_bytes=_BLOCK_BYTES)):
                return b""
            if frames := b"".join(map(encode, filter(self._is_selected, fragments))):
                return frames

    def _is_selected(self, fragment: LogFragment) -> bool:
        return self._stream is None or fragment.stream == self._stream or fragment.kind in _MARKERS

    def _file_part(self, file_range: FileRange) -> FilePart:
        def trailer(sent_bytes: int) -> bytes:
            if sent_bytes < file_range.size_bytes:
                # The file was truncated. Rewind, so that the cursor reports the gap.
                self._cursor.position = file_range.fragment.start + sent_bytes
            return bytes(file_range.size_bytes - sent_bytes) + _TRAILER.pack(sent_bytes)

        size = file_range.size_bytes
        return FilePart(
            _header(file_range.fragment, size), file_range.file, file_range.offset, size, _TRAILER.size, trailer
        )

    def close(self) -> None:
        """Close the open segment, if any."""
        self._cursor.close()


def decode(parts: Iterable[bytes]) -> Iterator[LogFragment]:
    """Decode a byte stream into fragments, including keepalives.

    Raises `Internal` if the stream ends in the middle of a frame.
    """
    pending = bytearray()
    needed_bytes = _HEADER.size
    for part in parts:
        pending += part
        if len(pending) < needed_bytes:
            continue
        start = 0
        while len(pending) - start >= (needed_bytes := _HEADER.size):
            kind, stream, length, end, timestamp_us = _HEADER.unpack_from(pending, start)
            needed_bytes += length + _TRAILER.size
            if len(pending) - start < needed_bytes:
                break
            payload_start = start + _HEADER.size
            (valid_bytes,) = _TRAILER.unpack_from(pending, payload_start + length)
            yield _decode_fragment(
                kind,
                stream,
                end - length + valid_bytes,
                timestamp_us,
                bytes(pending[payload_start : payload_start + valid_bytes]),
            )
            start += needed_bytes
        del pending[:start]
    if pending:
        raise Internal("the log stream ended in the middle of a frame", hint="try again")


def _decode_fragment(kind: int, stream: int, end: int, timestamp_us: int, data: bytes) -> LogFragment:
    if kind in _MARKERS:
        return LogFragment(stream, kind, timestamp_us / 1e6, _START.unpack(data)[0], end, b"")
    start = end - len(data) if kind in (OUTPUT, NEWLINE) else end
    return LogFragment(stream, kind, timestamp_us / 1e6, start, end, data)
