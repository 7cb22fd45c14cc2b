"""Shared helpers for the tests in tests/hostd/logs."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from hypothesis import strategies as st

from hostd.logs.writer import JobLog

STEPS_STRATEGY = st.lists(
    st.one_of(
        st.tuples(st.just("print"), st.sampled_from([1, 2]), st.text("ab\n", max_size=12)),
        st.tuples(st.just("splice"), st.sampled_from([1, 2]), st.text("cd\n", min_size=1, max_size=40)),
        st.tuples(st.just("message"), st.just(0), st.just("note")),
        st.tuples(st.just("end"), st.sampled_from([1, 2]), st.just("")),
        st.tuples(st.just("kill"), st.just(0), st.just("")),
        st.tuples(st.just("close"), st.just(0), st.just("")),
    ),
    max_size=40,
)


def open_data_files(directory: Path) -> list[str]:
    """Return this process's descriptors for a log's data files, including deleted ones."""
    fds = []
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            target = os.readlink(f"/proc/self/fd/{fd}")
            if target.startswith(str(directory)) and ".data" in target:
                fds.append(fd)
    return fds


def apply_step(log: JobLog, action: str, stream: int, text: str) -> JobLog:
    if action == "print":
        log.append(stream, text.encode())
    elif action == "splice":
        read_fd, write_fd = os.pipe()
        os.set_blocking(read_fd, False)
        os.write(write_fd, text.encode())
        os.close(write_fd)
        while log.consume(stream, read_fd)[0]:
            pass
        os.close(read_fd)
    elif action == "message":
        log.write_message(text)
    elif action == "end":
        log.end_stream(stream)
    elif action == "close":
        log.close()
    if action in ("kill", "close"):
        return JobLog(log.directory, segment_bytes=log.segment_bytes)
    return log


@contextlib.contextmanager
def close_leaked_fds() -> Iterator[None]:
    """Close the descriptors that simulated crashes leak. libnftables aborts the process on an fd above 1023."""
    initial_fds = set(os.listdir("/proc/self/fd"))
    try:
        yield
    finally:
        for fd in set(os.listdir("/proc/self/fd")) - initial_fds:
            with contextlib.suppress(OSError):
                os.close(int(fd))
