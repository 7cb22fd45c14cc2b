"""The log on disk: append-only segments of checksummed records, synced in groups, cut only where a write was torn.

Nothing counts as stored before `sync` has returned; term and vote are stored before `set_term` returns. Entries are in
memory, too, from the last snapshot on (and some before it, for followers that are a little behind). A segment is
deleted once a snapshot covers all of it. One that another has followed is named `….closed`, so that the loss of the
newest is noticed. Nothing is rewritten in place: what is removed at the end is a further record that says so. Records,
by first byte:

    0 entry     index u64, term u64, command
    1 term      term u64, vote (UTF-8; empty: none)
    2 truncate  index u64: this entry and all after it are void
    3 restart   index u64, term u64: all entries before this record are void, the log continues after that place
                (a snapshot came from the leader)
    4 synced    nothing: its own head says (`frames`) that all before it is on disk. It follows every group without a
                sync of its own, so that damage in the newest group is not taken for a torn tail
    5 follows   index u64: begins a segment; all entries up to this one are in older segments or in the snapshot. So
                the loss of a snapshot is noticed even if no entry has come after it

The last segment is extended with zeros ahead of time, so that a sync need not store a new file size as well (measured:
0.17 ms instead of 0.27); zeros at the end of the file are no torn tail.

A reserve file lies beside the segments. When the disk fills up between two checks, deleting it makes room for what is
already under way. So a full disk refuses writes and does not stop the member.

A torn tail of the last segment is cut, and logged; anything else is `Damaged` and stops the member. `member` is the
only caller, from one task; the disk part of `sync` runs in a thread.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import struct
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from prometheus_client import Histogram

from discovery.raft.storage import frames
from discovery.raft.storage.disk import DISK, Disk
from discovery.raft.storage.frames import Damaged
from discovery.wire import clock

log = logging.getLogger(__name__)

_KIND = b"LOG"
_ENTRY, _TERM, _TRUNCATE, _RESTART, _SYNCED, _FOLLOWS = 0, 1, 2, 3, 4, 5
_NUMBER, _PLACE = struct.Struct(">BQ"), struct.Struct(">BQQ")
"""How records begin: their kind, and an index or a term, or both."""
RESERVE = "reserve"
_RESERVE_BYTES = 1024 * 1024
_AHEAD_BYTES = 1024 * 1024
_FAST_S = 0.001
_CLOSED = ".closed"
_HEAD_COMMAND = b"\x01"
"""The command of the log's first entry, which the snapshot contains: only its index and term are needed."""

_SYNC_BUCKETS_S = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)
_SYNCED_PAYLOAD = bytes((_SYNCED,))
_SYNCED_BYTES = len(frames.encode(_SYNCED_PAYLOAD))

Entry = tuple[bytes, int, int]
"""Command, index, term: the order that `library` needs."""


@dataclass
class _Segment:
    path: Path
    last_index: int = 0


@dataclass
class _Content:
    """What the segments contain; `entries` are those after the snapshot."""

    snapshot_index: int
    snapshot_term: int
    entries: list[Entry] = field(default_factory=list)
    term: int = 0
    vote: str | None = None
    is_of_other_history: bool = False

    def check_has(self, index: int, path: Path) -> None:
        """Check that everything is there that a segment follows.

        Raises:
            Damaged: something is missing.
        """
        there = self.entries[-1][1] if self.entries else self.snapshot_index
        if index > there and not self.is_of_other_history:
            raise Damaged(
                f"{path} follows entry {index}, and there is none after {there}: a snapshot or a part is missing"
            )

    def forget(self) -> None:
        self.entries.clear()
        self.is_of_other_history = False


def is_there(directory: Path, disk: Disk = DISK) -> bool:
    """Return whether a directory has a log; empty or unfinished segments are none. Raises `OSError`."""
    names = disk.names(directory, "journal-")
    return any(not frames.is_unborn(disk.read_file(directory / name)) for name in names)


def clear(directory: Path, disk: Disk = DISK) -> None:
    """Remove unfinished segments, so that a log can begin (see `is_there`). Raises `OSError`."""
    for name in disk.names(directory, "journal-"):
        disk.unlink(directory / name)


def was_there(directory: Path, disk: Disk = DISK) -> bool:
    """Return whether a directory ever had a log: the reserve is made when the first segment is on disk."""
    return disk.exists(directory / RESERVE)


