"""Which of the files that a job has written count as data. tests/lab/test_kept_files.py runs the scripts."""

from __future__ import annotations

import pytest

from controller.server.job_files import classify_files


@pytest.mark.parametrize(
    ("line", "path"),
    [
        ("file 3 /app/data/default.txt", "/app/data/"),
        ("file 3 /app/server-data/board-a.json", "/app/server-data/"),
        ("database 3 /app/.data/bookmarks.db", "/app/.data/"),
        ("file 3 /app/dbs/users/MANIFEST-000002", "/app/dbs/"),
        ("file 3 /app/public/uploads/2027/a.png", "/app/public/uploads/"),
        ("database 0 /app/prisma/dev.db", "/app/prisma/dev.db"),
    ],
)
def test_name_identifies_data_at_any_time(line: str, path: str) -> None:
    assert classify_files([line]) == ({path}, set())


def test_other_file_is_data_only_after_the_start() -> None:
    assert classify_files(["file 3 /app/config.js", "file 900 /app/todo.json"]) == (set(), {"/app/todo.json"})


@pytest.mark.parametrize(
    "line",
    [
        "database 900 /app/celerybeat-schedule",
        "file 900 /app/storage/framework/views/ab.php",
        "file 900 /app/flask_session/ab",
        "file 900 /app/debug.log.1",
        "file 900 /app/.bash_history",
        "file 900 /app/staticfiles/data/a.json",
        "file 900 rest of a name with a newline",
    ],
)
def test_byproduct_is_not_data(line: str) -> None:
    assert classify_files([line]) == (set(), set())
