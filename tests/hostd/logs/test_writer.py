"""A log survives crashes and power loss at any byte, and chunk boundaries never change its lines."""

from __future__ import annotations

import os
from itertools import accumulate
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hostd.logs import segments
from hostd.logs.reader import LogReader, raw_chunks, start_of_tail
from hostd.logs.segments import RECORD_BYTES, segment_path
from hostd.logs.writer import JobLog
from hostd.types.logs import LogLine
from tests.hostd.logs.support import STEPS_STRATEGY, apply_step, close_leaked_fds
from tests.support.disks import fill, mount_small_disk


def lines_of(directory: Path, from_position: int = 0) -> list[LogLine]:
    reader = LogReader(directory, "j", {}, from_position=from_position)
    try:
        return list(reader.iterate())
    finally:
        reader.close()


def stream_lines(directory: Path, from_position: int = 0) -> list[tuple[int, str]]:
    """Return (stream, text) for each line, without rotation notices."""
    return [
        (line.stream, line.text)
        for line in lines_of(directory, from_position)
        if "dropped by rotation" not in line.text
    ]


def splice(log: JobLog, stream: int, data: bytes) -> None:
    read_fd, write_fd = os.pipe()
    os.set_blocking(read_fd, False)
    os.write(write_fd, data)
    assert log.consume(stream, read_fd, return_data=True) == (len(data), data)
    with pytest.raises(BlockingIOError):
        log.consume(stream, read_fd)
    os.close(write_fd)
    assert log.consume(stream, read_fd) == (0, b"")
    os.close(read_fd)


def test_pipe_output_is_spliced_into_the_log(tmp_path: Path) -> None:
    log = JobLog(tmp_path / "j")
    splice(log, 1, b"one\ntw")
    splice(log, 2, b"error\n")
    splice(log, 1, b"o\n")
    assert stream_lines(log.directory) == [(1, "one"), (2, "error"), (1, "two")]
    assert segment_path(log.directory, 0, "data").read_bytes() == b"one\ntwerror\no\n"
    log.end()


def test_descriptor_that_cannot_be_spliced_is_copied(tmp_path: Path) -> None:
    log = JobLog(tmp_path / "j")
    master_fd, slave_fd = os.openpty()
    os.write(slave_fd, b"typed\n")
    assert log.consume(1, master_fd) == (7, b"typed\r\n")
    pipe_fds = os.pipe()
    os.write(pipe_fds[1], b"more\n")
    assert log.consume(1, pipe_fds[0])[0] == 5
    assert stream_lines(log.directory) == [(1, "typed"), (1, "more")]
    for fd in (master_fd, slave_fd, *pipe_fds):
        os.close(fd)
    log.end()


@pytest.mark.needs_root
def test_pipe_is_drained_on_a_full_disk(tmp_path: Path) -> None:
    with mount_small_disk(tmp_path) as directory:
        log = JobLog(directory / "j")
        splice(log, 1, b"before\n")
        filler_file = fill(directory)
        read_fd, write_fd = os.pipe()
        os.set_blocking(read_fd, False)
        for _ in range(100):
            os.write(write_fd, b"x" * 4095 + b"\n")
            while True:
                try:
                    assert log.consume(1, read_fd)[0] > 0
                except BlockingIOError:
                    break
        filler_file.unlink()
        os.write(write_fd, b"after\n")
        log.consume(1, read_fd)
        lines = [text for _, text in stream_lines(log.directory)]
        assert lines[0] == "before"
        assert lines[-1] == "after"
        assert sum("bytes of output were lost here: No space left" in text for text in lines) == 1
        for fd in (read_fd, write_fd):
            os.close(fd)
        log.end()


def test_idle_log_has_no_files(tmp_path: Path) -> None:
    log = JobLog(tmp_path / "j")
    log.end_stream(1)
    log.end()
    assert not (tmp_path / "j").exists()


class LogModel:
    """A reference model of a log's expected lines."""

    def __init__(self) -> None:
        self.lines: list[tuple[int, str]] = []
        self.stream_text = {1: "", 2: ""}
        self._partial_lines = {1: "", 2: ""}

    def step(self, action: str, stream: int, text: str) -> None:
        if action == "message":
            self.lines.append((0, f"hostd: {text}"))
        elif action == "end" and self._partial_lines[stream]:
            self.lines.append((stream, self._partial_lines[stream]))
            self._partial_lines[stream] = ""
        elif action in ("print", "splice"):
            self.stream_text[stream] += text
            *complete_lines, self._partial_lines[stream] = (self._partial_lines[stream] + text).split("\n")
            self.lines += [(stream, line) for line in complete_lines]


