"""Move bytes between a job's pipes or terminal, its log and attached clients.

`OutputPump` passes the job's output to its log and to subscribers. A slow subscriber applies backpressure to the job
instead of losing bytes. At most 1 MiB is read from a pipe per event loop iteration, so that one job cannot starve the
others. `InputPump` writes to the job's stdin. Both classes own their file descriptors.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import os
import termios
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from discovery.wire.attach.frames import STDERR, STDOUT
from discovery.wire.errors import Conflict
from hostd.errors import JobNotRunning
from hostd.logs.writer import JobLog
from hostd.runtime.spawner.messages import SpawnedProcess

_READ_BYTES = 256 * 1024
_SUBSCRIBER_MAX_BYTES = 4 * 1024 * 1024
_PIPE_BYTES = 256 * 1024
"""The output buffer of a job while hostd is down, such as during an update. Larger reads are also cheaper."""
PROGRESS_LINE_DELAY_S = 2.0
"""How long output that redraws one line with carriage returns stays invisible, because readers wait for a newline."""
_TTY_END_OF_FILE = b"\x04"


class OutputSubscriber:
    """The queue of output for one attached client. Iterating yields (stream, data)."""

    def __init__(self, output: OutputPump) -> None:
        self._output = output
        self._queue: asyncio.Queue[tuple[int, bytes] | None] = asyncio.Queue()
        self.queued_bytes = 0

    def put(self, stream: int, data: bytes) -> None:
        """Queue output from a stream. Empty `data` marks the end of that stream."""
        self.queued_bytes += len(data)
        self._queue.put_nowait((stream, data))

    def end(self) -> None:
        """Mark the end of all output."""
        self._queue.put_nowait(None)

    async def __aiter__(self) -> AsyncIterator[tuple[int, bytes]]:
        while (item := await self._queue.get()) is not None:
            self.queued_bytes -= len(item[1])
            self._output.resume()
            yield item


class OutputPump:
    """Reads a job's stdout and stderr (or terminal) until they end."""

    def __init__(self, fds: SpawnedProcess, job_log: JobLog | None) -> None:
        self._log = job_log
        self._subscribers: set[OutputSubscriber] = set()
        self._is_paused = False
        self._may_pause = True
        self._streams_by_fd: dict[int, int] = {}
        self._streams_with_timer: set[int] = set()
        self._has_tty = fds.pty_fd >= 0
        self.finished = asyncio.Event()
        for fd, stream in ((fds.stdout_fd, STDOUT), (fds.stderr_fd, STDERR), (fds.pty_fd, STDOUT)):
            if fd >= 0:
                # `InputPump` owns the terminal's descriptor, so use a duplicate.
                owned_fd = os.dup(fd) if fd == fds.pty_fd else fd
                os.set_blocking(owned_fd, False)
                with contextlib.suppress(OSError):  # Fails for a terminal, or over the pipe buffer quota.
                    fcntl.fcntl(owned_fd, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
                self._streams_by_fd[owned_fd] = stream
        self._loop = asyncio.get_running_loop()
        self._add_readers()

    def _add_readers(self) -> None:
        for fd in self._streams_by_fd:
            self._loop.add_reader(fd, self._read, fd)
        if not self._streams_by_fd:
            self.finished.set()

    def _read(self, fd: int) -> None:
        stream = self._streams_by_fd[fd]
        try:
            read_bytes, data = self._consume(stream, fd)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.EIO:  # EIO means that the last process closed the terminal.
                raise
            read_bytes, data = 0, b""
        if not read_bytes:
            self._end(fd, stream)
            return
        if self._log is not None and stream not in self._streams_with_timer:
            self._streams_with_timer.add(stream)
            self._loop.call_later(PROGRESS_LINE_DELAY_S, self._end_progress_line, self._log, stream)
        if self._subscribers:
            for subscriber in self._subscribers:
                subscriber.put(stream, data)
            self._pause_if_behind()

    def _end_progress_line(self, job_log: JobLog, stream: int) -> None:
        self._streams_with_timer.remove(stream)
        job_log.end_progress_line(stream)

    def _consume(self, stream: int, fd: int) -> tuple[int, bytes]:
        if self._log is not None:
            return self._log.consume(stream, fd, return_data=bool(self._subscribers))
        data = os.read(fd, _READ_BYTES)
        return len(data), data

    def _end(self, fd: int, stream: int) -> None:
        self._loop.remove_reader(fd)
        os.close(fd)
        del self._streams_by_fd[fd]
        if self._log is not None:
            self._log.end_stream(stream)
        for subscriber in self._subscribers:
            subscriber.put(stream, b"")
        if not self._streams_by_fd:
            for subscriber in self._subscribers:
                subscriber.end()
            self.finished.set()

    def _pause_if_behind(self) -> None:
        if self._may_pause and any(subscriber.queued_bytes > _SUBSCRIBER_MAX_BYTES for subscriber in self._subscribers):
            self._is_paused = True
            for fd in self._streams_by_fd:
                self._loop.remove_reader(fd)

    def resume(self) -> None:
        """Resume reading if all subscribers have caught up."""
        if not self._is_paused:
            return
        if not self._may_pause or all(
            subscriber.queued_bytes <= _SUBSCRIBER_MAX_BYTES // 2 for subscriber in self._subscribers
        ):
            self._is_paused = False
            for fd in self._streams_by_fd:
                self._loop.add_reader(fd, self._read, fd)

    def fds(self) -> dict[str, int]:
        """Return the open pipes, keyed by the spawner's stream names. `InputPump.fds` reports the terminal."""
        names = {STDOUT: "stdout", STDERR: "stderr"}
        return {} if self._has_tty else {names[stream]: fd for fd, stream in self._streams_by_fd.items()}

    def finish(self) -> None:
        """Disable backpressure after the job has ended. The remaining output is bounded by the pipe size."""
        self._may_pause = False
        self.resume()

    @contextmanager
    def subscribe(self) -> Iterator[OutputSubscriber]:
        """Subscribe to all further output for the duration of the context."""
        subscriber = OutputSubscriber(self)
        if self.finished.is_set():
            subscriber.end()
        self._subscribers.add(subscriber)
        try:
            yield subscriber
        finally:
            self._subscribers.discard(subscriber)
            self.resume()

    def close(self) -> None:
        """Stop reading. Unread output stays in the pipes for the next hostd."""
        for fd in self._streams_by_fd:
            self._loop.remove_reader(fd)
            os.close(fd)
        self._streams_by_fd.clear()
        for subscriber in self._subscribers:
            subscriber.end()
        self.finished.set()


class InputPump:
    """Writes to a job's stdin, which is a pipe or a terminal."""

    def __init__(self, fds: SpawnedProcess) -> None:
        self._has_tty = fds.pty_fd >= 0
        self._fd = fds.pty_fd if self._has_tty else fds.stdin_fd
        self._lock = asyncio.Lock()
        if self._fd >= 0:
            os.set_blocking(self._fd, False)

    @property
    def is_open(self) -> bool:
        return self._fd >= 0

    def fds(self) -> dict[str, int]:
        """Return the descriptor if it is open, keyed by the spawner's stream name."""
        return {"pty" if self._has_tty else "stdin": self._fd} if self.is_open else {}

    async def write(self, data: bytes) -> None:
        """Write all of `data`, waiting for the job to read it. If the job closed its stdin, discard the rest.

        Raises `JobNotRunning` if the job has no stdin or `end` has closed it.
        """
        async with self._lock:
            unwritten_data = memoryview(data)
            while unwritten_data:
                if self._fd < 0:
                    raise JobNotRunning("the job has no open stdin", hint="start it with `hostd run -i`")
                try:
                    unwritten_data = unwritten_data[os.write(self._fd, unwritten_data) :]
                except BlockingIOError:
                    await self._wait_writable()
                except OSError as error:
                    if error.errno in (errno.EPIPE, errno.EIO):
                        return
                    raise

    async def _wait_writable(self) -> None:
        loop = asyncio.get_running_loop()
        writable_future: asyncio.Future[None] = loop.create_future()
        fd = self._fd

        def wake() -> None:
            if not writable_future.done():
                writable_future.set_result(None)

        loop.add_writer(fd, wake)
        try:
            await writable_future
        finally:
            loop.remove_writer(fd)

    async def end(self) -> bool:
        """Signal end of file, and return whether a pipe was closed. A terminal gets its EOF character instead."""
        if self._has_tty:
            with contextlib.suppress(Conflict):
                await self.write(_TTY_END_OF_FILE)
            return False
        async with self._lock:
            was_open = self._fd >= 0
            self.close()
        return was_open

    def resize(self, rows: int, columns: int) -> None:
        """Set the terminal's size. Does nothing if the job has no terminal."""
        if self._has_tty and self._fd >= 0:
            with contextlib.suppress(termios.error, OSError):
                termios.tcsetwinsize(self._fd, (rows, columns))

    def close(self) -> None:
        """Close hostd's descriptor."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
