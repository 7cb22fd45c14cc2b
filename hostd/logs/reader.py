"""Read a job's log as raw fragments or as lines.

A position is the number of bytes logged before a given point, and a line's `sequence` is the position after it. A
reader
that resumes at the `sequence` of its last line neither misses nor repeats a line. This holds even if streams interleave
within a line, because `unfinished_lines` looks up the part before the position.

Lines are processed in blocks, so only callers that need `LogLine` objects pay a cost per line. Readers never block the
writer. A reader that falls behind rotation is told how many bytes it missed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from io import FileIO
from pathlib import Path
from typing import NamedTuple

from discovery.wire import clock
from hostd.logs.lines import LINE_BYTES_MAX, Block, Joiner, Piece
from hostd.logs.segments import CARRIED, GONE, MIDLINE, OUTPUT, PASSED, READ_BYTES, Chunk, Record, Segment, segments
from hostd.types import LogLine

_FOREVER = 2**62


class Stretch(NamedTuple):
    """An unread fragment: `size` bytes at `offset` in `file`. The file stays open until the cursor advances."""

    piece: Piece
    file: FileIO
    offset: int
    size: int


class Cursor:
    """Iterates over a log's fragments, across segments."""

    def __init__(self, folder: Path, position: int = 0) -> None:
        self._folder = folder
        self.position = position
        self._segment: Segment | None = None
        self._number = 0  # an index record at or before `position`
        self._done = -1  # the first position of the most recently opened segment
        self._resting = -1  # the first position of the segment to reopen

    def close(self) -> None:
        """Close the open segment, if any."""
        if self._segment is not None:
            self._segment.close()
            self._segment = None

    def stretch(self, least: int, most: int) -> Stretch | None:
        """Return the next fragment unread, or `None` if it is shorter than `min_bytes`. Use `read` in that case.

        If rotation truncates the file before the caller has read it, the caller must set `position` back to the first
        missing byte.
        """
        segment, start = self._segment, self.position
        if segment is None or segment.end - start < least:
            return None
        number, (begin, end, record) = next(segment.chunks(start, min(segment.end, start + most), self._number))
        if begin != start or end - begin < least:
            return None
        self.position, self._number = end, number
        piece = Piece(record.stream, record.kind, record.at_us / 1e6, begin, end, b"")
        return Stretch(piece, segment.data_file(), begin - segment.first, end - begin)

    def read(self, until: int = _FOREVER, size: int = READ_BYTES) -> list[Piece]:
        """Return fragments with up to `size` bytes, or none at the end of the log or at position `until`.

        The files are closed at the end of the log, because a node may have thousands of idle followers.
        """
        found: list[Piece] = []
        while not found and self.position < until:
            if self._segment is None and not self._open_next(found):
                break
            assert self._segment is not None
            stop = min(self._segment.end, self.position + size, until)
            if stop > self.position:
                found += self._pieces(self._segment, stop)
            elif self._has_next(self._segment):
                self.close()
            else:
                self._resting = self._segment.first
                self.close()
                break
        return found

    def _pieces(self, segment: Segment, stop: int) -> Iterator[Piece]:
        start = self.position
        chunks = list(segment.chunks(start, stop, self._number))
        data = segment.read(start, stop)
        if len(data) < stop - start:  # The segment was dropped during the read.
            return
        self.position = stop
        for number, (begin, end, record) in chunks:
            text = data if end - begin == len(data) else data[begin - start : end - start]
            yield Piece(record.stream, record.kind, record.at_us / 1e6, begin, end, text)
            self._number = number

    def _has_next(self, segment: Segment) -> bool:
        has_more = any(first > segment.first for first in segments(self._folder))
        return has_more and not segment.first <= self.position < segment.end

    def _open_next(self, found: list[Piece]) -> bool:
        if self._resting >= 0:
            resting, self._resting = self._resting, -1
            with contextlib.suppress(FileNotFoundError):  # dropped while it was closed
                self._segment = Segment.open(self._folder, resting)
                return True
        while True:
            later = [first for first in segments(self._folder) if first > self._done]
            if not later:
                return False
            chosen = max((first for first in later if first <= self.position), default=later[0])
            try:
                self._segment = Segment.open(self._folder, chosen)
            except FileNotFoundError:  # dropped between listing and opening
                continue
            break
        self._done = chosen
        if chosen > self.position:
            now = clock.now_s()
            found.append(Piece(0, GONE, now, self.position, chosen, b""))
            found += [Piece(stream, MIDLINE, now, chosen, chosen, b"") for stream in sorted(self._segment.midline())]
            self.position = chosen
        self._number = self._segment.find(self.position)
        return True


