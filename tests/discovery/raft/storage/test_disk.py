"""Files are synced before anything depends on them, and a full disk loses nothing."""

from __future__ import annotations

import errno
import os
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from discovery.raft.membership.config import Identity, save_identity
from discovery.raft.storage import snapshot
from discovery.raft.storage.disk import DiskIO
from discovery.raft.storage.wal import WriteAheadLog
from discovery.raft.transport.messages import SnapshotChunk
from discovery.raft.transport.snapshot_transfer import SnapshotReceiver


class RecordingDisk(DiskIO):
    """Records the steps that matter in a power failure. The next `fdatasync` raises `error`, if it is set."""

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.error = 0

    def take_steps(self) -> str:
        steps, self.steps = self.steps, []
        return " ".join(steps)

    def write(self, fd: int, raw: bytes | memoryview, offset: int) -> int:
        return super().write(fd, raw[: len(raw) // 2 + 1], offset)

    def fsync(self, fd: int) -> None:
        self.steps.append("sync")

    def fdatasync(self, fd: int) -> None:
        error, self.error = self.error, 0
        if error:
            raise OSError(error, os.strerror(error))
        self.steps.append("sync")

    def sync_directory(self, directory: Path) -> None:
        self.steps.append("sync-directory")

    def rename(self, old: Path, new: Path) -> None:
        self.steps.append("rename")
        super().rename(old, new)

    def unlink(self, path: Path) -> None:
        self.steps.append("unlink")
        super().unlink(path)


def test_file_is_durable_before_its_predecessor_is_removed(tmp_path: Path) -> None:
    disk = RecordingDisk()
    save_identity(tmp_path, Identity("a", 1), disk)
    assert disk.take_steps() == "sync rename sync-directory"
    snapshot.path_of(tmp_path, 1).with_suffix(".tmp").touch()
    snapshot.save(tmp_path, 2, 1, [bytes(snapshot.SYNC_INTERVAL_BYTES), b"x"], disk)
    assert disk.take_steps() == "sync sync rename sync-directory"
    receiver, raw = SnapshotReceiver(tmp_path, disk), b"".join(snapshot.encode_file(3, 1, []))
    receiver.write_chunk(SnapshotChunk(1, 3, 1, 0, len(raw), raw))
    receiver.finish()
    receiver.publish()
    assert disk.take_steps() == "sync rename sync-directory unlink"
    assert snapshot.path_of(tmp_path, 3).stat().st_mode & 0o077 == 0


async def test_every_step_of_the_log_is_durable_before_the_next(tmp_path: Path) -> None:
    disk = RecordingDisk()
    with closing(WriteAheadLog(tmp_path, disk=disk)) as wal:
        assert disk.take_steps() == "sync sync-directory"
        wal.set_term(1, "a")
        wal.append(b"x", 1, 1)
        await wal.sync()
        assert disk.take_steps() == "sync sync"
        wal.rotate()
        assert disk.take_steps() == "sync sync sync-directory rename sync-directory"
        wal.compact(1)
        assert disk.take_steps() == "unlink sync-directory"
    WriteAheadLog(tmp_path, snapshot_index=1, snapshot_term=1, disk=disk).close()
    assert disk.take_steps() == "sync sync-directory"


def test_reserve_is_spent_only_on_a_full_disk_and_a_failed_rotation_loses_nothing(tmp_path: Path) -> None:
    disk = RecordingDisk()
    with closing(WriteAheadLog(tmp_path, disk=disk)) as wal:
        assert (tmp_path / "reserve").stat().st_size > 0
        for index, (error, fails) in enumerate([(errno.EIO, True), (errno.ENOSPC, False), (errno.ENOSPC, True)], 1):
            disk.error = error
            with pytest.raises(OSError) if fails else nullcontext():
                wal.rotate()
            wal.append(b"x", index, 1)
            wal.sync_now()
    with closing(WriteAheadLog(tmp_path)) as wal:
        assert wal.entries == [(b"x", index, 1) for index in (1, 2, 3)]
