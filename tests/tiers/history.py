"""What earlier runs have left: the results that let a run resume, and the durations that order the queue."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from tests.support.checkout import checkout_files, content_digest
from tests.support.results import FileResult


class PassedFiles(msgspec.Struct):
    """The results of the files that have passed on the checkout with this digest, by part and path."""

    checkout_digest: str
    results: dict[str, dict[str, FileResult]] = {}


class ResultStore:
    """The files that have passed on exactly the checkout's current content.

    A change to any file discards all results. We cannot know what a test reads: some check every document, and others
    start a virtual machine that runs further test files. Open the store before the tests start.
    """

    def __init__(self, root: Path, file: Path) -> None:
        self._root = root
        self._file = file
        self._file_states = self._read_file_states(checkout_files(root=root))
        self._passed = PassedFiles(content_digest(root=root))
        with suppress(FileNotFoundError, msgspec.DecodeError):  # Without readable results, every file runs.
            stored = msgspec.json.decode(file.read_bytes(), type=PassedFiles)
            if stored.checkout_digest == self._passed.checkout_digest:
                self._passed = stored

    def _read_file_states(self, names: Iterable[str]) -> dict[str, tuple[int, int]]:
        states = {}
        for name in names:
            with suppress(FileNotFoundError):
                status = (self._root / name).stat()
                states[name] = (status.st_mtime_ns, status.st_mode)
        return states

    def has_checkout_changed(self) -> bool:
        """Return whether a file was written, added or deleted since the store was opened.

        This compares modification times, so it also notices an edit that was undone, as by `git stash pop`.
        """
        return self._read_file_states(checkout_files(root=self._root)) != self._file_states

    def passed_result(self, part: str, path: str) -> FileResult | None:
        return self._passed.results.get(part, {}).get(path)

    def forget(self, part: str, paths: Iterable[str]) -> None:
        for path in paths:
            self._passed.results.get(part, {}).pop(path, None)
        self._save()

    def add(self, part: str, results: Iterable[FileResult]) -> None:
        self._passed.results.setdefault(part, {}).update({result.path: result for result in results})
        self._save()

    def _save(self) -> None:
        new_file = self._file.with_suffix(".new")
        new_file.write_bytes(msgspec.json.encode(self._passed))
        new_file.replace(self._file)


def durations_file(root: Path, part: str) -> Path:
    return root / f"tests/durations/{part}.json"


def read_durations(root: Path, part: str) -> dict[str, float]:
    """Return the seconds that each file of a part took when they were last saved."""
    file = durations_file(root, part)
    return json.loads(file.read_text()) if file.exists() else {}


def save_durations(root: Path, part: str, part_paths: Iterable[str], results: Iterable[FileResult]) -> None:
    """Update the durations of the files that have passed, and drop those of files that the part no longer has."""
    known_s = read_durations(root, part)
    known_s |= {result.path: round(result.duration_s, 1) for result in results if result.has_passed}
    durations_s = {path: known_s[path] for path in sorted(part_paths) if path in known_s}
    durations_file(root, part).write_text(json.dumps(durations_s, indent=0) + "\n")