class Reader:
    """Reads a job's log as lines, starting at position `since`."""

    def __init__(self, folder: Path, job_id: str, labels: Mapping[str, str], *, since: int = 0) -> None:
        self.folder = folder
        self.job_id = job_id
        self.labels = dict(labels)
        self._cursor = Cursor(folder, since)
        self._since = since
        self._joiner: Joiner | None = None

    def close(self) -> None:
        """Close the open segment, if any."""
        self._cursor.close()

    def blocks(self) -> list[Block]:
        """Return the next lines as blocks, or an empty list at the current end of the log."""
        found: list[Block] = []
        if self._joiner is None:
            self._joiner = Joiner()
            for piece in begun(self.folder, self._since):
                found += self._joiner.take(piece)
        while not found and (pieces := self._cursor.read()):
            for piece in pieces:
                found += self._joiner.take(piece)
        return found

    def read(self) -> list[LogLine]:
        """Return the next lines, or an empty list at the current end of the log."""
        return [line for block in self.blocks() for line in self._lines(block)]

    def iterate(self) -> Iterator[LogLine]:
        """Yield all lines up to the current end of the log."""
        while lines := self.read():
            yield from lines

    def _lines(self, block: Block) -> Iterator[LogLine]:
        stream, at, end, data = block
        job_id, labels, position = self.job_id, self.labels, end - len(data)
        texts = data.split(b"\n")
        if not texts[-1]:
            texts.pop()
        for text in texts:
            position = min(position + len(text) + 1, end)
            yield LogLine(
                job_id=job_id,
                sequence=position,
                at=at,
                stream=stream,
                text=text.decode("utf-8", "replace").rstrip("\r"),
                labels=labels,
            )


def begun(folder: Path, position: int) -> Iterator[Piece]:
    """Yield a `CARRIED` or `SKIPPED` fragment for each stream that is in the middle of a line at `position`."""
    for stream in (0, 1, 2):
        texts, has_begin = _unfinished(folder, position, stream)
        size = sum(map(len, texts))
        if not has_begin and size <= LINE_BYTES_MAX:
            yield Piece(stream, PASSED, 0.0, position - size, position, b"")
            continue
        size -= 0 if has_begin else LINE_BYTES_MAX
        if size:
            text = b"".join(texts)
            yield Piece(stream, CARRIED, 0.0, position, position, text[len(text) - ((size - 1) % LINE_BYTES_MAX + 1) :])


def _older(folder: Path, position: int) -> Iterator[Segment]:
    """Yield the segments that start before `position`, newest first. Each is closed when the next is requested."""
    for first in reversed(segments(folder)):
        if first < position:
            try:
                segment = Segment.open(folder, first)
            except FileNotFoundError:  # It was dropped, and so were all older ones.
                return
            with contextlib.closing(segment):
                yield segment


def _unfinished(folder: Path, position: int, stream: int) -> tuple[list[bytes], bool]:
    """Return the parts of a stream's unfinished line before `position`, and whether they include its start."""
    texts: list[bytes] = []
    has_begin = True
    for segment in _older(folder, position):
        for chunk in segment.chunks_back(min(position, segment.end)):
            if chunk.record.stream != stream:
                continue
            for block in _blocks_back(segment, chunk):
                newline = block.rfind(b"\n")
                texts.append(block[newline + 1 :])
                if newline >= 0:
                    return texts[::-1], True
        has_begin = stream not in segment.midline()
        if has_begin:
            break
    return texts[::-1], has_begin


def _blocks_back(segment: Segment, chunk: Chunk) -> Iterator[bytes]:
    end = chunk.end
    while end > chunk.start:
        begin = max(chunk.start, end - READ_BYTES)
        yield segment.read(begin, end)
        end = begin


def start_of_tail(folder: Path, lines: int, stream: int | None = None) -> int:
    """Return the position where the last `lines` lines start, or 0 if there are no more than that.

    With `stream`, only that stream's lines are counted.
    """
    missing = lines + 1
    for segment in _older(folder, _FOREVER):
        end = segment.end
        everything = Chunk(segment.first, end, Record(0, segment.first, 0, OUTPUT, 0))
        for chunk in [everything] if stream is None else segment.chunks_back(end):
            if stream is not None and chunk.record.stream != stream:
                continue
            position = chunk.end
            for block in _blocks_back(segment, chunk):
                count = block.count(b"\n")
                if count >= missing:
                    return position - len(block) + _newline_from_end(block, missing) + 1
                missing -= count
                position -= len(block)
    return 0


def _newline_from_end(block: bytes, count: int) -> int:
    found = len(block)
    for _ in range(count):
        found = block.rfind(b"\n", 0, found)
    return found


def start_at_time(folder: Path, at: float) -> int:
    """Return the position of the first byte logged at or after `at` (seconds since the epoch), or the log's end."""
    at_us, end = int(at * 1_000_000), 0
    for first in segments(folder):
        try:
            segment = Segment.open(folder, first)
        except FileNotFoundError:
            continue
        with contextlib.closing(segment):
            for record in segment.record(segment.find(0, at_us=at_us), 2):
                if record.at_us >= at_us:
                    return record.position
            end = segment.end
    return end


def raw_chunks(folder: Path, until: int) -> Iterator[tuple[int, bytes]]:
    """Yield the unmodified output as (stream, bytes), up to but not including position `until`."""
    with contextlib.closing(Cursor(folder)) as cursor:
        while pieces := cursor.read(until):
            for piece in pieces:
                if piece.kind == OUTPUT:
                    yield piece.stream, piece.data
