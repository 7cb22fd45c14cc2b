"""What earlier runs have left: the results that let a run resume, and the durations that order the queue."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import msgspec

from tests.support.checkout import content_digest, import_digest
from tests.support.results import FileResult

SHARED_INPUTS = (".", ":!*.md", ":!tests/durations", ":(exclude,glob)tests/**/test_*.py")
"""The git pathspecs of what every result depends on. A test file or a document affects only the tests that name it."""


class StoredResult(msgspec.Struct, frozen=True):
    """The result of one file in one part. `inputs_digest` covers everything in the checkout that it depends on."""

    part: str
    inputs_digest: str
    result: FileResult


class ResultStore:
    """The latest result of each test file. A result counts only while the file's inputs are unchanged.

    The inputs are read when the store is opened, so it must be opened before the tests start.
    """

    def __init__(self, root: Path, file: Path, paths: Iterable[str]) -> None:
        self._file = file
        shared_digest = content_digest(*SHARED_INPUTS, root=root)
        self.digests = {path: f"{shared_digest}-{import_digest(root, path)}" for path in paths}
        self._stored: dict[tuple[str, str], StoredResult] = {}
        if file.exists():
            for stored in msgspec.json.decode(file.read_bytes(), type=list[StoredResult]):
                self._stored[stored.part, stored.result.path] = stored

    def passed_result(self, part: str, path: str) -> FileResult | None:
        """Return a file's result if it has passed on the current code."""
        stored = self._stored.get((part, path))
        if stored and stored.inputs_digest == self.digests[path] and stored.result.has_passed:
            return stored.result
        return None

    def forget(self, part: str, paths: Iterable[str]) -> None:
        """Drop the results of files that are about to run again, so that a crash cannot leave them as passed."""
        for path in paths:
            self._stored.pop((part, path), None)
        self._save()

    def add(self, part: str, results: Iterable[FileResult]) -> None:
        for result in results:
            self._stored[part, result.path] = StoredResult(part, self.digests[result.path], result)
        self._save()

    def _save(self) -> None:
        new_file = self._file.with_suffix(".new")
        new_file.write_bytes(msgspec.json.encode(list(self._stored.values())))
        new_file.replace(self._file)


def durations_file(root: Path, part: str) -> Path:
    return root / f"tests/durations/{part}.json"


def read_durations(root: Path, part: str) -> dict[str, float]:
    """Return the seconds that each file of a part took when they were last recorded."""
    file = durations_file(root, part)
    return json.loads(file.read_text()) if file.exists() else {}


def record_durations(root: Path, part: str, part_paths: Iterable[str], results: Iterable[FileResult]) -> None:
    """Update the durations of the files that have passed, and drop those of files that the part no longer has."""
    known_s = read_durations(root, part)
    known_s |= {result.path: round(result.duration_s, 1) for result in results if result.has_passed}
    durations_s = {path: known_s[path] for path in sorted(part_paths) if path in known_s}
    durations_file(root, part).write_text(json.dumps(durations_s, indent=0) + "\n")
