"""The transfer of a snapshot from the leader to a follower: the file in chunks, one of them in flight at a time.

So a transfer takes little of the network and of either member's turns, and heartbeats go between the chunks. The
follower checks the result like any of its own files. `snapshots` is the caller.
"""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass
from pathlib import Path

from discovery.raft.storage import snapshot
from discovery.raft.storage.disk import Disk
from discovery.raft.transport.messages import CHUNK_BYTES, Chunk, ChunkReply
from discovery.wire import clock

log = logging.getLogger(__name__)

_AGAIN_S = 1.0


@dataclass
class _Sending:
    fd: int
    index: int
    term: int
    size: int
    offset: int = 0
    sent_s: float = 0.0


class Sender:
    """The leader's side."""

    def __init__(self, directory: Path, disk: Disk) -> None:
        self._directory = directory
        self._disk = disk
        self._sending: dict[str, _Sending] = {}

    def lowest_index(self) -> int | None:
        """Return the index of the oldest snapshot in transfer: the log after it is still needed."""
        return min((sending.index for sending in self._sending.values()), default=None)

    def next_chunk(self, id: str, term: int, place: tuple[int, int]) -> Chunk | None:
        """Return the chunk to send to a follower now, if any; `place` is the newest snapshot's index and term.

        Raises:
            OSError: the snapshot cannot be read.
        """
        sending = self._sending.get(id)
        if sending is None:
            path = snapshot.path_of(self._directory, place[0])
            try:
                size = self._disk.size(path)
                sending = _Sending(self._disk.open(path, os.O_RDONLY), *place, size)
            except FileNotFoundError:
                return None  # a newer one has just replaced it
            self._sending[id] = sending
            log.info("%s is too far behind: it gets the snapshot at %d (%d bytes)", id, place[0], size)
        now = clock.monotonic_s()
        if now < sending.sent_s + _AGAIN_S:
            return None
        sending.sent_s = now
        data = self._disk.read(sending.fd, min(CHUNK_BYTES, sending.size - sending.offset), sending.offset)
        return Chunk(term, sending.index, sending.term, sending.offset, sending.size, data)

    def confirmed(self, id: str, reply: ChunkReply) -> bool:
        """Note how much a follower has; return whether it has the whole snapshot now."""
        sending = self._sending.get(id)
        if sending is None or sending.index != reply.index or not 0 <= reply.offset <= sending.size:
            return False
        if reply.offset == sending.size:
            self.forget(id)
            return True
        if reply.offset != sending.offset:
            sending.offset, sending.sent_s = reply.offset, 0.0
        return False

    def forget(self, id: str) -> None:
        """End a transfer."""
        if sending := self._sending.pop(id, None):
            self._disk.close(sending.fd)

    def keep_only(self, ids: set[str]) -> None:
        """End all other transfers."""
        for id in [id for id in self._sending if id not in ids]:
            self.forget(id)


class Receiver:
    """The follower's side: a draft that grows."""

    def __init__(self, directory: Path, disk: Disk) -> None:
        self._directory = directory
        self._disk = disk
        self._fd = -1
        self._place = (0, 0, 0, 0)
        self._offset = 0

    @property
    def draft(self) -> Path:
        """Return the path of the draft."""
        return snapshot.path_of(self._directory, self._place[0]).with_suffix(".draft")

    def take(self, chunk: Chunk) -> int:
        """Store a chunk; return how much of the snapshot is here. Raises `OSError`."""
        place = (chunk.index, chunk.place_term, chunk.size, chunk.term)  # two leaders' files may differ byte by byte
        if place != self._place or self._fd < 0:
            self.forget()
            self._place = place
            self._fd = self._disk.open(self.draft, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        if chunk.offset == self._offset and self._offset + len(chunk.data) <= chunk.size:
            self._offset = self._disk.write_all(self._fd, chunk.data, self._offset)
        return self._offset

    def finish(self) -> snapshot.Snapshot:
        """Sync the draft and read it; runs in a thread.

        Raises:
            OSError: the disk fails.
            Damaged: it is not what the leader had.
        """
        self._disk.fsync(self._fd)
        return snapshot.load_file(self.draft, self._disk)

    def publish(self) -> None:
        """Make it this member's snapshot. Raises `OSError`."""
        snapshot.publish(self.draft, self._directory, self._place[0], self._disk)
        self._disk.close(self._fd)
        self._fd, self._offset = -1, 0

    def forget(self) -> None:
        """Delete the draft."""
        if self._fd >= 0:
            self._disk.close(self._fd)
            self._disk.unlink(self.draft)
        self._fd, self._offset = -1, 0
