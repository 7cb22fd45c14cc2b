"""The copy of a masked volume has its files, but nothing that the mask has replaced."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from controller.appliances.volume_copy import copy_volume

REAL = "realvalue"


def test_replaced_values_remain_in_an_sqlite_database_but_not_in_its_copy(tmp_path: Path) -> None:
    live, source, target = tmp_path / "live", tmp_path / "source", tmp_path / "target"
    live.mkdir()
    with closing(sqlite3.connect(live / "app.db", isolation_level=None)) as database:
        database.executescript(
            f"""
            PRAGMA journal_mode = WAL; PRAGMA secure_delete = OFF;
            CREATE TABLE people AS WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 500)
                SELECT '{REAL}' || i AS name FROM n;
            CREATE VIRTUAL TABLE "search ""index" USING fts5 (name); INSERT INTO "search ""index" SELECT * FROM people;
            PRAGMA wal_checkpoint; UPDATE people SET name = 'masked'; UPDATE "search ""index" SET name = 'masked';
            """
        )
        shutil.copytree(live, source)  # The mask has ended without a checkpoint.
    assert REAL.encode() in (source / "app.db").read_bytes()
    target.mkdir()
    copy_volume(source, target)
    assert [path.name for path in target.iterdir()] == ["app.db"]
    assert REAL.encode() not in (target / "app.db").read_bytes()
    with closing(sqlite3.connect(target / "app.db")) as copy:
        assert copy.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        assert copy.execute("""SELECT count(*) FROM "search ""index" ('masked')""").fetchone() == (500,)


def test_modes_times_and_links_are_kept_and_an_earlier_attempt_is_replaced(tmp_path: Path) -> None:
    source, target, outside = tmp_path / "source", tmp_path / "target", tmp_path / "outside"
    for directory in (source / "private", target / "stale"):
        directory.mkdir(parents=True, mode=0o700)
    outside.write_text("outside")
    (source / "private/file").write_text("content")
    (source / "private/file").chmod(0o640)
    (source / "hard").hardlink_to(source / "private/file")
    (source / "soft").symlink_to(outside)
    copy_volume(source, target)
    assert sorted(path.name for path in target.rglob("*")) == ["file", "hard", "private", "soft"]
    for name in ("private", "private/file", "soft"):
        old, new = (source / name).lstat(), (target / name).lstat()
        assert (new.st_mode, new.st_mtime_ns, new.st_nlink) == (old.st_mode, old.st_mtime_ns, old.st_nlink)
    assert ((target / "hard").read_text(), (target / "soft").readlink()) == ("content", outside)


def test_database_that_cannot_be_rebuilt_is_not_copied(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    (source / "app.db").write_bytes(b"SQLite format 3\0" + REAL.encode() * 100)
    with pytest.raises(sqlite3.Error, match=r"'app\.db' cannot be rebuilt"):
        copy_volume(source, target)


def test_sparse_file_stays_sparse(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    for directory in (source, target):
        directory.mkdir()
    with (source / "sparse").open("wb") as file:
        file.seek(8 << 20)
        file.write(b"end")
    copy_volume(source, target)
    assert (target / "sparse").read_bytes() == (source / "sparse").read_bytes()
    assert (target / "sparse").stat().st_blocks * 512 < 1 << 20
