"""Replace and list files that other threads or processes use."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path


def write_private(path: Path, text: str, *, sync: bool = False) -> None:
    """Replace a file atomically with one of mode 0600.

    With `sync`, a power failure leaves the old or the new content. Omit it only for files that are regenerated after a
    reboot. Windows ignores the mode, and gives the file the access rules of its directory.
    """
    temp_path = path.with_name(f".{path.name}.{os.urandom(6).hex()}")
    fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(fd, "w", encoding="utf-8", newline="\n") as file:
            file.write(text)
            if sync:
                file.flush()
                os.fsync(fd)
        temp_path.replace(path)
    except BaseException:
        temp_path.unlink(missing_ok=True)
        raise


def stat_existing(paths: Iterable[Path]) -> dict[Path, os.stat_result]:
    """Return the status of each path of a listing, without those that were renamed or deleted since."""
    statuses = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            statuses[path] = path.stat()
    return statuses
