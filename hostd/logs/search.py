"""Find one page of matching lines in stored job logs, with memory that does not depend on their size."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import islice, takewhile
from pathlib import Path

from hostd.logs.logs import LogManager
from hostd.logs.reader import LogReader, end_of_log, start_at_time
from hostd.logs.segments import segments
from hostd.types.jobs import JobSpec
from hostd.types.logs import LogLine, LogSearch

_FIRST_RANGE_BYTES = 16 * 1024
_LINES_PER_BATCH = 2000
_ROUNDING_MARGIN_S = 1e-5


async def search_logs(logs: LogManager, jobs: Iterable[JobSpec], search: LogSearch) -> list[LogLine]:
    """Return the page that `search` selects from the logs of `jobs`, oldest first, with long lines shortened."""
    page: list[LogLine] = []
    for job in jobs:
        if search.job_id not in ("", job.id):
            continue
        found: list[LogLine] = []
        for start, end in _ranges(logs.directory(job.id), search):
            async with logs.search_slots:
                # One byte earlier, the reader notices a line whose start was dropped by rotation, and skips it.
                with closing(logs.reader(job.id, job.labels, from_position=max(0, start - 1))) as reader:
                    for lines in _matches_between(reader, start, end, search):
                        found = search.page_of(found + lines) if lines else found
                        await asyncio.sleep(0)
            if len(found) == search.limit:
                break
        page = search.page_of(page + found)
    return page


def _ranges(directory: Path, search: LogSearch) -> Iterator[tuple[int, int]]:
    """Yield adjacent ranges of log positions that lead away from the search's bound, each twice as long as the last."""
    start, end, size_bytes = min(segments(directory), default=0), end_of_log(directory), _FIRST_RANGE_BYTES
    if search.since:
        start = start_at_time(directory, search.since.timestamp - _ROUNDING_MARGIN_S)
    if search.before:
        end = start_at_time(directory, search.before.timestamp + _ROUNDING_MARGIN_S)
    while start < end:
        if search.since:
            yield start, min(end, start + size_bytes)
            start += size_bytes
        else:
            yield max(start, end - size_bytes), end
            end -= size_bytes
        size_bytes *= 2


def _matches_between(reader: LogReader, start: int, end: int, search: LogSearch) -> Iterator[list[LogLine]]:
    """Yield the matching lines that end in the range (`start`, `end`], in possibly empty batches of bounded work."""
    while blocks := reader.blocks():
        lines = (
            line
            for block in blocks
            if search.matches_output(block.stream, block.data.decode("utf-8", "replace"))
            for line in reader.lines_of(block)
        )
        lines_in_range = takewhile(lambda line: line.sequence <= end, lines)
        while batch := list(islice(lines_in_range, _LINES_PER_BATCH)):
            yield [line.shortened() for line in batch if line.sequence > start and search.matches(line)]
        yield []
        if blocks[-1].end >= end:
            return
