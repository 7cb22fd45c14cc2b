"""SQLite databases under constant writes, one for each kind of journal.

As a program, this writes to the directory `argv[1]`, and records each acknowledged commit in the directory `argv[2]`.
It also runs inside jobs, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sqlite3
import sys
import threading
import time
from pathlib import Path

JOURNAL_MODES = ("wal", "delete")
_ROW_COUNT = 2000
_SCHEMA = f"""
CREATE TABLE commits (number INTEGER PRIMARY KEY);
CREATE TABLE accounts (id INTEGER PRIMARY KEY, updates INTEGER, padding BLOB);
CREATE INDEX by_updates ON accounts (updates);
WITH RECURSIVE ids(id) AS (SELECT 0 UNION ALL SELECT id + 1 FROM ids LIMIT {_ROW_COUNT})
INSERT INTO accounts SELECT id, 0, randomblob(2000) FROM ids;
"""


def _write(path: Path, progress: Path) -> None:
    with contextlib.closing(sqlite3.connect(path)) as database, progress.open("wb") as file:
        database.executescript(f"PRAGMA journal_mode={path.name}; PRAGMA wal_autocheckpoint=20; {_SCHEMA}")
        for number in itertools.count(1):
            with database:
                database.execute("INSERT INTO commits VALUES (?)", (number,))
                database.execute("UPDATE accounts SET updates = updates + 1 WHERE id = ?", (number * 761 % _ROW_COUNT,))
            os.pwrite(file.fileno(), number.to_bytes(8), 0)
            time.sleep(0.002)


def acknowledged_counts(directory: Path) -> dict[str, int]:
    """Return the number of acknowledged commits, by journal mode."""
    files = [directory / mode for mode in JOURNAL_MODES]
    return {file.name: int.from_bytes(file.read_bytes()) if file.exists() else 0 for file in files}


def find_damage(directory: Path, acknowledged: dict[str, int]) -> dict[str, str]:
    """Return the fault of each copy that is corrupt, or is not a gapless prefix with the `acknowledged` commits."""
    faults = {}
    for mode in JOURNAL_MODES:
        try:
            with contextlib.closing(sqlite3.connect(directory / mode)) as database:
                (integrity,) = database.execute("PRAGMA integrity_check(1)").fetchone()
                count, last = database.execute("SELECT count(*), max(number) FROM commits").fetchone()
                (updates,) = database.execute("SELECT sum(updates) FROM accounts NOT INDEXED").fetchone()
            if integrity != "ok" or not count == last == updates >= acknowledged[mode]:
                faults[mode] = f"{integrity}; {count} commits up to {last} of {acknowledged[mode]}, {updates} updates"
        except sqlite3.DatabaseError as error:
            faults[mode] = str(error)
    return faults


if __name__ == "__main__":
    for name in JOURNAL_MODES:
        threading.Thread(target=_write, args=(Path(sys.argv[1], name), Path(sys.argv[2], name))).start()
