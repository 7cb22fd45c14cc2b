"""Find installed programs. The working directory may be an untrusted repository."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path


def find_program(name: str) -> str | None:
    """Return the path of a program in the absolute directories of PATH.

    On Windows, `subprocess` and `shutil.which` would prefer a file in the working directory.
    """
    suffixes = [""]
    if sys.platform == "win32" and not name.lower().endswith((".com", ".exe", ".bat", ".cmd")):
        suffixes = [".com", ".exe", ".bat", ".cmd"]
    paths = (Path(directory, name + suffix) for directory in os.get_exec_path() for suffix in suffixes)
    for path in paths:
        if path.is_absolute() and os.access(path, os.X_OK) and path.is_file():
            return str(path)
    return None


def require_program(name: str) -> str:
    """Like `find_program`, but raise `FileNotFoundError` as `subprocess` does."""
    if path := find_program(name):
        return path
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
