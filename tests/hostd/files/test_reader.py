"""What the real reader finds in an upper directory. tests/lab/test_kept_files.py runs it on a real overlay."""

from __future__ import annotations

import os
import shutil
import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from hostd.files import walk
from hostd.files.processes import run_scan
from hostd.files.walk import DEPTH_MAX, BoundedWalk, UpperDirectory
from hostd.types.files import FileGroup, FileSummary
from netns.syscalls import closing as closing_fd
from tests.hostd.files.support import write, write_database


@pytest.fixture
def upper(tmp_path: Path) -> Path:
    for name in ("upper", "image"):
        (tmp_path / name).mkdir()
    return tmp_path / "upper"


def scan(upper: Path, **fields: object) -> FileSummary:
    """Return the result of one process, after checking that two find as much."""
    task = {"layer_paths": [str(upper.with_name("image"))], "ignored_paths": [], "watched_paths": []}
    with closing_fd(os.open(upper, os.O_RDONLY)) as fd:
        summary, shared = (run_scan(task | fields, fd, 30, share_count) for share_count in (1, 2))
    assert shared == summary
    return summary


def test_database_is_recognized_by_its_content_among_many_files(upper: Path) -> None:
    databases = ("/app/logs/old.log", "/app/sessions/state", "/app/staticfiles/page.html", "/tmp/a.db")
    for path in databases:
        write_database(upper, path)
        for number in range(600):
            write(upper, f"{path}{number}")
    write(upper, "/app/not-a-database.db", bytes(4096))
    summary = scan(upper)
    assert summary.data == FileGroup(count=4, paths=databases)
    assert (summary.others, summary.gap) == (FileGroup(count=1, paths=("/app/not-a-database.db",)), "")


def test_summary_of_many_databases_is_small(upper: Path) -> None:
    content = write_database(upper, "/app/first.db").read_bytes()
    for number in range(999):
        write(upper, f"/app/{number}.db", content)
    data = scan(upper).data
    assert (data.count, len(data.paths)) == (1000, 16)


@pytest.mark.parametrize(
    ("path", "kind", "reported_path"),
    [
        ("/app/public/static/avatars/2027/a.png", "data", "/app/public/static/avatars/"),
        ("/app/storage/app/public/a.png", "data", "/app/storage/app/"),
        ("/rails/storage/ab/cd/abcd", "data", "/rails/storage/"),
        ("/app/uploads/shell.php", "code", "/app/uploads/shell.php"),
        ("/app/.profile.d/zz", "code", "/app/.profile.d/zz"),
        ("/app/rates.json", "others", "/app/rates.json"),
        ("/app/nltk_data/english.txt", "others", "/app/nltk_data/english.txt"),
    ],
)
def test_file_has_one_kind(upper: Path, path: str, kind: str, reported_path: str) -> None:
    write(upper, path)
    summary = scan(upper)
    paths_by_kind = {name: getattr(summary, name).paths for name in ("data", "code", "others")}
    assert paths_by_kind == {"data": (), "code": (), "others": (), kind: (reported_path,)}


def test_byproducts_are_not_reported(upper: Path) -> None:
    for path in ("/app/storage/framework/views/a.php", "/app/debug.log", "/app/build/media/a.png", "/etc/hosts"):
        write(upper, path)
    write(upper, "/app/uploads/.keep", b"")
    write_database(upper, "/root/.pki/nssdb/cert9.db")
    write_database(upper, "/app/celerybeat-schedule")
    assert scan(upper) == FileSummary()


def test_program_without_an_extension_is_code(upper: Path) -> None:
    write(upper, "/app/miner", b"\x7fELF").chmod(0o755)
    write(upper, "/app/notes").chmod(0o777)
    summary = scan(upper)
    assert (summary.code.paths, summary.others.paths) == (("/app/miner",), ("/app/notes",))


def test_copy_of_an_image_file_counts_only_once_its_content_changes(upper: Path) -> None:
    """The image's files are from the future, as those of a commit from a fast clock are."""
    image = upper.with_name("image")
    for file in (write_database(image, "/app/a.db"), write(image, "/app/app.py"), write(image, "/app/uploads/logo")):
        os.utime(file, (2**32, 2**32))
    shutil.copytree(image, upper, dirs_exist_ok=True)
    (upper / "app/app.py").chmod(0o777)
    assert scan(upper) == scan(upper, watched_paths=["/app/"]) == FileSummary()
    write(upper, "/app/uploads/logo", b"y")
    assert scan(upper).data.paths == ("/app/uploads/",)


