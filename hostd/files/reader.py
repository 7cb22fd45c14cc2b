"""The program that reads a job's files for hostd.

A job can have a million files. A thread that read them would compete with hostd's event loop for the interpreter's
lock, so each task is a process of its own, with a low priority. Every deploy waits for one, so the program imports
little. It reads its task from standard input, as a JSON object with the field `action`:

    scan     Print a `FileSummary`.
    retain   Write the job's data files to the archive `archive_path`, and print a `FileSummary`.
    pack     Print an archive of the `paths` of a running job.
    select   Print an archive of the `paths` in the archive `archive_path`.

All but `select` read the upper directory that the descriptor `upper_fd` refers to.
"""

from __future__ import annotations

import json
import math
import os
import sys
from contextlib import suppress
from typing import Any

from hostd.files.scan import UpperScan, find_code, find_written
from hostd.files.walk import ENTRIES_MAX, BoundedWalk, UpperDirectory

EXIT_NOTHING_FOUND = 3
DATA_PATHS_MAX = 16
EXAMPLES_MAX = 3
_RETAINED_PATHS_MAX = 10_000
"""Applies to each of databases, upload directories and other files. The files within a directory do not count."""
_RETAINED_MAX = 200_000
"""The entries of an archive, which its writer and its readers hold in memory."""


def _open_root(task: dict[str, Any]) -> UpperDirectory:
    image_fds = []
    for layer_path in reversed(task["layer_paths"]):
        with suppress(FileNotFoundError):  # The garbage collector may have removed the layers of an ended job.
            image_fds.append(os.open(layer_path, os.O_RDONLY | os.O_DIRECTORY))
    # The processes of a shared scan inherit one descriptor, but each needs its own position in the directory.
    return UpperDirectory("/", os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=task["upper_fd"]), image_fds)


def _as_text(path: str) -> str:
    """A file's name need not be UTF-8, but JSON must be."""
    return os.fsencode(path).decode(errors="replace")


def _group(count: int, paths: list[str]) -> dict[str, object]:
    return {"count": count, "paths": [_as_text(path) for path in paths]}


def _print_summary(scan: UpperScan, gap: str) -> None:
    data_paths = scan.uploads.paths(DATA_PATHS_MAX // 2) + scan.databases.paths(DATA_PATHS_MAX)
    summary = {
        "data": _group(scan.uploads.count + scan.databases.count, sorted(data_paths[:DATA_PATHS_MAX])),
        "code": _group(scan.code.count, scan.code.paths(EXAMPLES_MAX)),
        "code_directories": [_as_text(path) for path in data_paths if path in scan.uploads_with_code],
        "others": _group(scan.others.count, scan.others.paths(EXAMPLES_MAX)),
        "gap": gap,
    }
    json.dump(summary, sys.stdout)


def _scan(task: dict[str, Any]) -> int:
    root = _open_root(task)
    walk = BoundedWalk(task["timeout_s"])
    if task["watched_paths"]:
        if task["share"]:  # The first process does all of this work.
            return EXIT_NOTHING_FOUND
        sizes_bytes = find_written(root, walk, task["watched_paths"])
        code = find_code(root, walk, sizes_bytes)
        summary = {
            "written_paths": list(sizes_bytes),
            "written_bytes": sum(sizes_bytes.values()),
            "code": _group(code.count, code.paths(EXAMPLES_MAX)),
            "gap": walk.gap,
        }
        json.dump(summary, sys.stdout)
        return 0
    scan = UpperScan(task["ignored_paths"], task["share"], task["share_count"])
    scan.run(root, walk)
    _print_summary(scan, walk.gap)
    return 0


def _retain(task: dict[str, Any]) -> int:
    root = _open_root(task)
    scan_walk = BoundedWalk(task["timeout_s"] / 2)
    scan = UpperScan(ignored_paths=())
    scan.run(root, scan_walk)
    groups = (scan.databases, scan.uploads, scan.others)  # If the space runs out, the last ones are left out.
    if not any(group.count for group in groups):
        return EXIT_NOTHING_FOUND

    from hostd.files import archive  # Most jobs have nothing to retain, and tarfile doubles the time to start.

    copy_walk = BoundedWalk(task["timeout_s"] / 2)
    with open(task["archive_path"], "xb") as output, archive.open_for_writing(output) as tar:  # noqa: PTH123
        archiver = archive.UpperArchiver(root, copy_walk, tar, max_bytes=task["max_bytes"], max_entries=_RETAINED_MAX)
        for group in groups:
            paths = group.paths(_RETAINED_PATHS_MAX)
            for path in paths:
                archiver.add(path)
            if len(paths) < group.count:
                copy_walk.gap = copy_walk.gap or f"only {_RETAINED_PATHS_MAX} files outside upload directories are kept"
    if archiver.is_empty():  # There was no room. A record would list files that cannot be fetched.
        sys.exit(copy_walk.gap or EXIT_NOTHING_FOUND)
    _print_summary(scan, scan_walk.gap or copy_walk.gap)
    return 0


def _pack(task: dict[str, Any]) -> int:
    from hostd.files import archive

    walk = BoundedWalk(task["timeout_s"])
    with archive.open_for_writing(sys.stdout.buffer) as tar:
        archiver = archive.UpperArchiver(_open_root(task), walk, tar, max_bytes=math.inf, max_entries=ENTRIES_MAX)
        for path in task["paths"]:
            archiver.add(path)
        if walk.gap:  # The archive then lacks its end, so that no reader takes it for complete.
            sys.exit(walk.gap)
    return 0


def _select(task: dict[str, Any]) -> int:
    import tarfile

    from hostd.files import archive

    with tarfile.open(task["archive_path"], "r:") as source:
        if task["is_relative"]:
            is_found = archive.select_relative(source, sys.stdout.buffer, task["paths"][0])
        else:
            is_found = archive.select(source, sys.stdout.buffer, task["paths"])
    return 0 if is_found else EXIT_NOTHING_FOUND


def main() -> int:
    task = json.load(sys.stdin)
    actions = {"scan": _scan, "retain": _retain, "pack": _pack, "select": _select}
    return actions[task["action"]](task)


if __name__ == "__main__":
    sys.exit(main())
