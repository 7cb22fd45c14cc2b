"""Read a job's log as raw fragments or as lines.

A position is the number of bytes logged before a given point, and a line's `sequence` is the position after it. A
reader that resumes at the `sequence` of its last line neither misses nor repeats a line. This holds even if streams
interleave within a line, because `unfinished_lines` looks up the part before the position.

Lines are processed in blocks, so only callers that need `LogLine` objects have a cost per line. Readers never block the
writer. A reader that falls behind rotation gets a notice of the bytes it missed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from io import FileIO
from pathlib import Path
from typing import NamedTuple

from discovery import clock
from hostd.logs.lines import LINE_MAX_BYTES, LineAssembler, LineBlock, LogFragment
from hostd.logs.segments import (
    KIND_DROPPED,
    KIND_LINE_PREFIX,
    KIND_MIDLINE,
    KIND_OUTPUT,
    KIND_SKIPPED,
    READ_BYTES,
    DataChunk,
    IndexRecord,
    Segment,
    segments,
)
from hostd.types.logs import LogLine

END_OF_LOG = 2**62


class FileRange(NamedTuple):
    """An unread fragment of `size_bytes` at `offset_bytes` in `file`, which is open until the cursor advances."""

    fragment: LogFragment
    file: FileIO
    offset_bytes: int
    size_bytes: int


class LogCursor:
    """Iterates over a log's fragments, across segments."""

    def __init__(self, directory: Path, position: int = 0) -> None:
        self._directory = directory
        self.position = position
        self._segment: Segment | None = None
        self._record_number = 0  # an index record at or before `position`
        self._last_segment_start = -1  # the first position of the most recently opened segment
        self._resume_segment_start = -1  # the first position of the segment to reopen

    def close(self) -> None:
        """Close the open segment, if any."""
        if self._segment is not None:
            self._segment.close()
            self._segment = None

    def next_range(self, min_bytes: int, max_bytes: int) -> FileRange | None:
        """Return the next fragment's file range, or `None` if it is shorter than `min_bytes`. Then use `read`.

        If rotation truncates the file before the caller has read it, the caller must set `position` back to the first
        missing byte.
        """
        segment, start = self._segment, self.position
        if segment is None or segment.end - start < min_bytes:
            return None
        number, (begin, end, record) = next(
            segment.chunks(start, min(segment.end, start + max_bytes), self._record_number)
        )
        if begin != start or end - begin < min_bytes:
            return None
        self.position, self._record_number = end, number
        fragment = LogFragment(record.stream, record.kind, record.timestamp_us / 1e6, begin, end, b"")
        return FileRange(fragment, segment.data_file(), begin - segment.first_position, end - begin)

    def read(self, until: int = END_OF_LOG, max_bytes: int = READ_BYTES) -> list[LogFragment]:
        """Return fragments with up to `max_bytes` bytes, or none at the end of the log or at position `until`.

        The files are closed at the end of the log, because a node may have thousands of idle followers.
        """
        fragments: list[LogFragment] = []
        while not fragments and self.position < until:
            if self._segment is None and not self._open_next_segment(fragments):
                break
            assert self._segment is not None
            stop = min(self._segment.end, self.position + max_bytes, until)
            if stop > self.position:
                fragments += self._read_fragments(self._segment, stop)
            elif self._should_open_next_segment(self._segment):
                self.close()
            else:
                self._resume_segment_start = self._segment.first_position
                self.close()
                break
        return fragments

    def _read_fragments(self, segment: Segment, stop: int) -> Iterator[LogFragment]:
        start = self.position
        chunks = list(segment.chunks(start, stop, self._record_number))
        data = segment.read(start, stop)
        if len(data) < stop - start:  # The segment was dropped during the read.
            return
        self.position = stop
        for number, (begin, end, record) in chunks:
            text = data if end - begin == len(data) else data[begin - start : end - start]
            yield LogFragment(record.stream, record.kind, record.timestamp_us / 1e6, begin, end, text)
            self._record_number = number

    def _should_open_next_segment(self, segment: Segment) -> bool:
        has_more = any(first_position > segment.first_position for first_position in segments(self._directory))
        return has_more and not segment.first_position <= self.position < segment.end

    def _open_next_segment(self, fragments: list[LogFragment]) -> bool:
        if self._resume_segment_start >= 0:
            resume_segment_start, self._resume_segment_start = self._resume_segment_start, -1
            with contextlib.suppress(FileNotFoundError):  # dropped while it was closed
                self._segment = Segment.open(self._directory, resume_segment_start)
                return True
        while True:
            later_starts = [
                first_position
                for first_position in segments(self._directory)
                if first_position > self._last_segment_start
            ]
            if not later_starts:
                return False
            segment_start = max(
                (first_position for first_position in later_starts if first_position <= self.position),
                default=later_starts[0],
            )
            try:
                self._segment = Segment.open(self._directory, segment_start)
            except FileNotFoundError:  # dropped between listing and opening
                continue
            break
        self._last_segment_start = segment_start
        if segment_start > self.position:
            now_s = clock.now_s()
            fragments.append(LogFragment(0, KIND_DROPPED, now_s, self.position, segment_start, b""))
            fragments += [
                LogFragment(stream, KIND_MIDLINE, now_s, segment_start, segment_start, b"")
                for stream in sorted(self._segment.midline_streams())
            ]
            self.position = segment_start
        self._record_number = self._segment.find(self.position)
        return True


