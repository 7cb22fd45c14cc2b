"""The record that `make test-all` writes for a commit, and that `make release` requires."""

from __future__ import annotations

import subprocess
from pathlib import Path

import msgspec

RECORDS_DIR = "build/gate"


class PartRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one part of the gate. `duration_s` is the sum over its files, of which several run at once."""

    passed_files: list[str]
    missing_files: list[str]
    """The files that have failed, or have not run."""
    passed_test_count: int
    skipped_test_counts: dict[str, int]
    """By the reason, which is always something that the machine lacks."""
    duration_s: float


class GateRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What has passed on one commit. `parts` has every part of the gate, also one that has not run."""

    commit: str
    parts: dict[str, PartRecord]


class CommitNotVerified(Exception):
    """The checkout is not a commit that has passed the whole gate."""


def checked_out_commit(root: Path) -> str:
    """Return the ID of the commit whose files are in `root`.

    Raises:
        CommitNotVerified: `root` is not a git repository, or has files that differ from its commit.
    """
    changes = _git(root, "status", "--porcelain", "--untracked-files=normal").splitlines()
    if changes:
        raise CommitNotVerified(f"the checkout has uncommitted changes, such as {changes[0][3:]}")
    return _git(root, "rev-parse", "HEAD").strip()


def _git(root: Path, *args: str) -> str:
    result = subprocess.run(["git", *args], cwd=root, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise CommitNotVerified(f"git cannot name the checkout's commit: {result.stderr.strip()}")
    return result.stdout


def record_file(root: Path, commit: str) -> Path:
    return root / RECORDS_DIR / f"{commit}.json"


def write_record(root: Path, record: GateRecord) -> Path:
    """Replace the record of a commit, and return its path."""
    file = record_file(root, record.commit)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(msgspec.json.format(msgspec.json.encode(record)) + b"\n")
    return file


def require_complete_record(root: Path) -> GateRecord:
    """Return the record of the checkout's commit, if that has passed every part of the gate.

    Raises:
        CommitNotVerified: The checkout has changes, or its record is missing, unreadable or incomplete.
    """
    commit = checked_out_commit(root)
    file = record_file(root, commit)
    try:
        record = msgspec.json.decode(file.read_bytes(), type=GateRecord)
    except FileNotFoundError:
        raise CommitNotVerified(f"commit {commit[:12]} has no record of `make test-all`") from None
    except (OSError, msgspec.DecodeError) as error:
        raise CommitNotVerified(f"cannot read {file}: {error}") from error
    if record.commit != commit or not record.parts:
        raise CommitNotVerified(f"{file} is not a record of commit {commit[:12]}")
    incomplete_names = [name for name, part in record.parts.items() if part.missing_files]
    if incomplete_names:
        raise CommitNotVerified(f"commit {commit[:12]} has not passed these parts: {', '.join(incomplete_names)}")
    return record
