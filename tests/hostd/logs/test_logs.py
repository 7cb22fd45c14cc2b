"""Job output is read back complete and in order, across chunks, rotations, restarts and full disks."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostd.logs.lines import LINE_MAX_BYTES
from hostd.logs.logs import LogManager
from hostd.logs.reader import LogReader, raw_chunks
from hostd.types.logs import LogLine
from tests.hostd.logs.support import open_data_files
from tests.support.disks import fill, mount_small_disk
from tests.support.waiting import TIMEOUT_MULTIPLIER


@pytest.fixture
def logs(tmp_path: Path) -> Iterator[LogManager]:
    manager = LogManager(tmp_path / "logs", segment_bytes=4096)
    yield manager
    manager.close()


def read_texts(
    source: LogManager | LogReader, *, from_position: int = 0, lines: int | None = None, stream: int | None = None
) -> list[str]:
    if isinstance(source, LogReader):
        reader = source
    else:
        reader = source.reader("j", {}, from_position=from_position, lines=lines, stream=stream)
    try:
        return [line.text for line in reader.iterate()]
    finally:
        reader.close()


def test_line_written_in_several_chunks_is_one_line(logs: LogManager) -> None:
    log = logs.open("j")
    log.append(1, b"one\ntw")
    log.append(2, b"error\n")
    log.append(1, b"o\nthree\n")
    assert read_texts(logs) == ["one", "error", "two", "three"]


def test_each_line_has_its_stream_time_labels_and_the_position_after_it(logs: LogManager) -> None:
    log = logs.open("j")
    log.append(1, b"out\n", timestamp=5.0)
    log.append(2, b"err\n", timestamp=6.0)
    log.write_message("a note")
    entries = list(logs.reader("j", {"app": "x"}).iterate())
    assert [(line.stream, line.text, line.sequence) for line in entries] == [
        (1, "out", 4),
        (2, "err", 8),
        (0, "hostd: a note", 22),
    ]
    assert [line.timestamp for line in entries[:2]] == [5.0, 6.0]
    assert entries[0].labels == {"app": "x"}


def test_last_line_without_newline_appears_when_the_stream_ends(logs: LogManager) -> None:
    log = logs.open("j")
    log.append(1, b"prompt> ")
    assert read_texts(logs) == []
    log.end_stream(1)
    assert read_texts(logs) == ["prompt> "]
    assert list(raw_chunks(logs.directory("j"), log.position)) == [(1, b"prompt> ")]


def test_raw_chunks_return_every_byte(logs: LogManager) -> None:
    chunks = [b"a\r\nb", b"\xff\x00c\n\n", b"tail"]
    for chunk in chunks:
        logs.open("j").append(1, chunk)
    assert b"".join(data for _, data in raw_chunks(logs.directory("j"), 10**9)) == b"".join(chunks)


def test_raw_chunks_stop_at_the_given_position_and_separate_streams(logs: LogManager) -> None:
    log = logs.open("j")
    log.append(1, b"a\nb\n")
    log.append(2, b"c\n")
    until = log.position
    log.append(1, b"later\n")
    assert list(raw_chunks(logs.directory("j"), until)) == [(1, b"a\nb\n"), (2, b"c\n")]


@pytest.mark.parametrize(("lines", "expected"), [(0, []), (1, ["5"]), (3, ["3", "4", "5"]), (99, list("12345"))])
def test_lines_option_returns_the_newest_lines(logs: LogManager, lines: int, expected: list[str]) -> None:
    logs.open("j").append(1, b"1\n2\n3\n4\n")
    logs.open("j").append(2, b"5\n")
    assert read_texts(logs, lines=lines) == expected


def test_lines_option_counts_only_the_selected_stream(logs: LogManager) -> None:
    log = logs.open("j")
    for number in range(5):
        log.append(1, b"out %d\n" % number)
        log.append(2, b"err %d\n" % number)
    entries = logs.reader("j", {}, lines=2, stream=1).iterate()
    assert [line.text for line in entries if line.stream == 1] == ["out 3", "out 4"]


def test_since_continues_after_a_sequence_number(logs: LogManager) -> None:
    logs.open("j").append(1, b"".join(b"line %d\n" % number for number in range(1, 101)))
    sequences = [line.sequence for line in logs.reader("j", {}).iterate()]
    assert read_texts(logs, from_position=sequences[97]) == ["line 99", "line 100"]
    assert read_texts(logs, from_position=sequences[99]) == []
    assert read_texts(logs, from_position=10**9) == []


def test_since_finds_the_start_of_an_interleaved_line(logs: LogManager) -> None:
    log = logs.open("j")
    for stream, chunk in ((1, b"first\nfo"), (2, b"err\nmore"), (1, b"ob"), (2, b"\n"), (1, b"ar\n")):
        log.append(stream, chunk)
    entries = list(logs.reader("j", {}).iterate())
    assert [line.text for line in entries] == ["first", "err", "more", "foobar"]
    for number, line in enumerate(entries):
        assert read_texts(logs, from_position=line.sequence) == [entry.text for entry in entries[number + 1 :]]


def test_reading_can_start_at_a_time(tmp_path: Path) -> None:
    logs = LogManager(tmp_path / "timed", segment_bytes=40_000)
    log = logs.open("j")
    for second in range(2000):
        log.append(1, b"at %d\n" % second, timestamp=1000.0 + second)
    assert read_texts(reader_at(logs, 2500.0))[:2] == ["at 1500", "at 1501"]
    assert read_texts(reader_at(logs, 999.0))[-1] == "at 1999"
    assert read_texts(reader_at(logs, 9999.0)) == []
    logs.close()


def reader_at(logs: LogManager, start_time_s: float) -> LogReader:
    return logs.reader("j", {}, start_time_s=start_time_s)


def test_rotation_keeps_two_segments_and_reports_dropped_bytes(logs: LogManager) -> None:
    log = logs.open("j")
    for number in range(1000):
        log.append(1, b"line %d\n" % number)
    assert len(list(logs.directory("j").glob("*.data"))) == 2
    assert sum(path.stat().st_size for path in logs.directory("j").iterdir()) <= 2 * 4096 + 100
    entries = list(logs.reader("j", {}).iterate())
    assert entries[0].stream == 0
    assert entries[0].text.startswith(f"hostd: {log.dropped_bytes} bytes dropped by rotation")
    numbers = [int(line.text.split()[1]) for line in entries if line.stream == 1]
    assert numbers == list(range(numbers[0], 1000))
    assert entries[-1].text == "line 999"
    tail = [line for line in logs.reader("j", {}, lines=150, stream=1).iterate() if line.stream == 1]
    assert [line.text for line in tail] == [f"line {number}" for number in range(850, 1000)]


def test_flood_is_reported_once(logs: LogManager) -> None:
    log = logs.open("j")
    notices = set()
    for _ in range(100):
        log.append(1, b"x" * 999 + b"\n")
        notices |= {text for text in read_texts(logs) if "is flooding its log" in text}
    assert len(notices) == 1


def test_line_that_spans_two_segments_is_not_split(logs: LogManager) -> None:
    log = logs.open("j")
    log.append(1, b"x" * 5000)
    log.append(1, b"y\nnext\n")
    assert len(list(logs.directory("j").glob("*.data"))) == 2
    assert read_texts(logs) == ["x" * 5000 + "y", "next"]


def test_line_whose_start_was_dropped_is_skipped(logs: LogManager) -> None:
    log = logs.open("j")
    log.append(1, b"x" * 20_000 + b" the end\nwhole\n")
    assert [text for text in read_texts(logs) if not text.startswith("hostd:")] == ["whole"]


def test_only_lines_over_a_mebibyte_are_split(tmp_path: Path) -> None:
    logs = LogManager(tmp_path / "big")
    sizes_bytes = [LINE_MAX_BYTES, 1, LINE_MAX_BYTES + 1, 5, 3 * LINE_MAX_BYTES, 0]
    for size_bytes in sizes_bytes:
        logs.open("j").append(1, b"x" * size_bytes)
        logs.open("j").append(2, b"between\n")
        logs.open("j").append(1, b"\n")
    entries = [line for line in logs.reader("j", {}).iterate() if line.stream == 1]
    max_bytes = LINE_MAX_BYTES
    assert [len(line.text) for line in entries] == [max_bytes, 1, max_bytes, 1, 5, max_bytes, max_bytes, max_bytes, 0]
    all_lines = list(logs.reader("j", {}).iterate())
    assert len({line.sequence for line in all_lines}) == len(all_lines)
    for number, line in enumerate(all_lines):
        assert read_texts(logs, from_position=line.sequence) == [entry.text for entry in all_lines[number + 1 :]]
    logs.close()


def test_restarted_hostd_continues_an_unfinished_line(logs: LogManager) -> None:
    logs.open("j").append(1, b"one\nunfin")
    new_manager = LogManager(logs.root, segment_bytes=4096)
    new_manager.open("j").append(1, b"ished\n")
    new_manager.open("j").append(1, b"rest")
    new_manager.open("j").end()
    assert [(line.sequence, line.text) for line in new_manager.reader("j", {}).iterate()] == [
        (4, "one"),
        (15, "unfinished"),
        (20, "rest"),
    ]


def test_reader_behind_rotation_is_notified_and_pins_no_disk_space(logs: LogManager) -> None:
    log = logs.open("j")
    log.append(1, b"first\n")
    reader = logs.reader("j", {})
    assert [line.text for line in reader.read()] == ["first"]
    for number in range(2000):
        log.append(1, b"line %d\n" % number)
    pinned_bytes = sum(os.stat(f"/proc/self/fd/{fd}").st_size for fd in open_data_files(logs.directory("j")))
    assert pinned_bytes <= 2 * 4096 + 4096
    entries = list(reader.iterate())
    assert "bytes dropped by rotation" in entries[0].text
    numbers = [int(line.text.split()[1]) for line in entries if line.stream == 1]
    assert numbers == list(range(numbers[0], 2000))
    reader.close()


def test_log_of_an_unknown_job_is_empty(logs: LogManager) -> None:
    assert read_texts(logs) == []
    assert read_texts(logs, lines=5) == []


async def test_follower_receives_old_and_new_lines_until_the_log_ends(logs: LogManager) -> None:
    log = logs.open("j")
    log.append(1, b"old\n")
    received_lines: list[LogLine] = []

    async def follow() -> None:
        async for lines in logs.follow("j", logs.reader("j", {}).read):
            received_lines.extend(lines)

    async with asyncio.timeout(5 * TIMEOUT_MULTIPLIER), asyncio.TaskGroup() as group:
        group.create_task(follow())
        await asyncio.sleep(0)
        for number in range(500):
            log.append(1, b"new %d\n" % number)
            if number % 50 == 0:
                await asyncio.sleep(0)
        logs.end("j")
    assert [line.text for line in received_lines] == ["old", *(f"new {number}" for number in range(500))]


async def test_following_an_ended_log_returns_its_lines(logs: LogManager) -> None:
    logs.open("j").append(1, b"all\n")
    logs.end("j")
    async with asyncio.timeout(5 * TIMEOUT_MULTIPLIER):
        entries = [lines async for lines in logs.follow("j", logs.reader("j", {}).read)]
    assert [line.text for lines in entries for line in lines] == ["all"]


@pytest.mark.needs_root
def test_full_disk_discards_output_and_reports_the_loss(tmp_path: Path) -> None:
    with mount_small_disk(tmp_path) as directory:
        logs = LogManager(directory / "logs", segment_bytes=10_000)
        logs.open("j").append(1, b"before\n")
        filler_file = fill(directory)
        logs.write_message("new", "there is no space for this log's directory")
        for _ in range(200):
            logs.open("j").append(1, b"x" * 99 + b"\n")
        empty_log = logs.open("later")
        empty_log.append(1, b"lost\n")
        filler_file.unlink()
        logs.open("j").append(1, b"after\n")
        empty_log.append(1, b"kept\n")
        assert read_texts(logs)[0] == "before"
        assert read_texts(logs)[-1] == "after"
        assert [text for text in read_texts(logs) if "bytes of output were lost here: No space left" in text]
        assert all(
            text in ("before", "after", "x" * 99) or text.startswith("hostd: ") for text in read_texts(logs)[:-3]
        )
        later_lines = [line.text for line in logs.reader("later", {}).iterate()]
        assert later_lines == ["hostd: 5 bytes of output were lost here: No space left on device", "kept"]
        logs.close()


def test_message_leaves_a_log_open_or_closed_and_reports_its_position(logs: LogManager) -> None:
    writes: list[tuple[str, int]] = []
    logs.on_output = lambda job_id, position: writes.append((job_id, position))
    logs.write_message("j", "a\nb")
    assert logs.get_open("j") is None
    logs.open("j").close()
    log = logs.open("j")
    logs.write_message("j", "c")
    assert (logs.get_open("j"), logs.position("j"), writes) == (log, 20, [("j", 11), ("j", 20)])
    assert read_texts(logs) == ["hostd: a b", "hostd: c"]
    assert not any(path.stat().st_mode & 0o077 for path in (logs.root, *logs.root.rglob("*")))
    logs.remove("j")
    log.append(1, b"late\n")
    (logs.root / "file").touch()
    assert (logs.job_ids(), log.changed.is_set()) == ([], True)


def test_latest_of_the_start_bounds_applies(logs: LogManager) -> None:
    for timestamp in (1, 2, 3):
        logs.open("j").append(1, b"x\n", timestamp)
    for position, time_s, lines in ((4, 2, 2), (2, 3, 2), (2, 2, 1)):
        assert logs.start_position("j", from_position=position, start_time_s=time_s, lines=lines) == 4


def test_output_shares_a_timestamp_only_within_the_next_millisecond(logs: LogManager) -> None:
    for timestamp in (5, 5.0005, 5.5, 4):
        logs.open("j").append(1, b"x\r\n", timestamp)
    assert [(line.text, line.timestamp) for line in logs.reader("j", {}).read_lazily()] == [
        ("x", 5),
        ("x", 5),
        ("x", 5.5),
        ("x", 4),
    ]


def test_slow_rotation_is_not_a_flood_and_readers_count_the_dropped_bytes(
    logs: LogManager, caplog: pytest.LogCaptureFixture
) -> None:
    log = logs.open("j")
    for minute in range(20):
        log.append(1, b"x" * 999 + b"\n", timestamp=60 * minute)
    reader = logs.reader("j", {}, from_position=1000)
    read_texts(reader)
    assert reader.dropped_bytes == log.dropped_bytes - 1000 > 0
    assert (log.position, "flooding" in caplog.text) == (20_000, False)