class LogReader:
    """Reads a job's log as lines, between two positions. `line_max_bytes` bounds its buffers."""

    def __init__(
        self,
        directory: Path,
        job_id: str,
        labels: Mapping[str, str],
        *,
        from_position: int = 0,
        until_position: int = END_OF_LOG,
        line_max_bytes: int = LINE_MAX_BYTES,
    ) -> None:
        self._line_max_bytes = line_max_bytes
        self.directory = directory
        self.job_id = job_id
        self.labels = dict(labels)
        self.dropped_bytes = 0
        """The amount of output that rotation removed before this reader reached it."""
        self._cursor = LogCursor(directory, from_position)
        self._from_position = from_position
        self._until_position = until_position
        self._assembler: LineAssembler | None = None

    def close(self) -> None:
        """Close the open segment, if any."""
        self._cursor.close()

    def blocks(self) -> list[LineBlock]:
        """Return the next lines as blocks, or an empty list at the current end of the log."""
        blocks: list[LineBlock] = []
        if self._assembler is None:
            self._assembler = LineAssembler(self._line_max_bytes)
            for fragment in unfinished_lines(self.directory, self._from_position):
                blocks += self._assembler.feed(fragment)
        while not blocks and (fragments := self._cursor.read(self._until_position, self._line_max_bytes // 4)):
            for fragment in fragments:
                if fragment.kind == KIND_DROPPED:
                    self.dropped_bytes += fragment.end - fragment.start
                blocks += self._assembler.feed(fragment)
        return blocks

    def read(self) -> list[LogLine]:
        """Return the next lines, or an empty list at the current end of the log."""
        return [line for block in self.blocks() for line in self.lines_of(block)]

    def read_lazily(self) -> Iterator[LogLine]:
        """Like `read`, but create each line only when the caller needs it."""
        for block in self.blocks():
            yield from self.lines_of(block)

    def iterate(self) -> Iterator[LogLine]:
        """Yield all lines up to the current end of the log."""
        while blocks := self.blocks():
            for block in blocks:
                yield from self.lines_of(block)

    def lines_of(self, block: LineBlock) -> Iterator[LogLine]:
        """Split a block into lines."""
        stream, time_s, end, data = block
        job_id, labels, position = self.job_id, self.labels, end - len(data)
        texts = data.split(b"\n")
        if not texts[-1]:
            texts.pop()
        for text in texts:
            position = min(position + len(text) + 1, end)
            yield LogLine(
                job_id=job_id,
                sequence=position,
                timestamp=time_s,
                stream=stream,
                text=text.decode("utf-8", "replace").rstrip("\r"),
                labels=labels,
            )


def unfinished_lines(directory: Path, position: int) -> Iterator[LogFragment]:
    """Yield a `KIND_LINE_PREFIX` or `KIND_SKIPPED` fragment for each stream with an unfinished line at `position`."""
    for stream in (0, 1, 2):
        texts, has_start = _unfinished_line(directory, position, stream)
        size_bytes = sum(map(len, texts))
        if not has_start and size_bytes <= LINE_MAX_BYTES:
            yield LogFragment(stream, KIND_SKIPPED, 0.0, position - size_bytes, position, b"")
            continue
        size_bytes -= 0 if has_start else LINE_MAX_BYTES
        if size_bytes:
            text = b"".join(texts)
            yield LogFragment(
                stream,
                KIND_LINE_PREFIX,
                0.0,
                position,
                position,
                text[len(text) - ((size_bytes - 1) % LINE_MAX_BYTES + 1) :],
            )


def _segments_before(directory: Path, position: int) -> Iterator[Segment]:
    """Yield the segments that start before `position`, newest first. Each is closed when the next is requested."""
    for first_position in reversed(segments(directory)):
        if first_position < position:
            try:
                segment = Segment.open(directory, first_position)
            except FileNotFoundError:  # It was dropped, and so were all older ones.
                return
            with contextlib.closing(segment):
                yield segment


def _unfinished_line(directory: Path, position: int, stream: int) -> tuple[list[bytes], bool]:
    """Return the parts of a stream's unfinished line before `position`, and whether they include its start."""
    texts: list[bytes] = []
    has_start = True
    for segment in _segments_before(directory, position):
        for chunk in segment.chunks_reversed(min(position, segment.end)):
            if chunk.record.stream != stream:
                continue
            for block in _blocks_reversed(segment, chunk):
                newline_index = block.rfind(b"\n")
                texts.append(block[newline_index + 1 :])
                if newline_index >= 0:
                    return texts[::-1], True
        has_start = stream not in segment.midline_streams()
        if has_start:
            break
    return texts[::-1], has_start


def _blocks_reversed(segment: Segment, chunk: DataChunk) -> Iterator[bytes]:
    end = chunk.end
    while end > chunk.start:
        begin = max(chunk.start, end - READ_BYTES)
        yield segment.read(begin, end)
        end = begin


def start_of_tail(directory: Path, line_count: int, stream: int | None = None, until: int = END_OF_LOG) -> int:
    """Return the position where the last `line_count` lines before `until` start, or 0 if there are no more than that.

    With `stream`, only that stream's lines are counted.
    """
    needed_newline_count = line_count + 1
    for segment in _segments_before(directory, until):
        end = min(segment.end, until)
        whole_segment = DataChunk(
            segment.first_position, end, IndexRecord(0, segment.first_position, 0, KIND_OUTPUT, 0)
        )
        for chunk in [whole_segment] if stream is None else segment.chunks_reversed(end):
            if stream is not None and chunk.record.stream != stream:
                continue
            position = chunk.end
            for block in _blocks_reversed(segment, chunk):
                count = block.count(b"\n")
                if count >= needed_newline_count:
                    return position - len(block) + _newline_from_end(block, needed_newline_count) + 1
                needed_newline_count -= count
                position -= len(block)
    return 0


def _newline_from_end(block: bytes, count: int) -> int:
    offset_bytes = len(block)
    for _ in range(count):
        offset_bytes = block.rfind(b"\n", 0, offset_bytes)
    return offset_bytes


def end_of_log(directory: Path) -> int:
    """Return the position after the last byte."""
    return max((segment.end for segment in _segments_before(directory, END_OF_LOG)), default=0)


def start_at_time(directory: Path, start_time_s: float) -> int:
    """Return the position of the first byte logged at or after a Unix time, or else the end of the log."""
    start_time_us, end = int(start_time_s * 1_000_000), 0
    for first_position in segments(directory):
        try:
            segment = Segment.open(directory, first_position)
        except FileNotFoundError:
            continue
        with contextlib.closing(segment):
            for record in segment.read_records(segment.find(0, timestamp_us=start_time_us), 2):
                if record.timestamp_us >= start_time_us:
                    return record.position
            end = segment.end
    return end


def raw_chunks(directory: Path, until: int) -> Iterator[tuple[int, bytes]]:
    """Yield the unmodified output as (stream, bytes), up to but not including position `until`."""
    with contextlib.closing(LogCursor(directory)) as cursor:
        while fragments := cursor.read(until):
            for fragment in fragments:
                if fragment.kind == KIND_OUTPUT:
                    yield fragment.stream, fragment.data
