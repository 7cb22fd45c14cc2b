"""Write the files of a job's upper directory."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path


def write(root: Path, path: str, content: bytes = b"x") -> Path:
    file = root / path.removeprefix("/")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    return file


def write_database(root: Path, path: str) -> Path:
    file = write(root, path, b"")
    with closing(sqlite3.connect(file)) as database:
        database.execute("create table notes (name)")
    return file
