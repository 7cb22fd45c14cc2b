"""Snapshot transfer while a newer snapshot replaces the file."""

from __future__ import annotations

from pathlib import Path

import pytest

from discovery.raft.storage import snapshot
from discovery.raft.storage.disk import DISK, DiskIO
from discovery.raft.transport.snapshot_transfer import SnapshotReceiver, SnapshotSender


class ReplacingDisk(DiskIO):
    """A disk that replaces the snapshot with a newer one at a chosen stage of the transfer."""

    def __init__(self, directory: Path, stage: str) -> None:
        self._directory = directory
        self._stage = stage

    def _replace(self, stage: str) -> None:
        if self._stage == stage:
            self._stage = ""
            snapshot.save(self._directory, 9, 2, [b"newer" * 100])

    def size_bytes(self, path: Path) -> int:
        self._replace("before stat")
        size_bytes = super().size_bytes(path)
        self._replace("before open")
        return size_bytes

    def read(self, fd: int, count: int, offset: int) -> bytes:
        self._replace("before read")
        return super().read(fd, count, offset)


@pytest.mark.parametrize("stage", ["before stat", "before open", "before read"])
def test_transfer_succeeds_if_the_snapshot_is_replaced(tmp_path: Path, stage: str) -> None:
    leader_dir, follower_dir = tmp_path / "leader", tmp_path / "follower"
    leader_dir.mkdir()
    follower_dir.mkdir()
    snapshot.save(leader_dir, 5, 1, [b"old" * 100])
    sender, receiver = (
        SnapshotSender(leader_dir, ReplacingDisk(leader_dir, stage)),
        SnapshotReceiver(follower_dir, DISK),
    )
    chunk = sender.next_chunk("b", 3, (5, 1))
    if stage == "before read":
        assert chunk is not None, "an open file stays readable after it is deleted"
        assert chunk.index == 5
    else:
        assert chunk is None
        chunk = sender.next_chunk("b", 3, (9, 2))
        assert chunk is not None
        assert chunk.index == 9
    assert receiver.write_chunk(chunk) == chunk.file_size_bytes
    assert receiver.finish().chunks == [b"old" * 100 if chunk.index == 5 else b"newer" * 100]
    sender.retain(set())
    receiver.discard()
