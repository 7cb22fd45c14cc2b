"""Stream raw log segments. The client splits them into lines with `hostd.logs.lines`.

Long fragments are sent by the kernel directly from the file. Each fragment is one frame, with big-endian numbers:

    header     kind (1 byte), stream (1), zero (2), payload length (4), end position (8), time in microseconds (8)
    payload    the log bytes, or for a marker (`DROPPED`, `SKIPPED`, `MIDLINE`) its start position (8)
    trailer    the number of valid payload bytes (4)

If rotation truncates the file while it is being sent, the trailer is less than the length and the rest of the payload
is
padding. A response starts with the beginning of each stream's unfinished line. A `CLOSED` frame is a keepalive.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

from discovery.wire.errors import Internal
from discovery.wire.http.filepart import FilePart
from hostd.logs.lines import Piece
from hostd.logs.reader import Cursor, Stretch, begun
from hostd.logs.segments import CLOSED, GONE, MIDLINE, NEWLINE, OUTPUT, PASSED

_HEAD = struct.Struct(">BBxxIQQ")
_TAIL = struct.Struct(">I")
_START = struct.Struct(">Q")
_WORDS = (GONE, PASSED, MIDLINE)
_SENT_LEAST_BYTES, _SENT_MOST_BYTES = 64 * 1024, 512 * 1024
"""Shorter fragments are cheaper to copy than to send from the file. Longer ones are split."""
_BLOCK_BYTES = 32 * 1024
"""Small enough that malloc does not map and unmap each buffer (see `config.LEAN_MALLOC`)."""


def _head(piece: Piece, length: int) -> bytes:
    return _HEAD.pack(piece.kind, piece.stream, length, piece.end, round(piece.at * 1e6))


def encode(piece: Piece) -> bytes:
    """Encode a fragment as a frame."""
    data = _START.pack(piece.start) if piece.kind in _WORDS else piece.data
    return _head(piece, len(data)) + data + _TAIL.pack(len(data))


KEEP_ALIVE = encode(Piece(0, CLOSED, 0.0, 0, 0, b""))


class Pieces:
    """Reads a log as frames, starting at position `since`. `stream` selects one stream."""

    def __init__(self, folder: Path, since: int, *, stream: int | None = None) -> None:
        self._cursor = Cursor(folder, since)
        self._stream = stream
        self._begin: Iterator[Piece] = begun(folder, since)

    def read(self) -> bytes | FilePart:
        """Return the next frames, or empty bytes at the current end of the log."""
        if found := b"".join(map(encode, filter(self._is_wanted, self._begin))):
            return found
        while True:
            while (stretch := self._cursor.stretch(_SENT_LEAST_BYTES, _SENT_MOST_BYTES)) is not None:
                if self._is_wanted(stretch.piece):
                    return self._sent(stretch)
            if not (pieces := self._cursor.read(size=_BLOCK_BYTES)):
                return b""
            if found := b"".join(map(encode, filter(self._is_wanted, pieces))):
                return found

    def _is_wanted(self, piece: Piece) -> bool:
        return self._stream is None or piece.stream == self._stream or piece.kind in _WORDS

    def _sent(self, stretch: Stretch) -> FilePart:
        def end(sent: int) -> bytes:
            if sent < stretch.size:  # The file was truncated. Rewind, so that the cursor reports the gap.
                self._cursor.position = stretch.piece.start + sent
            return bytes(stretch.size - sent) + _TAIL.pack(sent)

        size = stretch.size
        return FilePart(_head(stretch.piece, size), stretch.file, stretch.offset, size, _TAIL.size, end)

    def close(self) -> None:
        """Close the open segment, if any."""
        self._cursor.close()


def decode(parts: Iterable[bytes]) -> Iterator[Piece]:
    """Decode a byte stream into fragments, including keepalives.

    Raises `Internal` if the stream ends in the middle of a frame.
    """
    pending = bytearray()
    wanted = _HEAD.size
    for part in parts:
        pending += part
        if len(pending) < wanted:
            continue
        start = 0
        while len(pending) - start >= (wanted := _HEAD.size):
            kind, stream, length, end, at_us = _HEAD.unpack_from(pending, start)
            wanted += length + _TAIL.size
            if len(pending) - start < wanted:
                break
            begin = start + _HEAD.size
            (valid,) = _TAIL.unpack_from(pending, begin + length)
            yield _piece(kind, stream, end - length + valid, at_us, bytes(pending[begin : begin + valid]))
            start += wanted
        del pending[:start]
    if pending:
        raise Internal("the log stream ended in the middle of a frame", hint="try again")


def _piece(kind: int, stream: int, end: int, at_us: int, data: bytes) -> Piece:
    if kind in _WORDS:
        return Piece(stream, kind, at_us / 1e6, _START.unpack(data)[0], end, b"")
    start = end - len(data) if kind in (OUTPUT, NEWLINE) else end
    return Piece(stream, kind, at_us / 1e6, start, end, data)
