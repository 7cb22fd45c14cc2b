"""Write a job's log, in the format of `hostd.logs.segments`.

Output is moved from the pipe to the log file with splice(2), in one system call and without a user-space buffer. If
hostd is killed, no bytes are lost and the next hostd repeats none. The exception is a terminal, which cannot be
spliced. Output that was read from a terminal but not yet written is then lost.

A log keeps its two newest segments, and warns when a job writes fast enough to rotate them within seconds. On a full
disk, output is discarded so that the job does not block. The log reports the amount once it is writable again.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import select
from collections.abc import Callable
from pathlib import Path

from discovery import clock
from hostd.logs.segments import (
    KIND_CLOSED,
    KIND_MIDLINE,
    KIND_NEWLINE,
    KIND_OUTPUT,
    READ_BYTES,
    RECORD_BYTES,
    IndexRecord,
    Segment,
    boot_hash,
    drop_segment,
    segment_path,
    segments,
)

log = logging.getLogger(__name__)

SEGMENTS_MAX = 2
SEGMENT_BYTES = 16 * 1024 * 1024
CHUNK_BYTES = 1024 * 1024
"""The maximum number of bytes moved per call. This blocks the event loop for about half a millisecond."""
_STREAMS = (0, 1, 2)
_CHUNK_MERGE_WINDOW_US = 1000
"""Output within this interval of the last record, on the same stream, shares that record."""
_FLOOD_THRESHOLD_S = 10.0
"""A segment that fills this quickly indicates a flood. It is reported once per `_FLOOD_REPORT_INTERVAL_S`."""
_FLOOD_REPORT_INTERVAL_S = 60.0
_PROGRESS_LINE_MAX_BYTES = 4096
_OPEN_FLAGS = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
_NO_RECORD = IndexRecord(0, -1, -1, KIND_CLOSED, 0)


class JobLog:
    """The log of one job, open for writing. Its files are created on the first write."""

    def __init__(self, directory: Path, *, segment_bytes: int = SEGMENT_BYTES) -> None:
        self.directory = directory
        self.segment_bytes = segment_bytes
        self.is_ended = False
        self.on_write: Callable[[int], None] | None = None
        """Called with the new position after each write."""
        self._change_event: asyncio.Event | None = None
        self._data_fd = self._index_fd = -1
        self._segment_start = self._position = 0
        self._record_count = 0
        self._last_record = _NO_RECORD
        self._stream_ends: dict[int, int] = {}  # the end of each stream's last chunk in this segment
        # The streams alternate in one file. This is where each one last began to write after another one, so the
        # bytes from there to its end are all its own.
        self._stream_starts: dict[int, int] = {}
        self._midline_streams: set[int] = set()  # streams that entered this segment in the middle of a line
        self._segment_created_at = 0.0
        self._flood_reported_at = -_FLOOD_REPORT_INTERVAL_S
        self._lost_bytes = 0
        self._lost_reason = ""
        self._has_splice = True
        if segments(directory):
            try:
                self._open()
            except OSError as error:  # On a full disk the job still runs, and each write retries.
                self._count_lost(0, error)

    # Writing

    def consume(self, stream: int, fd: int, *, return_data: bool = False) -> tuple[int, bytes]:
        """Move up to `CHUNK_BYTES` from a pipe into the log.

        Returns the number of bytes consumed, which is 0 at end of file, and with `return_data` the bytes themselves.
        Bytes that were discarded because of a full disk are included. Raises `BlockingIOError` if the pipe is empty.
        """
        if self.is_ended or not self._has_splice:
            return self._copy(stream, fd)
        if self._data_fd < 0 and not self._lost_bytes and _is_at_eof(fd):  # Create no files for a silent job.
            return 0, b""
        try:
            free_bytes = self._prepare_write(stream, KIND_OUTPUT, clock.now_s())
            offset_bytes = self._position - self._segment_start
            flags = os.SPLICE_F_NONBLOCK | os.SPLICE_F_MOVE
            written_bytes = os.splice(
                fd, self._data_fd, min(free_bytes, CHUNK_BYTES), offset_dst=offset_bytes, flags=flags
            )
        except BlockingIOError:
            raise
        except OSError as error:
            if error.errno == errno.EINVAL:  # Not a pipe, or the file system does not support splice.
                self._has_splice = False
                return self._copy(stream, fd)
            discarded_data = os.read(fd, READ_BYTES)
            self._count_lost(len(discarded_data), error)
            return len(discarded_data), discarded_data
        if written_bytes:
            self._advance(stream, written_bytes)
        return written_bytes, os.pread(self._data_fd, written_bytes, offset_bytes) if return_data else b""

    def _copy(self, stream: int, fd: int) -> tuple[int, bytes]:
        data = os.read(fd, READ_BYTES)
        self.append(stream, data)
        return len(data), data

    def append(self, stream: int, data: bytes, timestamp: float | None = None, *, kind: int = KIND_OUTPUT) -> None:
        """Append bytes from memory. They may start and end in the middle of a line."""
        start_position = self._position
        try:
            if not self.is_ended:
                self._write(stream, kind, data, clock.now_s() if timestamp is None else timestamp)
        except OSError as error:
            self._count_lost(len(data) - max(self._position - start_position, 0), error)

    def _write(self, stream: int, kind: int, data: bytes, now_s: float) -> None:
        unwritten_data = memoryview(data)
        while unwritten_data:
            chunk = unwritten_data[: self._prepare_write(stream, kind, now_s)]
            written_bytes = os.pwrite(self._data_fd, chunk, self._position - self._segment_start)
            if written_bytes < len(chunk):
                os.ftruncate(self._data_fd, self._position - self._segment_start)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._advance(stream, written_bytes)
            unwritten_data = unwritten_data[written_bytes:]

    def write_message(self, text: str) -> None:
        """Append a message from hostd as one line on stream 0."""
        self.append(0, b"hostd: " + text.replace("\n", " ").encode() + b"\n")

    def end_stream(self, stream: int) -> None:
        """Terminate the stream's unfinished line, if any."""
        with contextlib.suppress(OSError):
            if self._is_midline(stream):
                self.append(stream, b"\n", kind=KIND_NEWLINE)

    def end_progress_line(self, stream: int) -> None:
        """Terminate the stream's unfinished line if its last bytes contain a carriage return."""
        end = self._stream_ends.get(stream)
        if end is None or self.is_ended:
            return
        start = max(self._stream_starts.get(stream, end), self._segment_start, end - _PROGRESS_LINE_MAX_BYTES)
        with contextlib.suppress(OSError):
            last_bytes = os.pread(self._data_fd, end - start, start - self._segment_start)
            if b"\r" in last_bytes.rpartition(b"\n")[2]:
                self.end_stream(stream)

    def end(self) -> None:
        """Terminate all unfinished lines and close the log."""
        if not self.is_ended:
            for stream in _STREAMS:
                self.end_stream(stream)
            self.close()

    def close(self) -> None:
        """Close the files and wake followers. Unfinished lines stay open for the next hostd to continue."""
        if not self.is_ended:
            if self._data_fd >= 0:
                with contextlib.suppress(OSError):
                    self._write_record(0, KIND_CLOSED, clock.now_s())
            self._close_files()
            self.is_ended = True
            self._notify()

    # State for readers

    @property
    def changed(self) -> asyncio.Event:
        """An event that is set by the next write or on close. Get it before reading, and wait for it afterwards."""
        if self._change_event is None:
            self._change_event = asyncio.Event()
            if self.is_ended:
                self._change_event.set()
        return self._change_event

    @property
    def position(self) -> int:
        """The position of the next byte."""
        return self._position

    @property
    def dropped_bytes(self) -> int:
        """The number of bytes that rotation has dropped."""
        starts = segments(self.directory)
        return starts[0] if starts else 0

    def _notify(self) -> None:
        if self._change_event is not None:
            self._change_event.set()
            self._change_event = None if not self.is_ended else self._change_event

    # Steps of a write

    def _prepare_write(self, stream: int, kind: int, now_s: float) -> int:
        """Open or rotate the segment, write an index record if needed, and return its free space in bytes."""
        if self._data_fd < 0:
            self._open()
        if self._lost_bytes:
            self._report_lost()
        if self._used_bytes + RECORD_BYTES >= self.segment_bytes and self._position > self._segment_start:
            self._rotate(now_s)
        last_record, timestamp_us = self._last_record, int(now_s * 1_000_000)
        extends_last_record = (
            last_record.stream == stream
            and last_record.kind == kind == KIND_OUTPUT
            and 0 <= timestamp_us - last_record.timestamp_us < _CHUNK_MERGE_WINDOW_US
        )
        if not extends_last_record:
            self._write_record(stream, kind, now_s)
        return max(self.segment_bytes - self._used_bytes, 1)

    @property
    def _used_bytes(self) -> int:
        return self._position - self._segment_start + self._record_count * RECORD_BYTES

    def _write_record(self, stream: int, kind: int, now_s: float) -> None:
        record = IndexRecord(int(now_s * 1_000_000), self._position, stream, kind, boot_hash())
        is_last_record_empty = self._last_record.position == self._position and self._last_record.kind == KIND_OUTPUT
        number = self._record_count - 1 if is_last_record_empty else self._record_count
        if os.pwrite(self._index_fd, record.pack(), number * RECORD_BYTES) != RECORD_BYTES:
            self._last_record = _NO_RECORD  # it may be torn
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._record_count, self._last_record = number + 1, record

    def _advance(self, stream: int, written_bytes: int) -> None:
        if self._stream_ends.get(stream) != self._position:
            self._stream_starts[stream] = self._position
        self._position += written_bytes
        self._stream_ends[stream] = self._position
        self._notify()
        if self.on_write is not None:
            self.on_write(self._position)

    def _is_midline(self, stream: int) -> bool:
        end = self._stream_ends.get(stream)
        if end is None:
            return stream in self._midline_streams
        return os.pread(self._data_fd, 1, end - 1 - self._segment_start) != b"\n"

    # Full disk

    def _count_lost(self, size_bytes: int, error: OSError) -> None:
        if not self._lost_bytes:
            log.warning("%s: discarding log output: %s", self.directory.name, error)
        self._lost_bytes += size_bytes
        self._lost_reason = error.strerror or str(error)

    def _report_lost(self) -> None:
        """Report the lost bytes at the position of the gap. Raises `OSError` if the disk is still full."""
        lost_bytes, self._lost_bytes = self._lost_bytes, 0
        now_s = clock.now_s()
        try:
            for stream in _STREAMS:
                if self._is_midline(stream):
                    self._write(stream, KIND_NEWLINE, b"\n", now_s)
            message = f"hostd: {lost_bytes} bytes of output were lost here: {self._lost_reason}\n"
            self._write(0, KIND_OUTPUT, message.encode(), now_s)
        except OSError:
            self._lost_bytes = lost_bytes
            raise

    # Segments

    def _rotate(self, now_s: float) -> None:
        midline_streams = {stream for stream in _STREAMS if self._is_midline(stream)}
        first_position, elapsed_s = self._position, now_s - self._segment_created_at
        self._close_files()
        self._create(first_position, now_s)
        self._midline_streams = midline_streams
        for stream in sorted(midline_streams):
            self._write_record(stream, KIND_MIDLINE, now_s)
        expired_starts = segments(self.directory)[:-SEGMENTS_MAX]
        for segment_start in expired_starts:
            drop_segment(self.directory, segment_start)
        # Do not interrupt an unfinished message from hostd on stream 0.
        is_flood_report_due = now_s - self._flood_reported_at >= _FLOOD_REPORT_INTERVAL_S and 0 not in midline_streams
        if expired_starts and elapsed_s < _FLOOD_THRESHOLD_S and is_flood_report_due:
            self._flood_reported_at = now_s
            mb_per_s = self.segment_bytes / max(elapsed_s, 0.001) / 1e6
            log.warning("%s is flooding its log: %.1f MB/s", self.directory.name, mb_per_s)
            self.write_message(
                f"the job is flooding its log ({mb_per_s:.1f} MB/s): {self.dropped_bytes} bytes dropped by rotation"
            )

    def _create(self, first_position: int, now_s: float) -> None:
        self._index_fd = os.open(segment_path(self.directory, first_position, "index"), _OPEN_FLAGS, 0o600)
        self._data_fd = os.open(segment_path(self.directory, first_position, "data"), _OPEN_FLAGS, 0o600)
        self._segment_start = self._position = first_position
        self._record_count, self._last_record, self._stream_ends, self._midline_streams = 0, _NO_RECORD, {}, set()
        self._segment_created_at = now_s

    def _close_files(self) -> None:
        for fd in (self._data_fd, self._index_fd):
            if fd >= 0:
                os.close(fd)
        self._data_fd = self._index_fd = -1

    def _open(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        starts = segments(self.directory)
        if len(starts) > 1 and not segment_path(self.directory, starts[-1], "data").stat().st_size:
            # hostd was killed during a rotation. The previous segment will rotate again.
            drop_segment(self.directory, starts.pop())
        try:
            self._create(starts[-1] if starts else 0, clock.now_s())
            self._recover()
        except OSError:
            self._close_files()
            raise

    def _recover(self) -> None:
        """Truncate torn records, records without data, and data without a record, which a power failure can leave."""
        segment = Segment(self._segment_start, self._data_fd, self._index_fd)
        end, number = segment.end, segment.record_count
        last_record: IndexRecord | None = None
        while number and last_record is None:
            number -= 1
            last_record = next(
                (record for record in segment.read_records(number) if self._segment_start <= record.position <= end),
                None,
            )
        self._record_count = 0 if last_record is None else number + 1
        os.ftruncate(self._index_fd, self._record_count * RECORD_BYTES)
        valid_end = self._segment_start if last_record is None else end
        was_interrupted_by_reboot = (
            last_record is not None and last_record.kind != KIND_CLOSED and last_record.boot != boot_hash()
        )
        if last_record is not None and was_interrupted_by_reboot:
            valid_end = self._end_without_zeros(segment, last_record.position, end)
        if valid_end < end:
            os.ftruncate(self._data_fd, valid_end - self._segment_start)
        self._position = valid_end
        self._midline_streams = segment.midline_streams()
        for chunk in segment.chunks_reversed(valid_end):
            self._stream_ends.setdefault(chunk.record.stream, chunk.end)
            if all(stream in self._stream_ends for stream in _STREAMS):
                break
        self.end_stream(0)
        if was_interrupted_by_reboot:
            self.write_message("the host was restarted before this log was closed: the last output may be missing")

    @staticmethod
    def _end_without_zeros(segment: Segment, start: int, end: int) -> int:
        """Return `end` without the trailing zeros that a file system returns for unwritten blocks."""
        while end > start:
            begin = max(start, end - READ_BYTES)
            block = segment.read(begin, end).rstrip(b"\0")
            if block:
                return begin + len(block)
            end = begin
        return end


def _is_at_eof(fd: int) -> bool:
    """Return whether a pipe is empty and has no writers."""
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return poller.poll(0) == [(fd, select.POLLHUP)]
