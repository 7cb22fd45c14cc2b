"""Snapshot files.

A snapshot is written to a temporary file, synced and renamed. Older snapshots are deleted only after the directory has
been synced. An invalid snapshot raises `CorruptFile`. There is no fallback, because the log that it covers has been
deleted.

If the node has a key, the file's plaintext is cut into blocks of a fixed size, and each is encrypted as one record of
an outer file. Each member has its own key, so a leader sends the plaintext over TLS, and can read it at any offset.
"""

from __future__ import annotations

import math
import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from discovery.keyring import NO_KEYS, OVERHEAD_BYTES, DataKey, Keyring, key_id_of
from discovery.raft.storage import frames
from discovery.raft.storage.disk import DISK, DiskIO
from discovery.raft.storage.frames import CorruptFile

_FILE_TYPE, _ENCRYPTED_FILE_TYPE = b"SNP", b"SNE"
_ENCRYPTED_HEADER = frames.header(_ENCRYPTED_FILE_TYPE)
_BLOCK_BYTES = 64 * 1024
_BLOCK_OVERHEAD_BYTES = len(frames.encode(bytes(OVERHEAD_BYTES)))
_STORED_BLOCK_BYTES = _BLOCK_BYTES + _BLOCK_OVERHEAD_BYTES
_INDEX_AND_TERM = struct.Struct(">QQ")
SYNC_INTERVAL_BYTES = 256 * 1024
"""Bytes written between syncs of a snapshot. A WAL sync has to wait for unsynced snapshot data, so this is small."""


@dataclass(frozen=True)
class SnapshotFile:
    """A snapshot's encoded chunks, and the index and term of the last entry that it covers."""

    index: int
    term: int
    chunks: list[bytes]


class SnapshotEncryptor:
    """Converts a snapshot's plaintext to the bytes of its file. Without a key, they are the same."""

    def __init__(self, key: DataKey | None) -> None:
        self._key = key
        self._buffer = bytearray()
        self._block_count = 0

    def update(self, plaintext: bytes, *, is_last: bool = False) -> bytes:
        """Return the next bytes of the file."""
        if self._key is None:
            return plaintext
        self._buffer += plaintext
        parts = []
        while len(self._buffer) >= _BLOCK_BYTES or (is_last and self._buffer):
            if not self._block_count:
                parts.append(_ENCRYPTED_HEADER)
            block = bytes(self._buffer[:_BLOCK_BYTES])
            del self._buffer[:_BLOCK_BYTES]
            parts.append(frames.encode(self._key.encrypt(block, _block_context(self._block_count))))
            self._block_count += 1
        return b"".join(parts)


class SnapshotReader:
    """Reads the plaintext of a snapshot file, which has `size_bytes`. The file may be deleted or replaced meanwhile.

    Its methods raise `OSError`, `CorruptFile`, `KeyUnavailable` or `DecryptionFailed`.
    """

    def __init__(self, path: Path, disk: DiskIO, keyring: Keyring) -> None:
        self._path = path
        self._disk = disk
        self._keyring = keyring
        self.size_bytes = disk.size_bytes(path)
        self._fd = disk.open(path, os.O_RDONLY)
        try:
            self._is_encrypted = disk.read(self._fd, frames.HEADER_BYTES, 0) == _ENCRYPTED_HEADER
        except OSError:
            self.close()
            raise
        if self._is_encrypted:
            body_bytes = self.size_bytes - frames.HEADER_BYTES
            self.size_bytes = body_bytes - _BLOCK_OVERHEAD_BYTES * math.ceil(body_bytes / _STORED_BLOCK_BYTES)

    def close(self) -> None:
        self._disk.close(self._fd)

    def key_id(self) -> str:
        """Return the ID of the file's key, or an empty string if it is plaintext."""
        return key_id_of(self._ciphertext(0)) if self._is_encrypted else ""

    def read(self, max_bytes: int, offset_bytes: int) -> bytes:
        """Return up to `max_bytes` of the plaintext."""
        size_bytes = min(max_bytes, self.size_bytes - offset_bytes)
        if not self._is_encrypted:
            return self._disk.read(self._fd, size_bytes, offset_bytes)
        first_number, skipped_bytes = divmod(offset_bytes, _BLOCK_BYTES)
        blocks = [
            self._keyring.decrypt(self._ciphertext(number), _block_context(number), self._path)
            for number in range(first_number, math.ceil((offset_bytes + size_bytes) / _BLOCK_BYTES))
        ]
        return b"".join(blocks)[skipped_bytes : skipped_bytes + size_bytes]

    def _ciphertext(self, number: int) -> bytes:
        offset_bytes = frames.HEADER_BYTES + number * _STORED_BLOCK_BYTES
        record = frames.decode_at(self._disk.read(self._fd, _STORED_BLOCK_BYTES, offset_bytes), 0)
        if record is None:
            raise CorruptFile(f"{self._path} is corrupt at byte {offset_bytes}")
        return record.payload


