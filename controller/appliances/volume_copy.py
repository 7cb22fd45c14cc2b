"""The job that copies a masked volume file by file, so that the copy has none of its free blocks or free pages.

Run as `python3 -m controller.start volume-copy SOURCE TARGET`, while nothing else uses either directory. An
UPDATE or a DELETE leaves the old values in an SQLite file, in its WAL, in its statistics and in its full-text indexes
(https://www.sqlite.org/lang_vacuum.html, https://www.sqlite.org/fts5.html#the_optimize_command). Each database is
therefore rebuilt. The last line of the error output says why a copy has failed.
"""

from __future__ import annotations

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

_SQLITE_HEADER = b"SQLite format 3\0"
_SQLITE_SIDE_FILES = ("-journal", "-shm", "-wal")
_FULL_TEXT_MODULE = re.compile(r"\busing\s+[\"'`\[]?fts[345]\b", re.IGNORECASE)


def copy_volume(source: Path, target: Path) -> None:
    """Replace the contents of `target`. Raises `OSError`, `sqlite3.Error` or `CalledProcessError`."""
    subprocess.run(["find", target, "-mindepth", "1", "-delete"], check=True)
    # This creates the whole tree with its owners and links, but with empty files.
    subprocess.run(["cp", "--archive", "--attributes-only", "--no-target-directory", source, target], check=True)
    for directory, _, names in os.walk(target, onerror=_raise):
        source_dir = source / Path(directory).relative_to(target)
        files = {name for name in names if _is_regular(source_dir / name)}
        databases = {name for name in files if _is_sqlite(source_dir / name)}
        side_files = files & {name + suffix for name in databases for suffix in _SQLITE_SIDE_FILES}
        for name in side_files:
            Path(directory, name).unlink()
        for name in sorted(files - side_files):
            old, new = source_dir / name, Path(directory, name)
            if new.stat().st_size:
                continue  # It is a hard link to a file that was already copied.
            (_rebuild_database if name in databases else _copy_file)(old, new)
            shutil.copystat(old, new)
    subprocess.run(["sync", "--file-system", target], check=True)


def _raise(error: OSError) -> None:
    raise error


def _is_regular(path: Path) -> bool:
    return not path.is_symlink() and path.is_file()


def _is_sqlite(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(len(_SQLITE_HEADER)) == _SQLITE_HEADER


def _copy_file(source: Path, target: Path) -> None:
    status = source.stat()
    if status.st_blocks * 512 < status.st_size:  # With its holes filled, it might not fit into the volume.
        subprocess.run(["cp", "--sparse=always", source, target], check=True)
    else:
        shutil.copyfile(source, target)


def _rebuild_database(source: Path, target: Path) -> None:
    try:
        with closing(sqlite3.connect(source, isolation_level=None)) as database:
            for name, sql in database.execute("SELECT name, sql FROM sqlite_schema WHERE type = 'table'").fetchall():
                table = '"' + name.replace('"', '""') + '"'
                if re.fullmatch(r"sqlite_stat[234]", name):  # These hold samples of the indexed values.
                    database.execute(f"DELETE FROM {table}")  # noqa: S608
                elif sql.upper().startswith("CREATE VIRTUAL TABLE") and _FULL_TEXT_MODULE.search(sql):
                    database.execute(f"INSERT INTO {table} ({table}) VALUES ('optimize')")  # noqa: S608
            (journal_mode,) = database.execute("PRAGMA journal_mode").fetchone()
            database.execute("VACUUM INTO ?", (str(target),))
        if journal_mode == "wal":
            with closing(sqlite3.connect(target)) as copy:
                copy.execute("PRAGMA journal_mode = WAL")
    except sqlite3.Error as error:
        raise sqlite3.Error(f"the SQLite database {source.name!r} cannot be rebuilt: {error}") from error


def main() -> None:
    """Copy the directories that the arguments name."""
    try:
        copy_volume(Path(sys.argv[1]), Path(sys.argv[2]))
    except (OSError, sqlite3.Error) as error:
        sys.exit(str(error))
    except subprocess.CalledProcessError:
        sys.exit(1)  # The program has reported the reason.


if __name__ == "__main__":
    main()
