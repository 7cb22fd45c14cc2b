"""The index of a log segment: searching, iterating, and torn records."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from hostd.logs.segments import KIND_OUTPUT, RECORD_BYTES, IndexRecord, Segment, drop_segment, segment_path, segments


def write_segment(directory: Path, *positions: int | None) -> closing[Segment]:
    """Write positions 100 to 110. A record's timestamp is its number, and `None` is a torn record."""
    records = [
        b"x" * RECORD_BYTES if position is None else IndexRecord(number, position, 1, KIND_OUTPUT, 0).pack()
        for number, position in enumerate(positions)
    ]
    segment_path(directory, 100, "data").write_bytes(b"0123456789")
    segment_path(directory, 100, "index").write_bytes(b"".join(records) + b"partial")
    return closing(Segment.open(directory, 100))


def test_find_includes_the_position_and_excludes_the_timestamp(tmp_path: Path) -> None:
    with write_segment(tmp_path, 100, 103, 103, 107) as segment:
        assert [segment.find(position) for position in (99, 102, 103, 106, 107, 200)] == [0, 0, 2, 2, 3, 3]
        assert [segment.find(200, timestamp_us=time_us) for time_us in range(5)] == [0, 0, 1, 2, 3]
    with write_segment(tmp_path, 100, None, 107) as segment:
        assert segment.find(105) == 0


def test_chunks_skip_empty_and_torn_records(tmp_path: Path) -> None:
    with write_segment(tmp_path, 100, *[103] * 1100, None, 107) as segment:
        for start, stop, expected in (
            (100, 110, [(0, b"012"), (1100, b"3456"), (1102, b"789")]),
            (103, 107, [(1100, b"3456")]),
            (104, 106, [(1100, b"45")]),
            (110, 110, []),
        ):
            chunks = segment.chunks(start, stop)
            assert [(number, segment.read(chunk.start, chunk.end)) for number, chunk in chunks] == expected
        newest_first = [(chunk.start, chunk.end, chunk.record.timestamp_us) for chunk in segment.chunks_reversed(107)]
        assert newest_first == [(103, 107, 1100), (100, 103, 0)]


def test_dropped_segment_is_freed_while_it_is_open(tmp_path: Path) -> None:
    other_files = {tmp_path / "notes.data", tmp_path / "123.json"}
    for path in other_files:
        path.touch()
    with write_segment(tmp_path, 100) as segment:
        assert (segments(tmp_path), segment.end) == ([100], 110)
        for _ in range(2):
            drop_segment(tmp_path, 100)
        assert (segment.read(100, 110), set(tmp_path.iterdir())) == (b"", other_files)
