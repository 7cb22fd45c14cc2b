"""`python -m discovery.raft.rebuild --state-dir DIR`: set damaged files aside; the member comes back from its peers.

For a member of a cluster whose files are damaged, or whose disk was restored from an old copy. Its daemon must not be
running. The next start finds an empty directory, joins the cluster again and gets everything from the other members
(see `forming`). A member that is alone, or has the only vote, would lose what nobody else has: it is refused without
`--even-alone`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from discovery.raft.membership import config as membership
from discovery.raft.storage.disk import locked
from discovery.raft.storage.frames import Damaged
from discovery.wire import clock
from discovery.wire.errors import Conflict, NotFound, ServiceError


def set_aside(directory: Path, *, is_alone_fine: bool = False) -> Path:
    """Move everything into a new directory beside; return that.

    Raises:
        NotFound: there is nothing to move.
        Conflict: a daemon uses it, or no other member certainly has the data.
    """
    if not directory.is_dir() or not any(directory.iterdir()):
        raise NotFound(f"there is nothing in {directory}")
    if not is_alone_fine and _has_only_vote(directory):
        raise Conflict(
            f"the member in {directory} is alone, or has the only vote: no other certainly has its data",
            hint="--even-alone gives them up",
        )
    with locked(directory):
        aside = directory.with_name(f"{directory.name}.damaged-{int(clock.now_s())}")
        aside.mkdir(mode=0o700)
        for path in directory.iterdir():
            if path.name != "lock":
                path.rename(aside / path.name)
    return aside


def _has_only_vote(directory: Path) -> bool:
    try:
        return membership.read_identity(directory).has_only_vote
    except (FileNotFoundError, Damaged):  # it was never in a cluster, or cannot say
        return True


def main(arguments: Sequence[str] | None = None) -> int:
    """Set the files aside; return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m discovery.raft.rebuild", description=(__doc__ or "").split("\n\n")[0]
    )
    parser.add_argument("--state-dir", type=Path, required=True, metavar="DIR", help="the member's directory")
    parser.add_argument("--even-alone", action="store_true", help="also where no other member has the data")
    given = parser.parse_args(arguments)
    try:
        aside = set_aside(given.state_dir, is_alone_fine=given.even_alone)
    except ServiceError as error:
        print(f"{error.message}{f' ({error.hint})' if error.hint else ''}", file=sys.stderr)  # noqa: T201 — a command
        return error.exit_code
    print(f"set aside in {aside}; the member comes back from its peers when it starts")  # noqa: T201 — a command
    return 0


if __name__ == "__main__":
    sys.exit(main())