def test_database_of_the_image_counts_if_only_its_log_has_changed(upper: Path) -> None:
    original = write_database(upper.with_name("image"), "/a.db")
    with closing(sqlite3.connect(original)) as database:
        database.execute("pragma journal_mode=wal")
    shutil.copy2(original, upper)
    with closing(sqlite3.connect(upper / "a.db", isolation_level=None)) as database:
        database.execute("insert into notes values (1)")
        assert scan(upper) == FileSummary(data=FileGroup(count=1, paths=("/a.db",)))
        assert scan(upper, watched_paths=["/a.db", "/b.db"]).written_paths == ("/a.db",)
        assert scan(upper, ignored_paths=["/a.db"]) == FileSummary()


def test_code_in_a_watched_directory_is_reported(upper: Path) -> None:
    for path in ("/app/uploads/a.png", "/app/uploads/deep/marker.php", "/app/other.php"):
        write(upper, path)
    write(upper, "/app/cgi-bin/marker", b"#!/bin/sh").chmod(0o755)
    code = scan(upper, watched_paths=["/app/uploads/", "/app/cgi-bin"]).code
    assert code.paths == ("/app/cgi-bin/marker", "/app/uploads/deep/marker.php")


def test_watched_paths_are_measured_with_their_journals(upper: Path) -> None:
    for path in ("/a.db", "/a.db-wal", "/uploads/deep/a.png", "/other"):
        write(upper, path, bytes(100))
    assert scan(upper, watched_paths=["/a.db", "/uploads/"]).written_bytes == 300


def test_links_and_special_files_are_not_followed_or_opened(upper: Path, tmp_path: Path) -> None:
    outside = write_database(tmp_path, "/host/uploads/secret.db")
    (upper / "file.db").symlink_to(outside)
    (upper / "directory").symlink_to(tmp_path / "host")
    os.mkfifo(upper / "pipe.db")
    assert scan(upper) == FileSummary()
    assert scan(upper, watched_paths=["/directory/uploads/", "/file.db", "/../host/"]) == FileSummary()


def test_entry_that_keeps_changing_its_kind_never_leads_outside(upper: Path, tmp_path: Path) -> None:
    write(tmp_path, "/host/secret", b"secret")
    write(upper, "/kinds/file", b"own")
    write(upper, "/kinds/directory/secret", b"own")
    (upper / "kinds/file-link").symlink_to(tmp_path / "host/secret")
    (upper / "kinds/directory-link").symlink_to(tmp_path / "host")
    os.mkfifo(upper / "kinds/pipe")
    is_done = threading.Event()

    def swap() -> None:
        while not is_done.is_set():
            for path in list((upper / "kinds").iterdir()):
                path.rename(upper / "entry").rename(path)

    swapper = threading.Thread(target=swap)
    swapper.start()
    contents = set()
    try:
        with UpperDirectory("/", os.open(upper, os.O_RDONLY), []) as root:
            for _ in range(20_000):
                contents.add(root.read_start("entry", 10))
                if directory := root.open_child("entry"):
                    with directory:
                        contents.add(directory.read_start("secret", 10))
    finally:
        is_done.set()
        swapper.join()
    assert contents == {b"", b"own"}


def test_name_that_is_not_utf8_is_reported(upper: Path) -> None:
    write_database(upper, "/a.db").rename(upper / os.fsdecode(b"\xff\n.db"))
    assert scan(upper).data.paths == ("/\ufffd\n.db",)


def test_tree_that_is_too_deep_makes_the_result_unknown(upper: Path) -> None:
    write_database(upper, "/a" * DEPTH_MAX + "/deep.db")
    write_database(upper, "/z/near.db")
    summary = scan(upper)
    assert (summary.data.paths, bool(summary.gap)) == (("/z/near.db",), True)


@pytest.mark.parametrize(("timeout_s", "entries_max"), [(0, 10_000), (60, 10)])
def test_walk_stops_at_its_limits_and_says_so(
    upper: Path, monkeypatch: pytest.MonkeyPatch, timeout_s: float, entries_max: int
) -> None:
    monkeypatch.setattr(walk, "ENTRIES_MAX", entries_max)
    for number in range(1500):
        write(upper, str(number))
    bounded = BoundedWalk(timeout_s)
    with UpperDirectory("/", os.open(upper, os.O_RDONLY), []) as root:
        assert sum(len(names) for _, names in bounded.batches(root)) == 1000
    assert bounded.gap