def _block_context(number: int) -> bytes:
    return _ENCRYPTED_FILE_TYPE + struct.pack(">Q", number)


def needs_reencryption(directory: Path, disk: DiskIO, keyring: Keyring) -> bool:
    """Return whether a snapshot in the directory lacks the current key. Raises `OSError`."""
    for name in disk.list_names(directory, "snapshot-"):
        if not name.endswith(".tmp"):
            with closing(SnapshotReader(directory / name, disk, keyring)) as reader:
                try:
                    if reader.key_id() != keyring.current_id:
                        return True
                except CorruptFile:
                    return True
    return False


def path_of(directory: Path, index: int) -> Path:
    """Return the path of the snapshot at an index."""
    return directory / f"snapshot-{index:016x}"


def encode_file(index: int, term: int, chunks: Iterable[bytes], keyring: Keyring = NO_KEYS) -> Iterator[bytes]:
    """Yield the bytes of a snapshot file in pieces, some of which may be empty."""
    encryptor = SnapshotEncryptor(keyring.current)
    yield encryptor.update(frames.header(_FILE_TYPE) + frames.encode(_INDEX_AND_TERM.pack(index, term)))
    chunk_count = 0
    for chunk in chunks:
        yield encryptor.update(frames.encode(chunk))
        chunk_count += 1
    yield encryptor.update(frames.encode(struct.pack(">Q", chunk_count)), is_last=True)


def save(
    directory: Path, index: int, term: int, chunks: Iterable[bytes], disk: DiskIO = DISK, keyring: Keyring = NO_KEYS
) -> None:
    """Write a snapshot atomically, then delete older ones.

    Raises:
        OSError: a disk operation failed. The previous snapshot is intact.
    """
    temp_path = path_of(directory, index).with_suffix(".tmp")
    try:
        fd = disk.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            written_bytes = synced_bytes = 0
            for part in encode_file(index, term, chunks, keyring):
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


def load(directory: Path, disk: DiskIO = DISK, keyring: Keyring = NO_KEYS) -> SnapshotFile | None:
    """Load the latest snapshot, if any, and delete leftover temporary files. Raises as `load_file` does."""
    names = disk.list_names(directory, "snapshot-")
    for temp_name in [name for name in names if name.endswith(".tmp")]:
        names.remove(temp_name)
        disk.unlink(directory / temp_name)
    return load_file(directory / names[-1], disk, keyring) if names else None


def load_file(path: Path, disk: DiskIO = DISK, keyring: Keyring = NO_KEYS) -> SnapshotFile:
    """Load and verify one snapshot file. Raises `CorruptFile`, `KeyUnavailable` or `DecryptionFailed`."""
    raw = disk.read_file(path)
    if raw.startswith(_ENCRYPTED_HEADER):
        blocks = enumerate(frames.decode_all(raw, str(path), may_be_torn=False))
        raw = b"".join(keyring.decrypt(block.payload, _block_context(number), path) for number, block in blocks)
    frames.check_header(raw, _FILE_TYPE, str(path))
    payloads = [record.payload for record in frames.decode_all(raw, str(path), may_be_torn=False)]
    if len(payloads) < 2 or payloads[-1] != struct.pack(">Q", len(payloads) - 2):
        raise CorruptFile(f"{path} is incomplete")
    index, term = _INDEX_AND_TERM.unpack(payloads[0])
    return SnapshotFile(index, term, payloads[1:-1])
