"""Crash-safe file writes and advisory file locks."""

from __future__ import annotations

import fcntl
import os
import tempfile
from pathlib import Path
from typing import IO, Any


def write_durably(path: Path, content: bytes, *, mode: int = 0o644) -> None:
    """Replace a small file atomically and sync it to disk. A power failure leaves the old or the new content."""
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=".", delete=False) as file:
        try:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
            os.fchmod(file.fileno(), mode)
            Path(file.name).replace(path)
        except BaseException:
            Path(file.name).unlink(missing_ok=True)
            raise
    sync_dir(path.parent)


def sync_dir(path: Path) -> None:
    """Sync a directory's entries to disk."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def try_lock(file: IO[Any]) -> bool:
    """Take an exclusive flock(2) without blocking, and return whether that succeeded. Closing the file releases it."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
