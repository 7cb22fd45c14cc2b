"""Snapshots on disk: written to a draft, synced, renamed, the directory synced; only then are older ones deleted.

A snapshot that fails its check is `Damaged`: the log before it is gone, so there is nothing to fall back to.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from discovery.raft.storage import frames
from discovery.raft.storage.disk import DISK, Disk
from discovery.raft.storage.frames import Damaged

_KIND = b"SNP"
_PLACE = struct.Struct(">QQ")
SYNC_BYTES = 256 * 1024
"""How much of a snapshot is written between two syncs: a sync of the log waits for all that is unsynced."""


@dataclass(frozen=True)
class Snapshot:
    """A state as encoded chunks, and its place in the log: the last entry that it contains."""

    index: int
    term: int
    chunks: list[bytes]


def path_of(directory: Path, index: int) -> Path:
    """Return the path of the snapshot at an index."""
    return directory / f"snapshot-{index:016x}"


def written(index: int, term: int, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a snapshot file, part by part."""
    yield frames.header(_KIND) + frames.encode(_PLACE.pack(index, term))
    count = 0
    for chunk in chunks:
        yield frames.encode(chunk)
        count += 1
    yield frames.encode(struct.pack(">Q", count))


def save(directory: Path, index: int, term: int, chunks: Iterable[bytes], disk: Disk = DISK) -> None:
    """Write a snapshot, whole or not at all, then delete older ones.

    Raises:
        OSError: the disk fails; the previous snapshot is untouched.
    """
    draft = path_of(directory, index).with_suffix(".draft")
    try:
        fd = disk.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            end = synced = 0
            for part in written(index, term, chunks):
                end = disk.write_all(fd, part, end)
                if end - synced >= SYNC_BYTES:
                    disk.fdatasync(fd)
                    synced = end
            disk.fsync(fd)
        finally:
            disk.close(fd)
    except BaseException:
        disk.unlink(draft)
        raise
    publish(draft, directory, index, disk)


def publish(draft: Path, directory: Path, index: int, disk: Disk = DISK) -> None:
    """Make a complete and synced draft the snapshot at `index`; delete the others.

    Raises:
        OSError: the disk fails; the previous snapshot is untouched.
    """
    path = path_of(directory, index)
    disk.rename(draft, path)
    disk.sync_directory(directory)
    for name in disk.names(directory, "snapshot-"):
        if name < path.name and not name.endswith(".draft"):
            disk.unlink(directory / name)


def load(directory: Path, disk: Disk = DISK) -> Snapshot | None:
    """Read the newest snapshot; delete drafts of an interrupted `save`. Raises `Damaged`."""
    names = disk.names(directory, "snapshot-")
    for draft in [name for name in names if name.endswith(".draft")]:
        names.remove(draft)
        disk.unlink(directory / draft)
    return load_file(directory / names[-1], disk) if names else None


def load_file(path: Path, disk: Disk = DISK) -> Snapshot:
    """Read one snapshot. Raises `Damaged`."""
    raw = disk.read_file(path)
    frames.check_header(raw, _KIND, str(path))
    payloads = [record.payload for record in frames.decode_all(raw, str(path), may_be_torn=False)]
    if len(payloads) < 2 or payloads[-1] != struct.pack(">Q", len(payloads) - 2):
        raise Damaged(f"{path} is not complete")
    index, term = _PLACE.unpack(payloads[0])
    return Snapshot(index, term, payloads[1:-1])
