"""Atomic file replacement."""

from __future__ import annotations

import os
from pathlib import Path


def write_private(path: Path, text: str) -> None:
    """Replace a file atomically with one of mode 0600.

    The file is not synced to disk, so use this only for files that are regenerated after a reboot. It is not safe for
    concurrent writers of the same path.
    """
    temp_path = path.with_name(path.name + ".new")
    with os.fdopen(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
        file.write(text)
    temp_path.replace(path)
