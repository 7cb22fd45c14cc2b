"""Start `hostd.files.reader`, whose docstring describes the tasks."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress

import msgspec

from discovery.wire.errors import Internal
from hostd.files.reader import DATA_PATHS_MAX, EXAMPLES_MAX, EXIT_NOTHING_FOUND
from hostd.types.files import FileGroup, FileSummary
from rootfs.commands import LOW_PRIORITY

_COMMAND = ("setpriv", "--pdeathsig", "KILL", *LOW_PRIORITY, sys.executable, "-P", "-m", "hostd.files.reader")
_ENVIRONMENT = {"PYTHONHASHSEED": "0"}
"""The processes that share a scan must compute the same hashes."""


def run_reader(task: Mapping[str, object], upper_fd: int, timeout_s: float) -> FileSummary | None:
    """Run a task that prints a summary, and return `None` if it has found nothing. Blocks. Raises `Internal`."""
    request = msgspec.json.encode({**task, "upper_fd": upper_fd, "timeout_s": timeout_s})
    try:
        # The reader stops by itself after `timeout_s`. This limit applies only if one system call hangs.
        result = subprocess.run(
            _COMMAND,
            env=os.environ | _ENVIRONMENT,
            input=request,
            pass_fds=(upper_fd,),
            capture_output=True,
            timeout=2 * timeout_s,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        reason = error.strerror if isinstance(error, OSError) else f"no result after {2 * timeout_s:g} s"
        raise Internal(f"reading the files failed: {reason}") from error
    if result.returncode == EXIT_NOTHING_FOUND:
        return None
    if result.returncode:
        raise reader_failure(result.returncode, result.stderr)
    return msgspec.json.decode(result.stdout, type=FileSummary)


def run_scan(task: Mapping[str, object], upper_fd: int, timeout_s: float, share_count: int) -> FileSummary:
    """Run the action `scan` in `share_count` processes at once, and add up their results. Blocks. Raises `Internal`."""

    def scan_share(share: int) -> FileSummary:
        own_task = {**task, "action": "scan", "share": share, "share_count": share_count}
        return run_reader(own_task, upper_fd, timeout_s) or FileSummary()

    with ThreadPoolExecutor(share_count) as pool:
        summaries = list(pool.map(scan_share, range(share_count)))
    return FileSummary(
        data=_added([summary.data for summary in summaries], DATA_PATHS_MAX),
        code=_added([summary.code for summary in summaries], EXAMPLES_MAX),
        code_directories=summaries[0].code_directories,  # Only the first share examines upload directories.
        others=_added([summary.others for summary in summaries], EXAMPLES_MAX),
        written_paths=summaries[0].written_paths,
        written_bytes=summaries[0].written_bytes,
        gap=next((summary.gap for summary in summaries if summary.gap), ""),
    )


def _added(groups: Sequence[FileGroup], paths_max: int) -> FileGroup:
    paths = sorted(path for group in groups for path in group.paths)
    return FileGroup(count=sum(group.count for group in groups), paths=tuple(paths[:paths_max]))


def reader_failure(status: int, error_output: bytes) -> Internal:
    last_line = error_output.decode(errors="replace").strip().rpartition("\n")[2]
    return Internal(f"reading the files failed with status {status}: {last_line[:200]!r}")


@asynccontextmanager
async def open_reader(task: Mapping[str, object], *fds: int) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a task that prints an archive. Leaving the block ends it."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*_COMMAND, stdin=pipe, stdout=pipe, stderr=pipe, pass_fds=fds)
    try:
        assert process.stdin is not None
        process.stdin.write(msgspec.json.encode(task))
        process.stdin.close()
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()  # `wait` would never return while unread output keeps the pipe open.
