"""Quarantine a member's files so that it recovers its data from its peers.

Usage: `python -m discovery.raft.rebuild --state-dir DIR`, while the daemon is stopped.

Use this if the files are corrupt or the disk was restored from an old copy. On its next start the member has an empty
directory and rejoins the cluster (see `bootstrap`). A standalone member or a sole voter may hold the only copy of the
data, so rebuilding it requires `--force`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from discovery import clock
from discovery.raft.membership import config as membership
from discovery.raft.storage.disk import lock_directory
from discovery.raft.storage.frames import CorruptFile
from discovery.wire.errors import Conflict, NotFound, ServiceError


def quarantine(directory: Path, *, force: bool = False) -> Path:
    """Move the files in `directory` to a new sibling directory, and return its path.

    Raises:
        NotFound: `directory` is missing or empty.
        Conflict: a daemon is using it, or it may hold the only copy of the data and `force` is not set.
    """
    if not directory.is_dir() or not any(directory.iterdir()):
        raise NotFound(f"{directory} is missing or empty")
    if not force and _may_hold_only_copy(directory):
        raise Conflict(
            f"the member in {directory} is standalone or the sole voter, so it may hold the only copy of the data",
            hint="use --force to discard the data",
        )
    with lock_directory(directory):
        destination = directory.with_name(f"{directory.name}.corrupt-{int(clock.now_s())}")
        destination.mkdir(mode=0o700)
        for path in directory.iterdir():
            if path.name != "lock":
                path.rename(destination / path.name)
    return destination


def _may_hold_only_copy(directory: Path) -> bool:
    try:
        return membership.read_identity(directory).is_sole_voter
    except (FileNotFoundError, CorruptFile):  # The member was never in a cluster, or its role is unknown.
        return True


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m discovery.raft.rebuild", description=(__doc__ or "").split("\n\n")[0]
    )
    parser.add_argument("--state-dir", type=Path, required=True, metavar="DIR", help="the member's state directory")
    parser.add_argument("--force", action="store_true", help="proceed even if no other member has the data")
    options = parser.parse_args(arguments)
    try:
        destination = quarantine(options.state_dir, force=options.force)
    except ServiceError as error:
        print(f"{error.message}{f' ({error.hint})' if error.hint else ''}", file=sys.stderr)  # noqa: T201 — command output
        return error.exit_code
    print(f"moved the files to {destination}; the member will recover from its peers when it starts")  # noqa: T201
    return 0


if __name__ == "__main__":
    sys.exit(main())
