"""Stream dumps between local files and client jobs, with a progress bar."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import click

from controller.cli import output
from controller.cli.job import attach_to_job
from controller.cli.session import Session
from controller.model.endpoints.resources import RUN_RESOURCE_JOB
from controller.model.resources import NewResourceJob
from discovery import clock
from discovery.kit.cli import EXIT_INTERRUPTED, WriteFailed
from discovery.kit.sanitize import write_unescaped
from discovery.text import format_bytes

REDRAW_INTERVAL_S = 0.2
_BAR_WIDTH_CHARS = 24


def format_progress(transferred_bytes: int, total_bytes: int, elapsed_s: float) -> str:
    """Format the amount and rate of a transfer. A `total_bytes` of 0 means that the size is unknown."""
    text = f"{format_bytes(transferred_bytes)}, {format_bytes(transferred_bytes / max(elapsed_s, 0.001))}/s"
    if not total_bytes:
        return text
    fraction = min(transferred_bytes / total_bytes, 1)
    return f"[{'#' * int(fraction * _BAR_WIDTH_CHARS):<{_BAR_WIDTH_CHARS}}] {int(fraction * 100):3d}% {text}"


class TransferProgress:
    """Count transferred bytes, and draw a progress bar on stderr if that is a terminal."""

    def __init__(self, label: str, total_bytes: int = 0) -> None:
        self.transferred_bytes = 0
        self._label = label
        self._total_bytes = total_bytes
        self._is_terminal = sys.stderr.isatty()
        self._is_drawn = False
        self._started_s = self._drawn_s = 0.0

    def add(self, size_bytes: int) -> None:
        """Record transferred data. 0 marks the end of the data."""
        now_s = clock.monotonic_s()
        if not self.transferred_bytes:
            self._started_s = self._drawn_s = now_s
        self.transferred_bytes += size_bytes
        if self._is_terminal and (not size_bytes or now_s - self._drawn_s >= REDRAW_INTERVAL_S):
            text = format_progress(self.transferred_bytes, self._total_bytes, now_s - self._started_s)
            suffix = "" if size_bytes else "; finishing"
            write_unescaped(sys.stderr, f"\r{self._label} {text}{suffix}\x1b[K")
            self._is_drawn, self._drawn_s = True, now_s

    def clear(self) -> None:
        """Erase the bar."""
        if self._is_drawn:
            write_unescaped(sys.stderr, "\r\x1b[K")
            self._is_drawn = False

    def print_job_output(self, payload: bytes) -> None:
        """Erase the bar and print a job's messages to stderr."""
        self.clear()
        print(payload.decode(errors="replace"), end="", file=sys.stderr, flush=True)


@contextmanager
def dump_file(path: Path) -> Iterator[BinaryIO]:
    """Yield a file of mode 0600 that replaces `path` only if the block succeeds. Raises `WriteFailed`.

    A device or a named pipe is written directly, because renaming would replace it.
    """
    try:
        if path.exists() and not path.is_file():
            with path.open("wb") as file:
                yield file
            return
        target = path.resolve()
        temp_path = target.with_name(f".{target.name[:100]}.{os.urandom(6).hex()}")
        try:
            with os.fdopen(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                yield file
                file.flush()
                os.fsync(file.fileno())
            temp_path.replace(target)
        finally:
            temp_path.unlink(missing_ok=True)
    except OSError as error:
        raise WriteFailed(path, error) from error


def start_job(session: Session, resource: str, new: NewResourceJob) -> str:
    """Create a client job that waits to be attached, and return its ID."""
    return session.send(RUN_RESOURCE_JOB(session.app, resource, body=new)).id


def download(session: Session, resource: str, file: BinaryIO) -> int:
    """Write a dump to `file` and return its size in bytes.

    Raises `click.exceptions.Exit` with the status of a failed job, or the `OSError` of a write.
    """
    progress = TransferProgress("Dumping")
    write_errors: list[OSError] = []

    def write(stream: int, payload: bytes) -> None:
        if stream != 1:
            progress.print_job_output(payload)
            return
        try:
            file.write(payload)
        except OSError as error:  # Raising sends the job SIGHUP, but it may already have exited with status 0.
            write_errors.append(error)
            raise
        progress.add(len(payload))

    job_id = start_job(session, resource, NewResourceJob(operation="dump"))
    try:
        with Path(os.devnull).open("rb") as null:
            status = attach_to_job(session, job_id, has_tty=False, stdin=null.fileno(), write_output=write)
    finally:
        progress.clear()
    if write_errors:
        raise write_errors[0]
    _exit_on_failure(status)
    file.flush()
    return progress.transferred_bytes


def upload(session: Session, resource: str, new: NewResourceJob, file: BinaryIO) -> None:
    """Run a `load` job with `file` as its input. Raises `click.exceptions.Exit` with the status of a failed job."""
    file_stat = os.fstat(file.fileno())
    progress = TransferProgress("Restoring", file_stat.st_size if stat.S_ISREG(file_stat.st_mode) else 0)
    job_id = start_job(session, resource, new)
    try:
        status = attach_to_job(
            session,
            job_id,
            has_tty=False,
            stdin=file.fileno(),
            write_output=lambda _, payload: progress.print_job_output(payload),
            on_input=None if new.source_url else progress.add,
        )
    finally:
        progress.clear()
    _exit_on_failure(status)


def _exit_on_failure(status: int) -> None:
    """Exit with a failed job's status. The job has printed the reason, unless it was killed."""
    if status > 128 and status != EXIT_INTERRUPTED:
        output.print_notice(f"The job was killed by signal {status - 128}, so the transfer is incomplete.")
    if status:
        raise click.exceptions.Exit(status)