class Journal:
    """The log from the snapshot at (`index`, `term`) on; with no snapshot both are 0.

    Raises:
        Damaged: the files are not what was written.
        OSError: the disk fails.
    """

    def __init__(self, directory: Path, *, snapshot_index: int = 0, snapshot_term: int = 0, disk: Disk = DISK) -> None:
        self._directory = directory
        self._disk = disk
        self._writer = ThreadPoolExecutor(1, "journal")
        self._reserve = directory / RESERVE
        self._segments: list[_Segment] = []
        self._pending: list[bytes] = []
        self._fd = -1
        self._size = 0
        self._durable = 0
        self._filled = 0
        self.bytes_since_snapshot = 0
        self.sync_histogram = Histogram(
            "discovery_log_sync_seconds",
            "Duration of fdatasync on the Raft log.",
            buckets=_SYNC_BUCKETS_S,
            registry=None,
        )
        self._usual_s = 0.0
        self._is_syncing = False
        try:
            self._open(_Content(snapshot_index, snapshot_term))
        except BaseException:
            self.close()
            raise

    def _open(self, content: _Content) -> None:
        snapshot_index, snapshot_term = content.snapshot_index, content.snapshot_term
        self._read_segments(content)
        self.entries = content.entries
        """What is in memory, oldest first; only the journal changes it."""
        if snapshot_index:
            self.entries.insert(0, (_HEAD_COMMAND, snapshot_index, snapshot_term))
        self.term = max(content.term, snapshot_term)
        self.vote = content.vote if self.term == content.term else None
        if self._segments and self._segments[-1].path.suffix == _CLOSED:
            raise Damaged(f"{self._segments[-1].path} was followed by another segment, which is gone")
        if self._segments:
            self._open_last()
            self._close_older()
        else:
            self._begin_segment()
        if content.is_of_other_history:
            log.warning("%s: entries that contradict the snapshot are void", self._directory)
            self.restart(snapshot_index, snapshot_term)
        self.keep_reserve()

    # Entries, term and vote

    def add(self, command: bytes, index: int, term: int) -> None:
        """Add an entry at the end; it is on disk after the next `sync`."""
        self.entries.append((command, index, term))
        self._append(_PLACE.pack(_ENTRY, index, term) + command)

    def batch_from(self, first: int, bytes_max: int) -> tuple[list[tuple[int, bytes]], int]:
        """Return terms and commands from an index on, one at least, else within `bytes_max`; and their size."""
        at = first - self.entries[0][1]
        batch: list[tuple[int, bytes]] = []
        size_bytes = 0
        for command, _, term in self.entries[at : at + 2000]:
            if batch and size_bytes + len(command) > bytes_max:
                break
            batch.append((term, command))
            size_bytes += len(command) + 16
        return batch, size_bytes

    def cut(self, index: int) -> None:
        """Remove an entry and all after it."""
        del self.entries[index - self.entries[0][1] :]
        self._append(_NUMBER.pack(_TRUNCATE, index))

    def set_term(self, term: int, vote: str | None) -> None:
        """Store the term, and who has this member's vote in it; both are on disk when this returns."""
        self.term, self.vote = term, vote
        self._append(self._term_record())
        self.sync_now()

    # The disk

    @property
    def is_dirty(self) -> bool:
        """Return whether something was added that is not on disk yet."""
        return bool(self._pending)

    async def sync(self) -> None:
        """Put everything added so far on disk; unless the disk is fast, the event loop runs meanwhile.

        Where a sync takes less than a millisecond, passing it to a thread takes longer (measured with one change at a
        time over three members, on a busy machine: median 1.7 ms instead of 2.5).

        Raises:
            OSError: the disk fails; what was added since the last `sync` may or may not be stored.
        """
        assert not self._is_syncing, "one sync at a time"
        raw, at = self._take_pending()
        if self._usual_s < _FAST_S:
            self._put(raw, at)
        else:
            self._is_syncing = True
            try:
                await asyncio.get_running_loop().run_in_executor(self._writer, self._put, raw, at)
            finally:
                self._is_syncing = False
        self._durable = max(self._durable, at + len(raw))

    def sync_now(self) -> None:
        """Do the same and block; for rare things after which nothing else may happen first."""
        assert not self._is_syncing, "a sync is under way in the other thread"
        raw, at = self._take_pending()
        self._put(raw, at)
        self._durable = max(self._durable, at + len(raw))

    def rotate(self) -> None:
        """Begin a new segment, so that the one before can be deleted once a snapshot covers it.

        Raises:
            OSError: the disk fails; the old segment stays in use.
        """
        assert not self._is_syncing, "a sync is under way in the other thread"
        assert not self.is_dirty, "rotation would split a group that is not on disk yet"
        old, size, filled = self._fd, self._size, self._filled
        # zeros may end the last segment only
        self._disk.truncate(old, size)
        self._disk.fsync(old)
        self._filled, self._fd = size, -1
        try:
            self._begin_segment()
        except OSError:
            self._fd, self._size, self._durable, self._filled = old, size, size, min(size, filled)
            raise
        self._disk.close(old)
        self._close_older()

    def _close_older(self) -> None:
        """Mark in the names of all segments but the newest that another follows."""
        open_ones = [segment for segment in self._segments[:-1] if segment.path.suffix != _CLOSED]
        for segment in open_ones:
            path = segment.path.with_name(segment.path.name + _CLOSED)
            self._disk.rename(segment.path, path)
            segment.path = path
        if open_ones:
            self._disk.sync_directory(self._directory)

    def forget_to(self, index: int, *, keep: int = 0) -> None:
        """Delete what a durable snapshot at `index` contains.

        The entry at `index` stays in memory as the log's head, and `keep` entries before it.
        """
        del self.entries[: max(0, index - keep - self.entries[0][1])]
        while len(self._segments) > 1 and self._segments[0].last_index <= index:
            self._disk.unlink(self._segments.pop(0).path)
        self.bytes_since_snapshot = 0
        self._disk.sync_directory(self._directory)

    def restart(self, index: int, term: int) -> None:
        """Continue after a snapshot at (`index`, `term`) that is on disk already; everything else is void.

        Raises:
            OSError: the disk fails.
        """
        self.entries = [(_HEAD_COMMAND, index, term)]
        self._append(_PLACE.pack(_RESTART, index, term))
        self.sync_now()
        self.rotate()
        self.forget_to(index)

    def close(self) -> None:
        """Close the file; what is not synced is lost, as it would be in a crash."""
        self._writer.shutdown()
        if self._fd >= 0:
            self._disk.close(self._fd)
            self._fd = -1

    def keep_reserve(self) -> None:
        """Make the reserve again if it was used and there is space."""
        if self._disk.exists(self._reserve) or self._disk.free_bytes(self._directory) < 2 * _RESERVE_BYTES:
            return
        fd = self._disk.open(self._reserve, os.O_WRONLY | os.O_CREAT)
        try:
            self._disk.allocate(fd, _RESERVE_BYTES)
        except OSError:
            self._disk.unlink(self._reserve)
        finally:
            self._disk.close(fd)

    # Writing

    def _put(self, raw: bytes, at: int) -> None:
        """Write and sync; on a full disk at the cost of the reserve."""
        try:
            self._write_durably(raw, at)
        except OSError as error:
            if error.errno != errno.ENOSPC or not self._disk.exists(self._reserve):
                raise
            log.warning("%s: the disk is full, the reserve is used", self._directory)
            self._disk.unlink(self._reserve)
            self._disk.truncate(self._fd, at)  # what was written of it is not acknowledged
            self._filled = at
            self._write_durably(raw, at, is_tight=True)

    def _write_durably(self, raw: bytes, at: int, *, is_tight: bool = False) -> None:
        end = at + len(raw)
        written = self._disk.write_all(self._fd, raw + bytes(_SYNCED_BYTES), at)  # with space for the next
        if written > self._filled:
            self._filled = written
            if not is_tight:
                self._fill_ahead(written)
        began_s = clock.monotonic_s()
        self._disk.fdatasync(self._fd)
        took_s = clock.monotonic_s() - began_s
        self.sync_histogram.observe(took_s)
        self._usual_s += (took_s - self._usual_s) / 4
        self._disk.write_all(self._fd, frames.encode(_SYNCED_PAYLOAD, end), end)

    def _fill_ahead(self, end: int) -> None:
        try:
            self._filled = self._disk.write_all(self._fd, bytes(_AHEAD_BYTES), end)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self._disk.truncate(self._fd, end)  # the group fits, and that is enough

    def _append(self, payload: bytes) -> None:
        raw = frames.encode(payload, self._durable)
        self._pending.append(raw)
        self._size += len(raw)
        self.bytes_since_snapshot += len(raw)
        if self.entries:
            self._segments[-1].last_index = self.entries[-1][1]

    def _take_pending(self) -> tuple[bytes, int]:
        raw, self._pending = b"".join(self._pending), []
        at = self._size - len(raw)
        self._size += _SYNCED_BYTES
        return raw, at

    def _term_record(self) -> bytes:
        return _NUMBER.pack(_TERM, self.term) + (self.vote or "").encode()

    def _begin_segment(self) -> None:
        number = int(self._segments[-1].path.name.removeprefix("journal-"), 16) + 1 if self._segments else 1
        path = self._directory / f"journal-{number:016x}"
        last_index = self.entries[-1][1] if self.entries else 0
        raw = frames.header(_KIND) + frames.encode(self._term_record())
        raw += frames.encode(_NUMBER.pack(_FOLLOWS, last_index))
        self._fd = self._disk.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        self._filled = 0
        try:
            self._put(raw, 0)
            self._disk.sync_directory(self._directory)
        except OSError:
            self._disk.close(self._fd)
            self._fd = -1
            self._disk.unlink(path)
            raise
        self._size, self._durable = len(raw) + _SYNCED_BYTES, len(raw)
        self._segments.append(_Segment(path, last_index))

    def _open_last(self) -> None:
        """Open the last segment for writing; sync it first, because what was read may only be in the page cache."""
        path = self._segments[-1].path
        self._fd = self._disk.open(path, os.O_RDWR)
        self._disk.fsync(self._fd)
        self._disk.sync_directory(self._directory)
        self._filled = self._disk.size(path)

    # Reading

    def _read_segments(self, content: _Content) -> None:
        paths = [self._directory / name for name in self._disk.names(self._directory, "journal-")]
        for path in paths:
            raw = self._disk.read_file(path)
            is_last = path == paths[-1]
            if is_last and len(paths) > 1 and frames.is_unborn(raw):
                log.warning("%s was never finished: removed", path)
                self._disk.unlink(path)
                continue
            self._read_segment(path, raw, content, may_be_torn=is_last)
            self.bytes_since_snapshot += self._size

    def _read_segment(self, path: Path, raw: bytes, content: _Content, *, may_be_torn: bool) -> None:
        if may_be_torn and not self._segments and frames.is_unborn(raw):
            # the very first segment: the crash came before anything was acknowledged
            self._disk.unlink(path)
            return
        frames.check_header(raw, _KIND, str(path))
        end = frames.HEADER_BYTES
        segment = _Segment(path)
        for record in frames.decode_all(raw, str(path), may_be_torn=may_be_torn):
            segment.last_index = max(segment.last_index, _replay(record.payload, content, path))
            end = record.end
        if end < len(raw) and raw[end:].strip(b"\0"):
            log.warning("%s: cut a torn tail of up to %d bytes; none of it was acknowledged", path, len(raw) - end)
            self._truncate(path, end)
        self._segments.append(segment)
        self._size = self._durable = end

    def _truncate(self, path: Path, end: int) -> None:
        fd = self._disk.open(path, os.O_RDWR)
        try:
            self._disk.truncate(fd, end)
            self._disk.fsync(fd)
        finally:
            self._disk.close(fd)


