"""WAL recovery after crashes and disk corruption."""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from discovery.raft.storage import wal as wal_module
from discovery.raft.storage.frames import CorruptFile
from discovery.raft.storage.wal import Entry, WriteAheadLog


@pytest.fixture(autouse=True)
def no_preallocation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable preallocation, so that a segment ends with its last record."""
    monkeypatch.setattr(wal_module, "_PREALLOCATE_BYTES", 0)


def write_entries(directory: Path, count: int, *, syncs_each_entry: bool = True) -> list[Entry]:
    wal = WriteAheadLog(directory)
    wal.set_term(1, "a")
    entries = []
    for index in range(1, count + 1):
        entry = (b"command %d" % index, index, 1)
        wal.append(*entry)
        entries.append(entry)
        if syncs_each_entry:
            wal.sync_now()
    wal.sync_now()
    wal.close()
    return entries


def read_entries(directory: Path, snapshot_index: int = 0, snapshot_term: int = 0) -> list[Entry]:
    wal = WriteAheadLog(directory, snapshot_index=snapshot_index, snapshot_term=snapshot_term)
    try:
        return wal.entries
    finally:
        wal.close()


def last_segment(directory: Path) -> Path:
    return sorted(directory.glob("journal-*"))[-1]


def test_entries_term_and_vote_survive_reopening(tmp_path: Path) -> None:
    entries = write_entries(tmp_path, 50)
    wal = WriteAheadLog(tmp_path)
    assert wal.entries == entries
    assert (wal.term, wal.vote) == (1, "a")
    wal.close()


def test_tail_torn_at_any_byte_is_truncated_and_can_be_appended_to(tmp_path: Path) -> None:
    entries = write_entries(tmp_path, 6)
    original_content = last_segment(tmp_path).read_bytes()
    end_offsets_bytes = [original_content.find(b"command %d" % n) + len(b"command %d" % n) for n in range(1, 7)]
    for length_bytes in range(end_offsets_bytes[2], len(original_content)):
        last_segment(tmp_path).write_bytes(original_content[:length_bytes])
        intact_count = sum(end_offset_bytes <= length_bytes for end_offset_bytes in end_offsets_bytes)
        wal = WriteAheadLog(tmp_path)
        assert wal.entries == entries[:intact_count], length_bytes
        wal.append(b"after", intact_count + 1, 1)
        wal.sync_now()
        wal.close()
        assert read_entries(tmp_path) == [*entries[:intact_count], (b"after", intact_count + 1, 1)]


def test_preallocated_zeros_are_not_a_torn_tail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(wal_module, "_PREALLOCATE_BYTES", 5000)
    entries = write_entries(tmp_path, 3)
    assert last_segment(tmp_path).stat().st_size > 5000
    wal = WriteAheadLog(tmp_path)
    wal.append(b"after", 4, 1)
    wal.sync_now()
    wal.rotate()
    wal.close()
    assert read_entries(tmp_path) == [*entries, (b"after", 4, 1)]
    assert "torn" not in caplog.text
    assert min(tmp_path.glob("journal-*")).stat().st_size < 5000


def test_reset_discards_earlier_entries(tmp_path: Path) -> None:
    write_entries(tmp_path, 5)
    wal = WriteAheadLog(tmp_path)
    wal.reset(100, 7)
    wal.append(b"after", 101, 8)
    wal.sync_now()
    wal.close()
    assert len(list(tmp_path.glob("journal-*"))) == 1
    assert read_entries(tmp_path, snapshot_index=100, snapshot_term=7)[1:] == [(b"after", 101, 8)]


def test_entries_conflicting_with_the_snapshot_are_discarded_without_a_reset_record(tmp_path: Path) -> None:
    write_entries(tmp_path, 8)
    assert read_entries(tmp_path, snapshot_index=5, snapshot_term=9)[1:] == []
    assert read_entries(tmp_path, snapshot_index=5, snapshot_term=9)[1:] == []


def test_trailing_garbage_is_truncated(tmp_path: Path) -> None:
    entries = write_entries(tmp_path, 3)
    with last_segment(tmp_path).open("ab") as file:
        file.write(random.Random(1).randbytes(5000))
    assert read_entries(tmp_path) == entries


def test_flipped_bit_never_changes_the_recovered_entries(tmp_path: Path) -> None:
    """A flip is reported as corruption, unless it is in the final `synced` record, which is truncated."""
    entries = write_entries(tmp_path, 20)
    original_content = last_segment(tmp_path).read_bytes()
    rng = random.Random(7)
    corruption_count = 0
    for _ in range(1000):
        raw = bytearray(original_content)
        offset_bytes = rng.randrange(len(raw))
        raw[offset_bytes] ^= 1 << rng.randrange(8)
        last_segment(tmp_path).write_bytes(raw)
        try:
            assert read_entries(tmp_path) == entries, offset_bytes
        except CorruptFile:
            corruption_count += 1
    assert corruption_count > 900


def test_unsynced_group_may_be_torn_in_the_middle(tmp_path: Path) -> None:
    """A power failure may persist a group's later sectors but not its earlier ones. The group was unacknowledged."""
    write_entries(tmp_path, 20, syncs_each_entry=False)
    raw = bytearray(last_segment(tmp_path).read_bytes()[: -wal_module._SYNCED_BYTES])
    offset_bytes = raw.find(b"command 5")
    raw[offset_bytes : offset_bytes + 5] = bytes(5)
    last_segment(tmp_path).write_bytes(raw)
    assert len(read_entries(tmp_path)) == 4


