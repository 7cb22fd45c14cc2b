"""Removes whole trees with rm(1), which follows no symlink and takes any depth: `shutil.rmtree` of Python 3.11 needs a
stack frame and an open file for each level, so a job that nests a thousand directories would break the daemon that
cleans up after it. Blocking; called by `layers` and by hostd.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path

from rootfs import commands

OnError = Callable[[str, OSError], None]
_SMALL_ENTRIES = 64
"""So many are removed without rm(1), whose start costs a fifth of a short job. Most jobs leave fewer."""


def remove_tree(path: Path, on_error: OnError | None = None) -> None:
    """Remove `path` and all that is in it, if it is there.

    What cannot be removed is told to `on_error` and stays; without that, `OSError` is raised.
    """
    if path.name not in ("", ".."):  # rm refuses `/`, `.` and `..`
        with contextlib.suppress(OSError):  # rm goes on from there, and names what fails
            _remove_small(str(path), None, _SMALL_ENTRIES)
            return
    for line in commands.run("rm", "-rf", "--", path).stderr.splitlines():
        what, _, why = line.rpartition(": ")
        error = OSError(next((number for number in errno.errorcode if os.strerror(number) == why), errno.EIO), line)
        if on_error is None:
            raise error
        on_error(what, error)


def _remove_small(name: str, parent_fd: int | None, allowed: int) -> int:
    """Remove a tree of at most `allowed` entries, and return how many more are allowed. Raises `OSError`."""
    if not allowed:
        raise OSError(errno.E2BIG, "not a small tree")
    allowed -= 1
    try:
        os.unlink(name, dir_fd=parent_fd)
    except IsADirectoryError:
        fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
        try:
            with os.scandir(fd) as entries:
                for entry in entries:
                    allowed = _remove_small(entry.name, fd, allowed)
        finally:
            os.close(fd)
        os.rmdir(name, dir_fd=parent_fd)
    return allowed
