"""Assemble log fragments into lines. This module does no I/O, so clients can use it too.

Streams may interleave in the middle of a line. A line of up to `LINE_MAX_BYTES` is returned whole, and a longer one is
split into parts of that size.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from hostd.logs.segments import KIND_DROPPED, KIND_LINE_PREFIX, KIND_MIDLINE, KIND_NEWLINE, KIND_OUTPUT, KIND_SKIPPED

LINE_MAX_BYTES = 1024 * 1024
"""Longer lines are split into parts of this size."""


class LogFragment(NamedTuple):
    """A contiguous range of one stream's bytes, or a marker.

    `start` and `end` are log positions, and `timestamp` is in seconds since the epoch. `hostd.logs.segments` defines
    the kinds.
    """

    stream: int
    kind: int
    timestamp: float
    start: int
    end: int
    data: bytes


class LineBlock(NamedTuple):
    """Complete lines with the same stream and timestamp, or one part of an overlong line, without a newline."""

    stream: int
    timestamp: float
    end: int
    data: bytes


class LineAssembler:
    """Converts a sequence of fragments to blocks of lines, buffering each stream's unfinished line."""

    def __init__(self, line_max_bytes: int = LINE_MAX_BYTES) -> None:
        self._line_max_bytes = line_max_bytes
        self._partial_lines: dict[int, list[bytes]] = {}
        self._partial_bytes: dict[int, int] = {}
        # Per stream, the number of bytes skipped in a line whose start was dropped.
        self._skipped_bytes: dict[int, int] = {}

    def feed(self, fragment: LogFragment) -> Iterator[LineBlock]:
        """Yield the lines that `fragment` completes. Fragments must be fed in order."""
        if fragment.kind in (KIND_OUTPUT, KIND_NEWLINE):
            data = self._skip_partial_line(fragment.stream, fragment.data) if self._skipped_bytes else fragment.data
            if data:
                yield from self._complete_lines(fragment, data)
        elif fragment.kind == KIND_LINE_PREFIX:
            self._buffer(fragment.stream, fragment.data[-self._line_max_bytes :])
        elif fragment.kind in (KIND_MIDLINE, KIND_SKIPPED):
            self._skipped_bytes[fragment.stream] = fragment.end - fragment.start
        elif fragment.kind == KIND_DROPPED:
            self._partial_lines.clear()
            self._skipped_bytes.clear()
            text = b"hostd: %d bytes dropped by rotation (a job's log keeps its newest part)\n"
            yield LineBlock(0, fragment.timestamp, fragment.end, text % (fragment.end - fragment.start))

    def _skip_partial_line(self, stream: int, data: bytes) -> bytes:
        skipped_bytes = self._skipped_bytes.get(stream)
        if skipped_bytes is None:
            return data
        newline_index = data.find(b"\n")
        if 0 <= newline_index <= LINE_MAX_BYTES - skipped_bytes:
            del self._skipped_bytes[stream]
            return data[newline_index + 1 :]
        if skipped_bytes + len(data) > LINE_MAX_BYTES:
            del self._skipped_bytes[stream]
            return data[LINE_MAX_BYTES - skipped_bytes :]
        self._skipped_bytes[stream] = skipped_bytes + len(data)
        return b""

    def _complete_lines(self, fragment: LogFragment, data: bytes) -> Iterator[LineBlock]:
        """Yield the complete lines in `data`, and buffer the rest."""
        stream, time_s, end = fragment.stream, fragment.timestamp, fragment.end
        max_bytes = self._line_max_bytes
        if stream in self._partial_lines:
            if b"\n" not in data and self._partial_bytes[stream] + len(data) <= max_bytes:
                self._buffer(stream, data)
                return
            data = b"".join([*self._partial_lines.pop(stream), data])
        while (data.find(b"\n", 0, max_bytes + 1)) < 0 and len(data) > max_bytes:
            # Only the next byte shows that no newline follows, so the block's position includes that byte.
            yield LineBlock(stream, time_s, end - len(data) + max_bytes + 1, data[:max_bytes])
            data = data[max_bytes:]
        complete_bytes = data.rfind(b"\n") + 1
        if complete_bytes:
            yield LineBlock(stream, time_s, end - len(data) + complete_bytes, data[:complete_bytes])
        if complete_bytes < len(data):
            self._buffer(stream, data[complete_bytes:])

    def _buffer(self, stream: int, data: bytes) -> None:
        if stream not in self._partial_lines:
            self._partial_lines[stream], self._partial_bytes[stream] = [], 0
        self._partial_lines[stream].append(data)
        self._partial_bytes[stream] += len(data)
