"""The store's file system operations, in one object that tests can replace to inject faults.

The lock file and disk usage reporting bypass it. `tests/discovery/crash` has replacements that lose unsynced data,
return errors or run out of space.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from discovery.fsync import sync_path
from discovery.wire.errors import Conflict


class DiskIO:
    """The real file system. Every method may raise `OSError`."""

    def open(self, path: Path, flags: int) -> int:
        """Open a file. A new file is created with mode 0600."""
        return os.open(path, flags | os.O_CLOEXEC, 0o600)

    def close(self, fd: int) -> None:
        os.close(fd)

    def write(self, fd: int, raw: bytes | memoryview, offset: int) -> int:
        """Write at an offset, and return the number of bytes written, which may be less than `len(raw)`."""
        return os.pwrite(fd, raw, offset)

    def read(self, fd: int, count: int, offset: int) -> bytes:
        return os.pread(fd, count, offset)

    def read_file(self, path: Path) -> bytes:
        return path.read_bytes()

    def fdatasync(self, fd: int) -> None:
        os.fdatasync(fd)

    def fsync(self, fd: int) -> None:
        os.fsync(fd)

    def truncate(self, fd: int, size_bytes: int) -> None:
        os.ftruncate(fd, size_bytes)

    def allocate(self, fd: int, size_bytes: int) -> None:
        """Allocate disk space for the first `size_bytes` of a file."""
        os.posix_fallocate(fd, 0, size_bytes)

    def size_bytes(self, path: Path) -> int:
        return path.stat().st_size

    def exists(self, path: Path) -> bool:
        return path.exists()

    def rename(self, old: Path, new: Path) -> None:
        old.rename(new)

    def unlink(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def list_names(self, directory: Path, prefix: str) -> list[str]:
        """Return the names in a directory with this prefix, sorted."""
        return sorted(path.name for path in directory.iterdir() if path.name.startswith(prefix))

    def sync_directory(self, directory: Path) -> None:
        """Make a directory's entries durable."""
        sync_path(directory)

    def free_bytes(self, directory: Path) -> int:
        return shutil.disk_usage(directory).free

    def write_all(self, fd: int, raw: bytes, offset: int) -> int:
        """Write all of `raw` at an offset, and return the end offset."""
        view = memoryview(raw)
        while view:
            written_bytes = self.write(fd, view, offset)
            view, offset = view[written_bytes:], offset + written_bytes
        return offset


DISK = DiskIO()


@contextmanager
def lock_directory(directory: Path, hint: str = "") -> Iterator[None]:
    """Hold an exclusive lock on a state directory. Raises `Conflict` if it is already locked."""
    fd = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise Conflict(f"{directory} is in use by another discovery daemon", hint=hint) from error
        yield
    finally:
        os.close(fd)
