"""Paging through a search returns every matching line exactly once."""

from __future__ import annotations

import asyncio
import random
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from hostd.logs.logs import LogManager
from hostd.logs.search import search_logs
from hostd.types.jobs import JobId, JobSpec
from hostd.types.logs import LogKey, LogSearch

JOBS = [JobSpec(id=JobId(name), args=("true",), layers=()) for name in "ab"]


@pytest.mark.parametrize("search", [LogSearch(), LogSearch(text="ärger"), LogSearch(stream=2, job_id="b")])
async def test_pages_cover_rotated_logs_with_split_lines_and_equal_timestamps(
    search: LogSearch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hostd.logs.search._FIRST_RANGE_BYTES", 16)
    monkeypatch.setattr("hostd.logs.writer._FLOOD_THRESHOLD_S", float("-inf"))  # Its message has the real time.
    choose, search = random.Random(1).choice, replace(search, limit=7)
    with closing(LogManager(tmp_path, segment_bytes=4096)) as logs:
        for number in range(1500):
            text = choose(["ÄRGER\n", "one\ntwo\n\n", "unfinished "])
            logs.open(choose("ab")).append(choose([1, 2]), text.encode(), timestamp=1.8e9 + number // 20 * 0.123457)
        stored = [line for job in JOBS for line in logs.reader(job.id, {}).iterate() if line.stream]
        expected = sorted(filter(search.matches, stored), key=lambda line: line.key)
        assert logs.open("a").dropped_bytes
        assert len(expected) > 3 * search.limit

        found = await search_logs(logs, JOBS, search)
        while page := await search_logs(logs, JOBS, replace(search, before=found[0].key)):
            found = page + found
        assert found == expected

        found = await search_logs(logs, JOBS, replace(search, since=LogKey(0)))
        while page := (await search_logs(logs, JOBS, replace(search, since=found[-1].key)))[1:]:
            found += page
        assert found == expected


async def test_long_line_is_searched_whole_and_returned_shortened(tmp_path: Path) -> None:
    with closing(LogManager(tmp_path)) as logs:
        logs.open("a").append(1, b"x" * 104_000 + b"end\n")
        (line,) = await search_logs(logs, JOBS, LogSearch(text="end"))
    assert line.text == "x" * 4000 + " [100003 more characters in `flynn log`]"


async def test_many_searches_take_turns(tmp_path: Path) -> None:
    with closing(LogManager(tmp_path)) as logs:
        logs.open("a").append(1, b"line\n")
        searches = [asyncio.ensure_future(search_logs(logs, JOBS, LogSearch())) for _ in range(50)]
        _, waiting = await asyncio.wait(searches, return_when=asyncio.FIRST_COMPLETED)
        assert len(waiting) > 40
        assert all(len(page) == 1 for page in await asyncio.gather(*searches))
