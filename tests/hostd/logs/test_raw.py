"""A client assembles the same lines from raw frames as the server does, even if rotation interrupts the stream."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.wire.errors import Internal
from discovery.wire.http.filepart import FilePart
from hostd.logs import raw
from hostd.logs.lines import LineAssembler, LineBlock, LogFragment
from hostd.logs.raw import FrameReader, decode
from hostd.logs.reader import LogReader, raw_chunks
from hostd.logs.segments import (
    KIND_CLOSED,
    KIND_DROPPED,
    KIND_LINE_PREFIX,
    KIND_MIDLINE,
    KIND_NEWLINE,
    KIND_OUTPUT,
    KIND_SKIPPED,
    drop_segment,
    segments,
)
from hostd.logs.writer import JobLog
from tests.hostd.logs.support import STEPS_STRATEGY, apply_step, close_leaked_fds, open_data_files


@pytest.fixture(autouse=True)
def small_sendfile_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raw, "_SENDFILE_MIN_BYTES", 20)
    monkeypatch.setattr(raw, "_SENDFILE_MAX_BYTES", 50)
    monkeypatch.setattr(raw, "_BLOCK_BYTES", 30)


def wire_bytes(part: bytes | FilePart) -> bytes:
    """Return the bytes that the client would receive."""
    if isinstance(part, bytes):
        return part
    data = os.pread(part.file.fileno(), part.size_bytes, part.offset_bytes)
    end = part.trailer(len(data))
    assert len(data) + len(end) == part.size_bytes + part.trailer_bytes
    return part.head + data + end


def read_frames(directory: Path, from_position: int = 0, stream: int | None = None) -> Iterator[bytes]:
    reader = FrameReader(directory, from_position, stream=stream)
    while part := reader.read():
        yield wire_bytes(part)
    reader.close()


def split_lines(blocks: list[LineBlock]) -> list[tuple[int, bytes]]:
    return [(block.stream, line) for block in blocks for line in block.data.splitlines(keepends=True)]


def assemble_blocks(received: Iterator[bytes]) -> list[LineBlock]:
    assembler = LineAssembler()
    return [block for fragment in decode(received) for block in assembler.feed(fragment)]


def read_blocks(directory: Path, from_position: int) -> list[LineBlock]:
    reader, received = LogReader(directory, "j", {}, from_position=from_position), list[LineBlock]()
    while blocks := reader.blocks():
        received += blocks
    reader.close()
    return received


@given(STEPS_STRATEGY, st.sampled_from([100, 300, 1_000_000]), st.integers(0, 300), st.sampled_from([None, 1, 2]))
@settings(max_examples=200, deadline=None)
def test_client_and_server_assemble_the_same_lines(
    steps: list[tuple[str, int, str]], segment_bytes: int, from_position: int, stream: int | None
) -> None:
    with TemporaryDirectory() as name, close_leaked_fds():
        directory = Path(name) / "j"
        log = JobLog(directory, segment_bytes=segment_bytes)
        for step in steps:
            log = apply_step(log, *step)
        from_position = min(from_position, log.position)
        expected = [line for line in split_lines(read_blocks(directory, from_position)) if stream in (None, line[0])]
        received = assemble_blocks(read_frames(directory, from_position, stream))
        assert [line for line in split_lines(received) if stream in (None, line[0])] == expected
        if segment_bytes == 1_000_000:
            output = [
                (fragment.stream, fragment.data)
                for fragment in decode(read_frames(directory))
                if fragment.kind == KIND_OUTPUT
            ]
            for stream_id in (0, 1, 2):
                stream_bytes = b"".join(data for number, data in raw_chunks(directory, 10**9) if number == stream_id)
                assert b"".join(data for number, data in output if number == stream_id) == stream_bytes
        log.close()


@given(st.integers(1, 60))
@settings(max_examples=60, deadline=None)
def test_frames_can_arrive_in_parts_of_any_size(part_bytes: int) -> None:
    with TemporaryDirectory() as name:
        log = JobLog(Path(name) / "j")
        for number in range(20):
            log.append(1 + number % 2, b"line %d\n" % number * number, timestamp=float(number))
        encoded_log = b"".join(read_frames(log.directory)) + raw.KEEPALIVE_FRAME
        fragments = list(
            decode(
                encoded_log[offset_bytes : offset_bytes + part_bytes]
                for offset_bytes in range(0, len(encoded_log), part_bytes)
            )
        )
        assert fragments[-1] == LogFragment(0, KIND_CLOSED, 0.0, 0, 0, b"")
        assert [(fragment.start, fragment.end, fragment.timestamp) for fragment in fragments[:-1]] == [
            (fragment.end - len(fragment.data), fragment.end, fragment.timestamp) for fragment in fragments[:-1]
        ]
        assert fragments[-2].end == log.position
        assert {fragment.timestamp for fragment in fragments[:-1]} == {float(number) for number in range(1, 20)}
        log.end()


def test_truncated_stream_is_an_error() -> None:
    with pytest.raises(Internal):
        list(decode([raw.KEEPALIVE_FRAME, raw.KEEPALIVE_FRAME[:-1]]))


def test_bytes_rotated_away_during_a_send_are_reported_as_dropped(tmp_path: Path) -> None:
    log = JobLog(tmp_path / "j", segment_bytes=200)
    log.append(1, b"0123456\n" * 10, timestamp=1.0)
    reader = FrameReader(log.directory, 0)
    head = wire_bytes(reader.read())  # The first read of a segment always copies one block.
    part = reader.read()
    assert isinstance(part, FilePart)
    assert part.size_bytes == 50
    sent_data = os.pread(part.file.fileno(), 20, part.offset_bytes)
    while len(segments(log.directory)) < 2 or segments(log.directory)[0] == 0:
        log.append(1, b"after 1\n", timestamp=2.0)
    drop_segment(log.directory, 0)
    received = [head, part.head + sent_data + part.trailer(20)]
    while part := reader.read():
        received.append(wire_bytes(part))
    fragments = list(decode(received))
    assert (fragments[1].data, fragments[1].start, fragments[1].end) == (sent_data, 30, 50)
    assert (fragments[2].kind, fragments[2].start, fragments[2].end) == (KIND_DROPPED, 50, segments(log.directory)[0])
    assert b"".join(fragment.data for fragment in fragments[3:]).endswith(b"after 1\n")
    reader.close()
    log.end()


def test_no_files_stay_open_at_the_end_of_the_log(tmp_path: Path) -> None:
    log = JobLog(tmp_path / "j")
    log.append(1, b"x" * 1000 + b"\n")
    log.close()
    reader = FrameReader(log.directory, 0)
    while part := reader.read():
        wire_bytes(part)
    assert not open_data_files(log.directory)


def test_fragments_keep_their_positions_and_timestamps() -> None:
    fragments = [
        LogFragment(2, KIND_OUTPUT, 1.5, 10, 13, b"abc"),
        LogFragment(1, KIND_NEWLINE, 2.25, 13, 14, b"\n"),
        LogFragment(1, KIND_LINE_PREFIX, 3.0, 14, 14, b"earlier"),
        *(LogFragment(1, kind, 4.0, 14, 99, b"") for kind in (KIND_DROPPED, KIND_SKIPPED, KIND_MIDLINE)),
    ]
    assert list(decode(map(raw.encode, fragments))) == fragments
