from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.raft.storage import snapshot
from discovery.raft.storage.frames import CorruptFile


def test_new_snapshot_replaces_older_ones(tmp_path: Path) -> None:
    snapshot.save(tmp_path, 5, 1, [b"old"])
    snapshot.save(tmp_path, 300, 2, [b"one", b"two"])
    assert snapshot.load(tmp_path) == snapshot.SnapshotFile(300, 2, [b"one", b"two"])
    assert len(list(tmp_path.iterdir())) == 1


def test_temporary_file_left_by_a_crash_is_ignored_and_removed(tmp_path: Path) -> None:
    snapshot.save(tmp_path, 5, 1, [b"old"])
    (tmp_path / "snapshot-0000000000000009.tmp").write_bytes(b"half")
    snapshot_file = snapshot.load(tmp_path)
    assert snapshot_file is not None
    assert snapshot_file.index == 5
    assert len(list(tmp_path.iterdir())) == 1


def test_failed_save_preserves_the_previous_snapshot(tmp_path: Path) -> None:
    snapshot.save(tmp_path, 5, 1, [b"old"])

    def chunks() -> Iterator[bytes]:
        yield b"new"
        raise OSError(28, "No space left on device")

    with pytest.raises(OSError):
        snapshot.save(tmp_path, 6, 1, chunks())
    snapshot_file = snapshot.load(tmp_path)
    assert snapshot_file is not None
    assert snapshot_file.index == 5


def test_bit_flips_and_truncation_are_detected(tmp_path: Path) -> None:
    snapshot.save(tmp_path, 5, 1, [b"x" * 300, b"y" * 300])
    path = tmp_path / "snapshot-0000000000000005"
    original_content = path.read_bytes()
    rng = random.Random(3)
    for _ in range(300):
        raw = bytearray(original_content)
        raw[rng.randrange(len(raw))] ^= 1 << rng.randrange(8)
        path.write_bytes(raw)
        with pytest.raises(CorruptFile):
            snapshot.load(tmp_path)
    for length_bytes in range(0, len(original_content), 7):
        path.write_bytes(original_content[:length_bytes])
        with pytest.raises(CorruptFile):
            snapshot.load(tmp_path)
