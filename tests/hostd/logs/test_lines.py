"""Line assembly around gaps and at the maximum line length."""

from __future__ import annotations

import pytest

from hostd.logs.lines import LINE_MAX_BYTES, LineAssembler, LogFragment
from hostd.logs.segments import KIND_DROPPED, KIND_MIDLINE, KIND_OUTPUT, KIND_SKIPPED


def feed_output(assembler: LineAssembler, data: bytes, stream: int = 1) -> bytes:
    return b"".join(block.data for block in assembler.feed(LogFragment(stream, KIND_OUTPUT, 0, 0, len(data), data)))


@pytest.mark.parametrize(
    ("chunks", "expected"),
    [
        ([b"\nx\n"], b"x\n"),
        ([b"abc\nx\n"], b"x\n"),
        ([b"abc", b"\nx\n"], b"x\n"),
        ([b"a", b"b", b"cde", b"f\n"], b"def\n"),
        ([b"abcd\n"], b"d\n"),
    ],
)
def test_line_without_a_start_is_skipped_up_to_the_maximum_length(chunks: list[bytes], expected: bytes) -> None:
    assembler = LineAssembler()
    assert not list(assembler.feed(LogFragment(1, KIND_SKIPPED, 0, 3, LINE_MAX_BYTES, b"")))
    assert feed_output(assembler, b"other\n", stream=2) == b"other\n"
    assert b"".join(feed_output(assembler, chunk) for chunk in chunks) == expected
    assert feed_output(assembler, b"next\n") == b"next\n"


def test_no_line_continues_across_dropped_output() -> None:
    assembler = LineAssembler()
    feed_output(assembler, b"unfinished")
    assert not list(assembler.feed(LogFragment(2, KIND_MIDLINE, 0, 10, 10, b"")))
    (notice,) = assembler.feed(LogFragment(0, KIND_DROPPED, 0, 10, 30, b""))
    assert (notice.end, notice.data[:15]) == (30, b"hostd: 20 bytes")
    assert [feed_output(assembler, b"new\n", stream) for stream in (1, 2)] == [b"new\n"] * 2
