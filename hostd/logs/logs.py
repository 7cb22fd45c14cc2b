"""Open, read, follow and remove the job logs of this host."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import TypeVar

from hostd.logs.lines import LINE_MAX_BYTES
from hostd.logs.reader import END_OF_LOG, LogReader, start_at_time, start_of_tail
from hostd.logs.writer import SEGMENT_BYTES, JobLog

T = TypeVar("T")


class LogManager:
    """The job logs under `root`, with one directory per job."""

    def __init__(self, root: Path, *, segment_bytes: int = SEGMENT_BYTES) -> None:
        self.root = root
        self.segment_bytes = segment_bytes
        self._open_logs: dict[str, JobLog] = {}
        self.on_output: Callable[[str, int], None] | None = None
        """Called with the job ID and the new position after each write. It must not block."""
        self.search_slots = asyncio.Semaphore(2)
        """Searches run in the event loop, and any viewer can request them. Many at once would stall the node."""
        root.mkdir(parents=True, exist_ok=True, mode=0o700)

    def directory(self, job_id: str) -> Path:
        """Return the directory of a job's log."""
        return self.root / job_id

    def open(self, job_id: str) -> JobLog:
        """Open a job's log for appending. All callers share one `JobLog` per job."""
        job_log = self._open_logs.get(job_id)
        if job_log is None or job_log.is_ended:
            job_log = self._open_logs[job_id] = JobLog(self.directory(job_id), segment_bytes=self.segment_bytes)
            job_log.on_write = lambda position: self.on_output(job_id, position) if self.on_output else None
        return job_log

    def get_open(self, job_id: str) -> JobLog | None:
        """Return a job's log if it is open for appending."""
        return self._open_logs.get(job_id)

    def position(self, job_id: str) -> int:
        """Return the position of the next byte of an open log, or a position beyond any log if it is not open."""
        job_log = self._open_logs.get(job_id)
        return 2**62 if job_log is None else job_log.position

    def end(self, job_id: str) -> None:
        """End a job's log, which also ends its followers."""
        if job_log := self._open_logs.pop(job_id, None):
            job_log.end()

    def write_message(self, job_id: str, text: str) -> None:
        """Append a message from hostd to a job's log, whether or not the log is open."""
        if job_log := self._open_logs.get(job_id):
            job_log.write_message(text)
            return
        self.open(job_id).write_message(text)
        self.end(job_id)

    def remove(self, job_id: str) -> None:
        """Delete a job's log."""
        self.end(job_id)
        shutil.rmtree(self.directory(job_id), ignore_errors=True)

    def job_ids(self) -> list[str]:
        """Return the IDs of the jobs that have a log."""
        return sorted(path.name for path in self.root.iterdir() if path.is_dir())

    def close(self) -> None:
        """Close all files without ending the logs, so that the next hostd can continue them."""
        for job_log in self._open_logs.values():
            job_log.close()
        self._open_logs.clear()

    def start_position(
        self,
        job_id: str,
        *,
        from_position: int = 0,
        start_time_s: float = 0.0,
        lines: int | None = None,
        stream: int | None = None,
        until_position: int = END_OF_LOG,
    ) -> int:
        """Return the position at which to start reading. The latest of the given bounds applies.

        Args:
            job_id: The job.
            from_position: A log position.
            start_time_s: A time in seconds since the epoch, or 0 for no bound.
            lines: The number of lines from the end, or `None` for all.
            stream: Count only this stream's lines.
            until_position: Count only the lines before this position.
        """
        directory = self.directory(job_id)
        if start_time_s > 0:
            from_position = max(from_position, start_at_time(directory, start_time_s))
        if lines is not None:
            from_position = max(from_position, start_of_tail(directory, lines, stream, until_position))
        return from_position

    def reader(
        self,
        job_id: str,
        labels: Mapping[str, str],
        *,
        from_position: int = 0,
        start_time_s: float = 0.0,
        lines: int | None = None,
        stream: int | None = None,
        end_time_s: float = 0.0,
        line_max_bytes: int = LINE_MAX_BYTES,
    ) -> LogReader:
        """Return a line reader that starts at `start_position`, and ends before `end_time_s` unless that is 0."""
        directory = self.directory(job_id)
        end = start_at_time(directory, end_time_s) if end_time_s > 0 else END_OF_LOG
        start = self.start_position(
            job_id,
            from_position=from_position,
            start_time_s=start_time_s,
            lines=lines,
            stream=stream,
            until_position=end,
        )
        return LogReader(
            directory, job_id, labels, from_position=start, until_position=end, line_max_bytes=line_max_bytes
        )

    async def follow(self, job_id: str, read: Callable[[], T]) -> AsyncIterator[T]:
        """Yield the non-empty results of `read`, waiting for new output between them, until the log ends."""
        while True:
            job_log = self._open_logs.get(job_id)
            change_event = None if job_log is None else job_log.changed
            while batch := read():
                yield batch
                await asyncio.sleep(0)  # A job that writes faster than hostd reads must not starve the event loop.
            if job_log is None or change_event is None or job_log.is_ended:
                return
            await change_event.wait()
