"""Snapshot files.

A snapshot is written to a temporary file, synced and renamed. Older snapshots are deleted only after the directory has
been synced. An invalid snapshot raises `CorruptFile`. There is no fallback, because the log that it covers has been
deleted.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from discovery.raft.storage import frames
from discovery.raft.storage.disk import DISK, DiskIO
from discovery.raft.storage.frames import CorruptFile

_FILE_TYPE = b"SNP"
_INDEX_AND_TERM = struct.Struct(">QQ")
SYNC_INTERVAL_BYTES = 256 * 1024
"""Bytes written between syncs of a snapshot. A WAL sync has to wait for unsynced snapshot data, so this is small."""


@dataclass(frozen=True)
class SnapshotFile:
    """A snapshot's encoded chunks, and the index and term of the last entry that it covers."""

    index: int
    term: int
    chunks: list[bytes]


def path_of(directory: Path, index: int) -> Path:
    """Return the path of the snapshot at an index."""
    return directory / f"snapshot-{index:016x}"


def encode_file(index: int, term: int, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot file in pieces."""
    yield frames.header(_FILE_TYPE) + frames.encode(_INDEX_AND_TERM.pack(index, term))
    chunk_count = 0
    for chunk in chunks:
        yield frames.encode(chunk)
        chunk_count += 1
    yield frames.encode(struct.pack(">Q", chunk_count))


def save(directory: Path, index: int, term: int, chunks: Iterable[bytes], disk: DiskIO = DISK) -> None:
    """Write a snapshot atomically, then delete older ones.

    Raises:
        OSError: a disk operation failed. The previous snapshot is intact.
    """
    temp_path = path_of(directory, index).with_suffix(".tmp")
    try:
        fd = disk.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            written_bytes = synced_bytes = 0
            for part in encode_file(index, term, chunks):
                written_bytes = disk.write_all(fd, part, written_bytes)
                if written_bytes - synced_bytes >= SYNC_INTERVAL_BYTES:
                    disk.fdatasync(fd)
                    synced_bytes = written_bytes
            disk.fsync(fd)
        finally:
            disk.close(fd)
    except BaseException:
        disk.unlink(temp_path)
        raise
    publish(temp_path, directory, index, disk)


def publish(temp_path: Path, directory: Path, index: int, disk: DiskIO = DISK) -> None:
    """Rename a complete, synced temporary file to the snapshot at `index`, then delete older snapshots.

    Raises:
        OSError: a disk operation failed. The previous snapshot is intact.
    """
    path = path_of(directory, index)
    disk.rename(temp_path, path)
    disk.sync_directory(directory)
    for name in disk.list_names(directory, "snapshot-"):
        if name < path.name and not name.endswith(".tmp"):
            disk.unlink(directory / name)


def load(directory: Path, disk: DiskIO = DISK) -> SnapshotFile | None:
    """Load the latest snapshot, if any, and delete leftover temporary files. Raises `CorruptFile`."""
    names = disk.list_names(directory, "snapshot-")
    for temp_name in [name for name in names if name.endswith(".tmp")]:
        names.remove(temp_name)
        disk.unlink(directory / temp_name)
    return load_file(directory / names[-1], disk) if names else None


def load_file(path: Path, disk: DiskIO = DISK) -> SnapshotFile:
    """Load and verify one snapshot file. Raises `CorruptFile`."""
    raw = disk.read_file(path)
    frames.check_header(raw, _FILE_TYPE, str(path))
    payloads = [record.payload for record in frames.decode_all(raw, str(path), may_be_torn=False)]
    if len(payloads) < 2 or payloads[-1] != struct.pack(">Q", len(payloads) - 2):
        raise CorruptFile(f"{path} is incomplete")
    index, term = _INDEX_AND_TERM.unpack(payloads[0])
    return SnapshotFile(index, term, payloads[1:-1])
