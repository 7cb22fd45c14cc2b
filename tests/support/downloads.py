"""Cache what tests download, across runs and processes."""

from __future__ import annotations

import fcntl
import tempfile
from collections.abc import Callable
from pathlib import Path


def cached(path: Path, create: Callable[[str], object]) -> Path:
    """Return `path`. If it is missing, have `create` write it under a temporary name first."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with (path.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            with tempfile.TemporaryDirectory(dir=path.parent) as scratch:
                create(f"{scratch}/new")
                Path(scratch, "new").rename(path)
    return path
