"""Walk the upper directory of a job's overlay, which holds exactly the files that the job has written.

The job controls this directory and may change it at any moment, while the walk runs as root. Every name is therefore
opened relative to its open parent and with `O_NOFOLLOW`, so that no link leads out of the directory. The job's own
mounts exist only in its mount namespace, so they are not visible here. A file that the job has deleted from its image
appears as a device, called a whiteout, and is ignored like every other special file.

Source: Documentation/filesystems/overlayfs.rst.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

DEPTH_MAX = 40
PATH_CHARS_MAX = 1024
ENTRIES_MAX = 1_000_000
_BATCH_SIZE = 1000
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_FILE_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
"""With `O_NONBLOCK`, the call returns even if the job has just replaced the file with a FIFO, or holds a lease."""
_ABSENT_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENXIO, errno.ENAMETOOLONG)
"""The name is gone, or is now another kind of file."""


def _open_if_present(parent_fd: int, name: str, flags: int) -> int | None:
    try:
        return os.open(name, flags, dir_fd=parent_fd)
    except OSError as error:
        if error.errno in _ABSENT_ERRNOS:
            return None
        raise


class UpperDirectory:
    """An open directory of the job. `path` is its path in the job, and ends with a slash.

    `image_fds` are the same directory in those layers of the job's image that have it, with the top layer first.
    """

    def __init__(self, path: str, fd: int, image_fds: Sequence[int]) -> None:
        self.path = path
        self.fd = fd
        self._image_fds = image_fds
        self._image_fd_by_name: dict[str, int] | None = None

    def __enter__(self) -> UpperDirectory:
        return self

    def __exit__(self, *_: object) -> None:
        for fd in (self.fd, *self._image_fds):
            os.close(fd)

    def open_child(self, name: str) -> UpperDirectory | None:
        """Open a subdirectory, or return `None` if there is none of this name. The caller must close it."""
        fd = None if name == ".." else _open_if_present(self.fd, name, _DIRECTORY_FLAGS)
        if fd is None:
            return None
        image_fds = [_open_if_present(image_fd, name, _DIRECTORY_FLAGS) for image_fd in self._image_fds]
        return UpperDirectory(f"{self.path}{name}/", fd, [image_fd for image_fd in image_fds if image_fd is not None])

    def open_below(self, path: str) -> UpperDirectory | None:
        """Like `open_child`, for a path of any depth below this directory."""
        directory = UpperDirectory(self.path, os.dup(self.fd), [os.dup(fd) for fd in self._image_fds])
        for name in filter(None, path.split("/")):
            with directory:
                child = directory.open_child(name)
            if child is None:
                return None
            directory = child
        return directory

    def open_file(self, name: str) -> int | None:
        """Open a regular file for reading, or return `None` if there is none of this name. The caller must close it."""
        fd = _open_if_present(self.fd, name, _FILE_FLAGS)
        if fd is not None and not stat.S_ISREG(os.fstat(fd).st_mode):
            os.close(fd)
            return None
        return fd

    def read_start(self, name: str, size_bytes: int) -> bytes:
        """Return the first bytes of a regular file, or none if it is gone."""
        fd = self.open_file(name)
        if fd is None:
            return b""
        try:
            return os.read(fd, size_bytes)
        finally:
            os.close(fd)

    def status_of(self, name: str) -> os.stat_result | None:
        """Return the status of an entry without following a link, or `None` if it is gone."""
        try:
            return os.lstat(name, dir_fd=self.fd)
        except OSError as error:
            if error.errno in _ABSENT_ERRNOS:
                return None
            raise

    def written_files(self, names: Iterable[str]) -> Iterator[tuple[str, os.stat_result]]:
        """Yield those entries that are regular files with content that the job has written, each with its status.

        The kernel also copies a file of the image into the upper directory if the job only changes its owner or mode,
        or opens it for writing. Such a copy still has the size and the modification time of the original. The two
        times are only tested for equality, so the result depends on no clock.
        """
        if self._image_fd_by_name is None:
            self._image_fd_by_name = {item.name: fd for fd in reversed(self._image_fds) for item in os.scandir(fd)}
        for name in names:
            status = self.status_of(name)
            if status is None or not status.st_size or not stat.S_ISREG(status.st_mode):
                continue
            if name in self._image_fd_by_name:
                original = os.lstat(name, dir_fd=self._image_fd_by_name[name])
                if (original.st_size, original.st_mtime_ns) == (status.st_size, status.st_mtime_ns):
                    continue
            yield name, status


class BoundedWalk:
    """Walks directories within limits on time, depth and the number of entries.

    `gap` is empty as long as nothing was left out. Otherwise it names the limit that was reached.
    """

    def __init__(self, timeout_s: float) -> None:
        self.gap = ""
        self._timeout_s = timeout_s
        self._deadline_s = time.monotonic() + timeout_s
        self._entry_count = 0

    def is_exhausted(self) -> bool:
        """Return whether the time or the number of entries is used up, and record that in `gap`."""
        if self._entry_count > ENTRIES_MAX:
            self.gap = f"the job has more than {ENTRIES_MAX} files"
        elif time.monotonic() > self._deadline_s:
            self.gap = f"reading the files took more than {self._timeout_s:g} s"
        else:
            return False
        return True

    def batches(
        self, directory: UpperDirectory, is_skipped: Callable[[str], bool] = lambda _: False
    ) -> Iterator[tuple[UpperDirectory, list[str]]]:
        """Yield each directory of a tree at least once, with some of its entries other than subdirectories.

        A directory comes before its subdirectories. `is_skipped` receives the path of each subdirectory.
        """
        names: list[str] = []
        subdirectory_names: list[str] = []
        with os.scandir(directory.fd) as entries:
            for entry in entries:
                self._entry_count += 1
                if entry.is_dir(follow_symlinks=False):
                    subdirectory_names.append(entry.name)
                else:
                    names.append(entry.name)
                if self._entry_count % _BATCH_SIZE == 0:
                    yield directory, names
                    names = []
                    if self.is_exhausted():
                        return
        yield directory, names
        for name in subdirectory_names:
            path = f"{directory.path}{name}/"
            if self.is_exhausted():
                return
            if is_skipped(path):
                continue
            if path.count("/") > DEPTH_MAX or len(path) > PATH_CHARS_MAX:
                self.gap = f"a path has more than {DEPTH_MAX} parts or {PATH_CHARS_MAX} characters"
            elif child := directory.open_child(name):
                with child:
                    yield from self.batches(child, is_skipped)