def test_missing_segment_is_corruption(tmp_path: Path) -> None:
    wal = WriteAheadLog(tmp_path)
    for index in range(1, 4):
        wal.append(b"x", index, 0)
        wal.sync_now()
        wal.rotate()
    wal.close()
    sorted(tmp_path.glob("journal-*"))[1].unlink()
    with pytest.raises(CorruptFile, match="missing"):
        WriteAheadLog(tmp_path)


def test_torn_older_segment_is_corruption(tmp_path: Path) -> None:
    write_entries(tmp_path, 3)
    wal = WriteAheadLog(tmp_path)
    wal.rotate()
    wal.close()
    first_segment = min(tmp_path.glob("journal-*"))
    first_segment.write_bytes(first_segment.read_bytes()[:-1])
    with pytest.raises(CorruptFile):
        WriteAheadLog(tmp_path)


@pytest.mark.parametrize("length_bytes", range(0, 40, 3))
def test_unfinished_segment_is_removed(tmp_path: Path, length_bytes: int) -> None:
    entries = write_entries(tmp_path, 3)
    wal = WriteAheadLog(tmp_path)
    wal.rotate()
    wal.close()
    newest_segment = last_segment(tmp_path)
    newest_segment.write_bytes(newest_segment.read_bytes()[:length_bytes])
    strip_closed_suffixes(tmp_path)
    assert read_entries(tmp_path) == entries


def strip_closed_suffixes(directory: Path) -> None:
    """Undo the last step of a rotation, as if a power failure had preceded it."""
    for path in directory.glob("journal-*.closed"):
        path.rename(path.with_suffix(""))


def test_missing_snapshot_is_detected_without_later_entries(tmp_path: Path) -> None:
    write_entries(tmp_path, 3)
    wal = WriteAheadLog(tmp_path)
    last_index = wal.entries[-1][1]
    wal.rotate()
    wal.compact(last_index)
    wal.close()
    assert len(list(tmp_path.glob("journal-*"))) == 1
    assert read_entries(tmp_path, last_index, 1)[1:] == []
    with pytest.raises(CorruptFile, match="a snapshot or segment is missing"):
        WriteAheadLog(tmp_path)


def test_missing_segment_is_detected_without_later_entries(tmp_path: Path) -> None:
    write_entries(tmp_path, 3)
    wal = WriteAheadLog(tmp_path)
    wal.rotate()
    wal.close()
    min(tmp_path.glob("journal-*")).unlink()
    with pytest.raises(CorruptFile, match="missing"):
        WriteAheadLog(tmp_path)


@pytest.mark.parametrize("is_emptied", [False, True])
def test_missing_last_segment_is_detected(tmp_path: Path, *, is_emptied: bool) -> None:
    """The last segment holds the latest acknowledged entries, and the log would appear complete without it."""
    write_entries(tmp_path, 3)
    wal = WriteAheadLog(tmp_path)
    wal.rotate()
    wal.set_term(7, "b")
    wal.append(b"acknowledged", 4, 7)
    wal.sync_now()
    wal.close()
    if is_emptied:
        os.truncate(last_segment(tmp_path), 0)
    else:
        last_segment(tmp_path).unlink()
    with pytest.raises(CorruptFile, match="segment after it is missing"):
        WriteAheadLog(tmp_path)


def test_interrupted_rotation_is_completed_on_the_next_start(tmp_path: Path) -> None:
    entries = write_entries(tmp_path, 3)
    wal = WriteAheadLog(tmp_path)
    wal.rotate()
    wal.close()
    strip_closed_suffixes(tmp_path)
    assert read_entries(tmp_path) == entries
    last_segment(tmp_path).unlink()
    with pytest.raises(CorruptFile, match="segment after it is missing"):
        WriteAheadLog(tmp_path)


def test_unfinished_first_segment_is_removed(tmp_path: Path) -> None:
    (tmp_path / "journal-0000000000000001").write_bytes(b"HOST")
    assert read_entries(tmp_path) == []


def test_newer_format_version_is_reported(tmp_path: Path) -> None:
    write_entries(tmp_path, 1)
    raw = bytearray(last_segment(tmp_path).read_bytes())
    raw[11] = 9
    last_segment(tmp_path).write_bytes(raw)
    with pytest.raises(CorruptFile, match="format 9"):
        WriteAheadLog(tmp_path)