@given(STEPS_STRATEGY, st.sampled_from([100, 300, 1_000_000]))
@settings(max_examples=150, deadline=None)
def test_chunks_kills_and_rotation_never_change_the_lines(
    steps: list[tuple[str, int, str]], segment_bytes: int
) -> None:
    with TemporaryDirectory() as name, close_leaked_fds():
        directory, model = Path(name) / "j", LogModel()
        log, follower = JobLog(directory, segment_bytes=segment_bytes), LogReader(directory, "j", {})
        follower_lines: list[LogLine] = []
        for step in steps:
            model.step(*step)
            log = apply_step(log, *step)
            follower_lines += follower.iterate()
        lines = [line for line in lines_of(directory) if "dropped by rotation" not in line.text]
        actual = [(line.stream, line.text) for line in lines]
        for stream in (0, 1, 2):  # After a rotation, the newest lines remain intact.
            retained_lines = [line for line in actual if line[0] == stream]
            expected = [line for line in model.lines if line[0] == stream]
            assert retained_lines == expected[len(expected) - len(retained_lines) :]
        if segment_bytes == 1_000_000:
            assert actual == model.lines
            assert follower_lines == lines
            for stream in (1, 2):
                raw_output = b"".join(data for stream_id, data in raw_chunks(directory, 10**9) if stream_id == stream)
                assert raw_output.decode() == model.stream_text[stream]
        assert len({line.sequence for line in lines}) == len(lines)
        for number, line in enumerate(lines):
            assert stream_lines(directory, line.sequence) == actual[number + 1 :]
        for count in range(len(actual) if segment_bytes == 1_000_000 else 0):
            assert len(stream_lines(directory, start_of_tail(directory, count))) == count
        log.close()


def write_sample_log(directory: Path) -> list[bytes]:
    log = JobLog(directory)
    chunks = [b"one\n", b"two\nthr", b"oops\n", b"ee\n", b"last\n"]
    for number, chunk in enumerate(chunks):
        log.append(2 if chunk == b"oops\n" else 1, chunk, timestamp=1000.0 + number)
    log.close()
    os.truncate(segment_path(directory, 0, "index"), len(chunks) * RECORD_BYTES)  # remove the KIND_CLOSED record
    return chunks


def reopen_and_read(directory: Path) -> list[tuple[int, str]]:
    """Reopen a log, check that it accepts another line, and return the lines before that one."""
    log = JobLog(directory)
    log.append(1, b"\nafter\n")
    log.close()
    *lines, (stream, text) = stream_lines(directory)
    assert (stream, text) == (1, "after")
    return lines


@pytest.mark.parametrize("cut_bytes", range(3 * RECORD_BYTES + 1))
def test_truncated_index_loses_no_data(tmp_path: Path, cut_bytes: int) -> None:
    chunks = write_sample_log(tmp_path / "j")
    index = segment_path(tmp_path / "j", 0, "index")
    os.truncate(index, index.stat().st_size - cut_bytes)
    reopen_and_read(tmp_path / "j")
    assert segment_path(tmp_path / "j", 0, "data").read_bytes().startswith(b"".join(chunks))


@pytest.mark.parametrize("cut_bytes", range(len(b"oops\nee\nlast\n") + 1))
def test_truncated_data_keeps_the_remaining_bytes_and_their_streams(tmp_path: Path, cut_bytes: int) -> None:
    chunks = write_sample_log(tmp_path / "j")
    data = segment_path(tmp_path / "j", 0, "data")
    size_bytes = data.stat().st_size - cut_bytes
    os.truncate(data, size_bytes)
    lines = reopen_and_read(tmp_path / "j")
    expected_text = {1: "", 2: ""}
    for begin, chunk in zip(accumulate(map(len, chunks), initial=0), chunks, strict=False):
        expected_text[2 if chunk == b"oops\n" else 1] += chunk[: max(size_bytes - begin, 0)].decode()
    assert [text for stream, text in lines if stream == 1 and text] == expected_text[1].split()
    assert [text for stream, text in lines if stream == 2] == expected_text[2].split("\n")[:-1]


@pytest.mark.parametrize("offset_bytes", range(RECORD_BYTES))
def test_corrupt_record_is_skipped(tmp_path: Path, offset_bytes: int) -> None:
    write_sample_log(tmp_path / "j")
    index = segment_path(tmp_path / "j", 0, "index")
    for number in (2, 3, 4):
        content = bytearray(index.read_bytes())
        content[number * RECORD_BYTES + offset_bytes] ^= 0xFF
        index.write_bytes(content)
    assert "".join(text for _, text in reopen_and_read(tmp_path / "j")) == "onetwothroopseelast"


def test_zeros_left_by_power_loss_are_truncated_and_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_sample_log(tmp_path / "j")
    data_path = segment_path(tmp_path / "j", 0, "data")
    os.truncate(data_path, data_path.stat().st_size + 5000)
    with segment_path(tmp_path / "j", 0, "index").open("ab") as file:
        file.write(bytes(100))
    old_boot_hash = segments.boot_hash()
    monkeypatch.setattr("hostd.logs.writer.boot_hash", lambda: old_boot_hash ^ 1)
    log = JobLog(tmp_path / "j")
    log.append(1, b"after\n")
    assert [text for _, text in stream_lines(log.directory)] == [
        "one",
        "two",
        "oops",
        "three",
        "last",
        "hostd: the host was restarted before this log was closed: the last output may be missing",
        "after",
    ]
    log.close()
    assert stream_lines(JobLog(tmp_path / "j").directory)[-1] == (1, "after")


def test_crash_during_rotation_loses_nothing(tmp_path: Path) -> None:
    log = JobLog(tmp_path / "j", segment_bytes=1000)
    log.append(1, b"x" * 900 + b"\nunfin")
    first_position = log.position
    for kind in ("index", "data"):  # the states that a crash can leave
        segment_path(log.directory, first_position, kind).touch()
        new_log = JobLog(log.directory, segment_bytes=1000)
    new_log.append(1, b"ished\n" + b"y" * 500 + b"\n")
    assert [text for _, text in stream_lines(log.directory)] == ["x" * 900, "unfinished", "y" * 500]
    new_log.end()
