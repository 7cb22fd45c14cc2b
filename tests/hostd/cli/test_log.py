"""The query that `hostd log` sends, and how it prints the response."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator

import pytest
from starlette.responses import Response

from discovery import clock
from discovery.wire.errors import Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.logs.lines import LogFragment
from hostd.logs.raw import encode
from hostd.logs.segments import KIND_OUTPUT
from hostd.types.logs import LogLine
from tests.hostd.cli.support import event_stream
from tests.hostd.stand_in import StandInNode


def frame(stream: int, start: int, data: bytes) -> bytes:
    return encode(LogFragment(stream, KIND_OUTPUT, 1.5, start, start + len(data), data))


async def printed(node: StandInNode, options: str, *, is_tty: bool = False) -> tuple[int, bytes, bytes]:
    """Return the status, stdout and stderr of `hostd log`. Both outputs accept only two bytes in each write."""
    output, real_write = {1: b"", 2: b""}, os.write

    def write(fd: int, data: bytes) -> int:
        if fd not in output:
            return real_write(fd, data)
        output[fd] += data[:2]
        return len(data[:2])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "isatty", lambda _: is_tty)
        patch.setattr(os, "write", write)
        patch.setattr(os, "writev", lambda fd, parts: write(fd, b"".join(parts)))
        return (await node.hostd(f"log web {options}")).status, output[1], output[2]


async def test_streams_are_selected_and_formatted(stand_in: StandInNode) -> None:
    stand_in.api.responses["GET /jobs/web/log/raw"] = lambda: Response(
        frame(0, 0, b"h\n") + frame(1, 2, b"a\r\nb\n") + frame(2, 7, b"\x07\n")
    )
    for options, stdout, stderr in (
        ("", b"h\na\nb\n", b"\x07\n"),
        ("--raw", b"a\r\nb\n", b"\x07\n"),
        ("--raw --stream 0", b"h\n", b""),
        ("-t --stream 1", b"1970-01-01T00:00:01.500000Z a\n1970-01-01T00:00:01.500000Z b\n", b""),
    ):
        assert await printed(stand_in, options) == (0, stdout, stderr)
    assert b"\x07" not in (await printed(stand_in, "--raw", is_tty=True))[2]
    stand_in.api.responses["GET /jobs/web/log"] = lambda: event_stream(
        *(LogLine(job_id="web", sequence=1, timestamp=1, stream=stream, text="") for stream in (0, 1))
    )
    for options, streams in (("", [0, 1]), ("--stream 0", [0])):
        output = (await stand_in.hostd(f"log web --json {options}")).stdout
        assert [json.loads(line)["stream"] for line in output.splitlines()] == streams


async def test_options_become_the_query(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "now_s", lambda: 10_000)
    for options, query in (
        ("-f -n 0 --stream 0", "follow=true&lines=0&stream=0"),
        ("--since 15", "since=15"),
        ("--since 15m", "since_ms=9100000"),
        ("--since 3d", "since_ms=0"),
        ("--since 1970-01-01T00:00:02", "since_ms=2000"),
        ("--since 1970-01-01T01:00:03+01:00", "since_ms=3000"),
    ):
        await stand_in.hostd(f"log web {options}")
        assert stand_in.api.requests[-1] == f"GET /jobs/web/log/raw?{query}"
    for text in ("days", "5w"):
        assert (await stand_in.hostd(f"log web --since {text}")).status == 64


async def test_follow_resumes_after_the_last_complete_line(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stream(_: object, path: str, query: dict[str, str]) -> Iterator[bytes]:
        if "since" not in query:
            yield frame(1, 0, b"one\ntw")
            raise Unavailable("hostd is restarting")
        assert query == {"follow": "true", "since": "4"}
        yield frame(1, 4, b"two\n")

    monkeypatch.setattr(SyncHttpClient, "stream", stream)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    assert await printed(stand_in, "-f -n 5 --since 1h") == (0, b"one\ntwo\n", b"")
    assert await printed(stand_in, "") == (69, b"one\n", b"")
    assert await printed(stand_in, "-f --stream 2") == (69, b"", b"")