def _replay(payload: bytes, content: _Content, path: Path) -> int:
    """Apply a record to `content`; return the highest index in it (0: none)."""
    kind = payload[0] if payload else -1
    if kind == _TERM:
        content.term = _NUMBER.unpack_from(payload)[1]
        content.vote = payload[_NUMBER.size :].decode() or None
        return 0
    if kind == _TRUNCATE:
        first = _NUMBER.unpack_from(payload)[1]
        while content.entries and content.entries[-1][1] >= first:
            content.entries.pop()
        if first <= content.snapshot_index:
            content.forget()
        return 0
    if kind == _SYNCED:
        return 0
    if kind == _FOLLOWS:
        content.check_has(_NUMBER.unpack_from(payload)[1], path)
        return 0
    if kind == _RESTART:
        content.forget()
        return int(_PLACE.unpack_from(payload)[1])
    if kind != _ENTRY:
        raise Damaged(f"{path}: a record of unknown kind {kind}: written by a newer version?")
    return _replay_entry(payload, content, path)


def _replay_entry(payload: bytes, content: _Content, path: Path) -> int:
    _, index, term = _PLACE.unpack_from(payload)
    if index == content.snapshot_index and term != content.snapshot_term:
        # a snapshot came from the leader, and the power failed before the log could note it
        content.is_of_other_history = True
    if index > content.snapshot_index and not content.is_of_other_history:
        wanted = content.entries[-1][1] + 1 if content.entries else max(content.snapshot_index + 1, 1)
        if index != wanted:
            raise Damaged(f"{path}: entry {index} where {wanted} belongs: a part of the log is missing")
        content.entries.append((payload[_PLACE.size :], index, term))
    return int(index)