def test_truncation_survives_reopening(tmp_path: Path) -> None:
    entries = write_entries(tmp_path, 5)
    wal = WriteAheadLog(tmp_path)
    wal.truncate_from(4)
    wal.append(b"other", 4, 2)
    wal.sync_now()
    wal.close()
    assert read_entries(tmp_path) == [*entries[:3], (b"other", 4, 2)]


def test_entries_after_the_snapshot_survive_reopening(tmp_path: Path) -> None:
    """pysyncobj's own journal discards these entries. In one measurement it lost 50 of 50 acknowledged writes."""
    entries = write_entries(tmp_path, 10)
    assert read_entries(tmp_path, snapshot_index=6, snapshot_term=1)[1:] == entries[6:]
    assert read_entries(tmp_path, snapshot_index=10, snapshot_term=1)[1:] == []


def test_compaction_deletes_only_covered_segments(tmp_path: Path) -> None:
    wal = WriteAheadLog(tmp_path)
    for index in range(1, 10):
        wal.append(b"%d" % index, index, 1)
        wal.sync_now()
        if index % 3 == 0:
            wal.rotate()
    wal.compact(5)
    assert [entry[1] for entry in wal.entries] == [5, 6, 7, 8, 9]
    assert len(list(tmp_path.glob("journal-*"))) == 3
    wal.close()
    assert [entry[1] for entry in read_entries(tmp_path, snapshot_index=5, snapshot_term=1)] == [5, 6, 7, 8, 9]


def test_term_and_vote_survive_rotation_and_compaction(tmp_path: Path) -> None:
    wal = WriteAheadLog(tmp_path)
    wal.set_term(7, "b")
    wal.append(b"x", 1, 7)
    wal.sync_now()
    wal.rotate()
    wal.compact(1)
    wal.close()
    reopened_wal = WriteAheadLog(tmp_path, snapshot_index=1, snapshot_term=7)
    assert (reopened_wal.term, reopened_wal.vote) == (7, "b")
    reopened_wal.close()


@pytest.mark.needs_root
def test_reserve_absorbs_writes_when_the_disk_suddenly_fills(tmp_path: Path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", str(tmp_path)], check=True)
    try:
        entries = write_entries(tmp_path, 3)
        wal = WriteAheadLog(tmp_path)
        with (tmp_path / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(b"x" * 4096)
        entries += [(b"x" * 8000, index, 1) for index in range(4, 9)]
        for entry in entries[3:]:
            wal.append(*entry)
            wal.sync_now()
        wal.close()
        assert read_entries(tmp_path) == entries
        (tmp_path / "filler").unlink()
        WriteAheadLog(tmp_path).close()
        assert (tmp_path / "reserve").exists()
    finally:
        subprocess.run(["umount", "-l", str(tmp_path)], check=True)


def test_batch_is_limited_in_size_but_never_empty(tmp_path: Path) -> None:
    with closing(WriteAheadLog(tmp_path)) as wal:
        for index in range(1, 5):
            wal.append(bytes(1000), index, index + 10)
        terms = [[term for term, _ in wal.batch_from(2, max_bytes)[0]] for max_bytes in (1, 2500, 9000)]
    assert terms == [[12], [12, 13], [12, 13, 14]]


def test_entries_that_replaced_a_conflict_at_the_snapshot_index_are_recovered(tmp_path: Path) -> None:
    write_entries(tmp_path, 4)
    with closing(WriteAheadLog(tmp_path)) as wal:
        wal.truncate_from(3)
        wal.append(b"x", 3, 2)
        wal.append(b"y", 4, 2)
        wal.sync_now()
    with closing(WriteAheadLog(tmp_path, snapshot_index=3, snapshot_term=2)) as wal:
        assert (wal.term, wal.vote, wal.uncompacted_bytes > 0) == (2, None, True)
        wal.rotate()
        wal.compact(3)
    assert read_entries(tmp_path, 3, 2)[1:] == [(b"y", 4, 2)]


def test_entries_appended_after_a_conflicting_snapshot_are_recovered(tmp_path: Path) -> None:
    write_entries(tmp_path, 4)
    with closing(WriteAheadLog(tmp_path, snapshot_index=3, snapshot_term=2)) as wal:
        wal.append(b"y", 4, 2)
        wal.sync_now()
    (tmp_path / "journal-00000000000000ff").touch()
    assert wal_module.exists(tmp_path)
    assert read_entries(tmp_path, 3, 2)[1:] == [(b"y", 4, 2)]


def test_gap_between_entries_is_corruption(tmp_path: Path) -> None:
    with closing(WriteAheadLog(tmp_path)) as wal:
        wal.append(b"x", 1, 1)
        wal.append(b"y", 3, 1)
        wal.sync_now()
    with pytest.raises(CorruptFile):
        read_entries(tmp_path)
