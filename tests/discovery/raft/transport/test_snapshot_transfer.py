"""Snapshot transfer while a newer snapshot replaces the file."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from discovery.raft.storage import snapshot
from discovery.raft.storage.disk import DISK, DiskIO
from discovery.raft.transport.messages import SnapshotChunk, SnapshotChunkReply
from discovery.raft.transport.snapshot_transfer import SnapshotReceiver, SnapshotSender
from tests.support.virtual_time import VirtualTimeLoop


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


def test_chunk_is_sent_only_after_progress_or_a_timeout(tmp_path: Path) -> None:
    async def scenario() -> None:
        sender = SnapshotSender(tmp_path, DISK)
        for id, index in (("b", 5), ("c", 9)):
            snapshot.path_of(tmp_path, index).write_bytes(b"abcd")
            assert sender.next_chunk(id, 3, (index, 1)) == SnapshotChunk(3, index, 1, 0, 4, b"abcd")
        for id, index, offset_bytes in (("d", 5, 4), ("b", 9, 4), ("b", 5, 5), ("b", 5, -1), ("b", 5, 0)):
            assert not sender.acknowledge(id, SnapshotChunkReply(3, index, offset_bytes))
            assert sender.next_chunk("b", 3, (9, 1)) is None
        for offset_bytes, wait_s in ((2, 0), (2, 2), (0, 0)):
            assert not sender.acknowledge("b", SnapshotChunkReply(3, 5, offset_bytes))
            await asyncio.sleep(wait_s)
            assert sender.next_chunk("b", 3, (9, 1)) == SnapshotChunk(3, 5, 1, offset_bytes, 4, b"abcd"[offset_bytes:])
        assert sender.lowest_index() == 5
        sender.retain({"c"})
        assert sender.acknowledge("c", SnapshotChunkReply(3, 9, 4))
        assert sender.lowest_index() is None

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_receiver_accepts_only_the_next_chunk_of_the_same_leader(tmp_path: Path) -> None:
    receiver = SnapshotReceiver(tmp_path, DISK)
    chunks = [(1, 0, b"ab"), (1, 0, b"ab"), (1, 3, b"d"), (1, 2, b"cde"), (2, 2, b"CD"), (2, 0, b"A")]
    received = [receiver.write_chunk(SnapshotChunk(term, 5, 1, offset, 4, data)) for term, offset, data in chunks]
    assert (received, receiver.temp_path.read_bytes()) == ([2, 2, 2, 2, 0, 1], b"A")
    receiver.discard()
    assert not list(tmp_path.iterdir())
