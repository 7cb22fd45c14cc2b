"""Remove directory trees of any depth without following symlinks.

In Python 3.11, `shutil.rmtree` needs a stack frame and a file descriptor per level. A job that nests a thousand
directories would therefore break the daemon that cleans up after it. rm(1) has no such limit.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
from collections.abc import Callable
from pathlib import Path

from rootfs import commands

_log = logging.getLogger(__name__)
OnError = Callable[[str, OSError], None]
_IN_PROCESS_ENTRIES_MAX = 64
"""Trees up to this size are removed in-process. Starting rm(1) would add 20% to the run time of a short job."""


def remove_tree(path: Path, on_error: OnError | None = None) -> None:
    """Remove `path` recursively if it exists. Blocks.

    Each entry that cannot be removed is passed to `on_error`. Without `on_error`, the first failure raises `OSError`.
    """
    if path.name not in ("", ".."):  # rm refuses `/`, `.` and `..`
        with contextlib.suppress(OSError):  # rm removes the rest and reports any failure.
            _remove_small_tree(str(path), None, _IN_PROCESS_ENTRIES_MAX)
            return
    for line in commands.run("rm", "-rf", "--", path).stderr.splitlines():
        failed_entry, _, reason = line.rpartition(": ")
        error = OSError(next((number for number in errno.errorcode if os.strerror(number) == reason), errno.EIO), line)
        if on_error is None:
            raise error
        on_error(failed_entry, error)


def log_removal_failure(path: str, error: OSError) -> None:
    """The `on_error` for leftovers, which must not keep hostd from starting."""
    _log.warning("failed to remove %s, will retry at the next start: %s", path, error)


def _remove_small_tree(name: str, parent_fd: int | None, entry_budget: int) -> int:
    """Remove a tree of at most `entry_budget` entries and return the remaining budget. Raises `OSError`."""
    if not entry_budget:
        raise OSError(errno.E2BIG, "not a small tree")
    entry_budget -= 1
    try:
        os.unlink(name, dir_fd=parent_fd)
    except IsADirectoryError:
        fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
        try:
            with os.scandir(fd) as entries:
                for entry in entries:
                    entry_budget = _remove_small_tree(entry.name, fd, entry_budget)
        finally:
            os.close(fd)
        os.rmdir(name, dir_fd=parent_fd)
    return entry_budget
