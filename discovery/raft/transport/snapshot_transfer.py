"""Transfer a snapshot file from the leader to a follower in chunks.

Only one chunk is in flight at a time. This limits the load on the network and on both members, and lets heartbeats pass
between chunks. The follower verifies the result like any local snapshot.
"""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass
from pathlib import Path

from discovery import clock
from discovery.errors import DecryptionFailed
from discovery.keyring import NO_KEYS, Keyring
from discovery.raft.storage import snapshot
from discovery.raft.storage.disk import DiskIO
from discovery.raft.storage.frames import CorruptFile
from discovery.raft.transport.messages import CHUNK_BYTES, SnapshotChunk, SnapshotChunkReply

log = logging.getLogger(__name__)

_RESEND_DELAY_S = 1.0


@dataclass
class _Transfer:
    reader: snapshot.SnapshotReader
    index: int
    term: int
    size_bytes: int
    offset_bytes: int = 0
    last_sent_s: float = 0.0


class SnapshotSender:
    """The leader's side of snapshot transfers."""

    def __init__(self, directory: Path, disk: DiskIO, keyring: Keyring = NO_KEYS) -> None:
        self._keyring = keyring
        self._directory = directory
        self._disk = disk
        self._transfers: dict[str, _Transfer] = {}

    def lowest_index(self) -> int | None:
        """Return the index of the oldest snapshot being sent, if any. The log after it must be retained."""
        return min((transfer.index for transfer in self._transfers.values()), default=None)

    def next_chunk(self, id: str, term: int, position: tuple[int, int]) -> SnapshotChunk | None:
        """Return the chunk to send to a follower now, if any. `position` is the latest snapshot's index and term.

        Raises:
            OSError: the snapshot cannot be read.
        """
        transfer = self._transfers.get(id)
        if transfer is None:
            path = snapshot.path_of(self._directory, position[0])
            try:
                reader = snapshot.SnapshotReader(path, self._disk, self._keyring)
            except FileNotFoundError:
                return None  # A newer snapshot has just replaced the file.
            size_bytes = reader.size_bytes
            transfer = self._transfers[id] = _Transfer(reader, *position, size_bytes)
            log.info("%s is too far behind; sending the snapshot at index %d (%d bytes)", id, position[0], size_bytes)
        now_s = clock.monotonic_s()
        if now_s < transfer.last_sent_s + _RESEND_DELAY_S:
            return None
        transfer.last_sent_s = now_s
        try:
            data = transfer.reader.read(CHUNK_BYTES, transfer.offset_bytes)
        except (CorruptFile, DecryptionFailed) as error:  # Keep running: the state in memory may be the only copy.
            log.error("cannot send a snapshot to %s until the next one is taken: %s", id, error)
            if transfer.index != position[0]:
                self.cancel(id)
            return None
        return SnapshotChunk(term, transfer.index, transfer.term, transfer.offset_bytes, transfer.size_bytes, data)

    def acknowledge(self, id: str, reply: SnapshotChunkReply) -> bool:
        """Record a follower's progress, and return whether it has the whole snapshot."""
        transfer = self._transfers.get(id)
        if transfer is None or transfer.index != reply.index or not 0 <= reply.offset_bytes <= transfer.size_bytes:
            return False
        if reply.offset_bytes == transfer.size_bytes:
            self.cancel(id)
            return True
        if reply.offset_bytes != transfer.offset_bytes:
            transfer.offset_bytes, transfer.last_sent_s = reply.offset_bytes, 0.0
        return False

    def cancel(self, id: str) -> None:
        """End the transfer to a follower, if there is one."""
        if transfer := self._transfers.pop(id, None):
            transfer.reader.close()

    def has_transfer(self, id: str) -> bool:
        """Return whether a transfer to a follower has begun."""
        return id in self._transfers

    def retain(self, ids: set[str]) -> None:
        """End the transfers to all followers except `ids`."""
        for id in [id for id in self._transfers if id not in ids]:
            self.cancel(id)


class SnapshotReceiver:
    """The follower's side of a snapshot transfer, which writes the chunks to a temporary file."""

    def __init__(self, directory: Path, disk: DiskIO, keyring: Keyring = NO_KEYS) -> None:
        self._keyring = keyring
        self._directory = directory
        self._disk = disk
        self._fd = -1
        self._transfer_key = (0, 0, 0, 0)
        self._received_bytes = 0
        self._encryptor, self._written_bytes = snapshot.SnapshotEncryptor(None), 0

    @property
    def temp_path(self) -> Path:
        """Return the path of the temporary file."""
        return snapshot.path_of(self._directory, self._transfer_key[0]).with_suffix(".tmp")

    def write_chunk(self, chunk: SnapshotChunk) -> int:
        """Store a chunk, and return the number of bytes received so far. Raises `OSError`."""
        # The key includes the term, because two leaders' files for the same index may differ.
        key = (chunk.index, chunk.snapshot_term, chunk.file_size_bytes, chunk.term)
        if key != self._transfer_key or self._fd < 0:
            self.discard()
            self._transfer_key = key
            self._encryptor, self._written_bytes = snapshot.SnapshotEncryptor(self._keyring.current), 0
            self._fd = self._disk.open(self.temp_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        if (
            chunk.offset_bytes == self._received_bytes
            and self._received_bytes + len(chunk.data) <= chunk.file_size_bytes
        ):
            self._received_bytes += len(chunk.data)
            raw = self._encryptor.update(chunk.data, is_last=self._received_bytes == chunk.file_size_bytes)
            self._written_bytes = self._disk.write_all(self._fd, raw, self._written_bytes)
        return self._received_bytes

    def finish(self) -> snapshot.SnapshotFile:
        """Sync, load and verify the temporary file. This blocks, so call it in a worker thread.

        Raises:
            OSError: a disk operation failed.
            CorruptFile: the temporary file is not a valid snapshot.
        """
        self._disk.fsync(self._fd)
        return snapshot.load_file(self.temp_path, self._disk, self._keyring)

    def publish(self) -> None:
        """Rename the temporary file to this member's latest snapshot. Raises `OSError`."""
        snapshot.publish(self.temp_path, self._directory, self._transfer_key[0], self._disk)
        self._disk.close(self._fd)
        self._fd, self._received_bytes = -1, 0

    def discard(self) -> None:
        """Delete the temporary file."""
        if self._fd >= 0:
            self._disk.close(self._fd)
            self._disk.unlink(self.temp_path)
        self._fd, self._received_bytes = -1, 0
