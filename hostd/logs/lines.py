"""Assemble log fragments into lines. This module does no I/O, so clients can use it too.

Streams may interleave in the middle of a line. A line of up to `LINE_BYTES_MAX` is returned whole, and a longer one is
split into parts of that size.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from hostd.logs.segments import CARRIED, GONE, MIDLINE, NEWLINE, OUTPUT, PASSED

LINE_BYTES_MAX = 1024 * 1024
"""Longer lines are split into parts of this size."""


class Piece(NamedTuple):
    """A contiguous range of one stream's bytes, or a marker.

    `start` and `end` are log positions, and `at` is in seconds since the epoch. `hostd.logs.segments` defines the
    kinds.
    """

    stream: int
    kind: int
    at: float
    start: int
    end: int
    data: bytes


class Block(NamedTuple):
    """Complete lines with the same stream and timestamp, or one part of an overlong line, without a newline."""

    stream: int
    at: float
    end: int
    data: bytes


class Joiner:
    """Turns a sequence of fragments into blocks of lines, buffering each stream's unfinished line."""

    def __init__(self) -> None:
        self._carried: dict[int, list[bytes]] = {}
        self._carried_bytes: dict[int, int] = {}
        self._fragments: dict[int, int] = {}  # Per stream, the bytes skipped of a line whose start was dropped.

    def take(self, piece: Piece) -> Iterator[Block]:
        """Yield the lines that `fragment` completes. Fragments must be fed in order."""
        if piece.kind in (OUTPUT, NEWLINE):
            data = self._past_fragment(piece.stream, piece.data) if self._fragments else piece.data
            if data:
                yield from self._whole(piece, data)
        elif piece.kind == CARRIED:
            self._carry(piece.stream, piece.data)
        elif piece.kind in (MIDLINE, PASSED):
            self._fragments[piece.stream] = piece.end - piece.start
        elif piece.kind == GONE:
            self._carried.clear()
            self._fragments.clear()
            text = b"hostd: %d bytes dropped by rotation (a job's log keeps its newest part)\n"
            yield Block(0, piece.at, piece.end, text % (piece.end - piece.start))

    def _past_fragment(self, stream: int, data: bytes) -> bytes:
        passed = self._fragments.get(stream)
        if passed is None:
            return data
        newline = data.find(b"\n")
        if 0 <= newline <= LINE_BYTES_MAX - passed:
            del self._fragments[stream]
            return data[newline + 1 :]
        if passed + len(data) > LINE_BYTES_MAX:
            del self._fragments[stream]
            return data[LINE_BYTES_MAX - passed :]
        self._fragments[stream] = passed + len(data)
        return b""

    def _whole(self, piece: Piece, data: bytes) -> Iterator[Block]:
        """Yield the complete lines in `data`, and buffer the rest."""
        stream, at, end = piece.stream, piece.at, piece.end
        if stream in self._carried:
            if b"\n" not in data and self._carried_bytes[stream] + len(data) <= LINE_BYTES_MAX:
                self._carry(stream, data)
                return
            data = b"".join([*self._carried.pop(stream), data])
        while (data.find(b"\n", 0, LINE_BYTES_MAX + 1)) < 0 and len(data) > LINE_BYTES_MAX:
            # Only the next byte shows that no newline follows, so the block's position includes that byte.
            yield Block(stream, at, end - len(data) + LINE_BYTES_MAX + 1, data[:LINE_BYTES_MAX])
            data = data[LINE_BYTES_MAX:]
        whole = data.rfind(b"\n") + 1
        if whole:
            yield Block(stream, at, end - len(data) + whole, data[:whole])
        if whole < len(data):
            self._carry(stream, data[whole:])

    def _carry(self, stream: int, data: bytes) -> None:
        if stream not in self._carried:
            self._carried[stream], self._carried_bytes[stream] = [], 0
        self._carried[stream].append(data)
        self._carried_bytes[stream] += len(data)
