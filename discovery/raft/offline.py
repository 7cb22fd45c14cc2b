"""Work on a store's files while no daemon has them open: restore a snapshot, force a new cluster.

    D.draft           a store that is being written; worthless, and removed by the next attempt
    D.next            a whole and synced store that is to replace D
    D.before-N        a store that was replaced; we never remove it
    D.force           a request that the member in D continue alone, as a new cluster

A new store is written beside the old one, synced, and renamed to `D.next`. Whoever opens the store next (the daemon as
it starts, or this program if none runs) sets the old one aside and puts the new one in its place. Each step is one
rename, so after a crash there is the old store or the new one, and the next start continues.

The new store continues far ahead in revisions, and everything before is compacted. The revisions in between may have
been given to changes that are lost now, and clients that saw those must not mistake later changes for them.

A member of a cluster becomes a new cluster with a new number, of which it is the only member. Former members cannot
join before they were wiped, so two histories never mix. Forcing keeps every entry of the member's log, also those that
it never knew to be committed, for they may have been acknowledged. What only the lost members had is lost.
`hostd discovery` is the caller.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import secrets
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from discovery.raft.core import MEMBERSHIP, REGULAR
from discovery.raft.fsm import Machine
from discovery.raft.membership import config as membership
from discovery.raft.membership.config import Identity, Membership, Peer
from discovery.raft.storage import snapshot
from discovery.raft.storage import wal as journal
from discovery.raft.storage.disk import DISK, locked
from discovery.raft.storage.frames import Damaged
from discovery.raft.storage.wal import Journal
from discovery.store import codec
from discovery.store.codec import Unreadable
from discovery.store.operations import Image, RangeRequest
from discovery.store.state import State
from discovery.wire.errors import Conflict, Internal, Invalid, NotFound, ServiceError, Unauthorized

AHEAD = 1_000_000_000
"""How many revisions are skipped: more than can have been lost."""


def beside(directory: Path, suffix: str) -> Path:
    """Return a path beside a store's directory."""
    return directory.with_name(directory.name + suffix)


def read(file: Path) -> Machine:
    """Read a snapshot file, whole and checked.

    Raises:
        NotFound, Unauthorized, Invalid: it cannot be read, or is no snapshot.
    """
    try:
        return Machine(snapshot.load_file(file))
    except FileNotFoundError as error:
        raise NotFound(f"there is no {file}") from error
    except PermissionError as error:
        raise Unauthorized(f"{file} cannot be read", hint="try again with sudo") from error
    except OSError as error:
        raise Invalid(f"{file}: {error.strerror}") from error
    except (Damaged, Unreadable) as error:
        raise Invalid(
            f"{error}", hint="the file is damaged or no snapshot: `hostd discovery snapshot save` writes them"
        ) from error


def prepare(file: Path, directory: Path, *, may_discard: bool, address: str = "") -> dict[str, int]:
    """Write the store that a snapshot holds, so that the next start puts it in place of the present one.

    A daemon may have the present one open. `address` is where other members reach this one.

    Raises:
        Conflict: there is a store already, and `may_discard` is not set.
    """
    found = read(file)
    if not may_discard and has_store(directory):
        raise Conflict(
            f"{directory} holds a store, which the snapshot would replace",
            hint="--discard-current replaces it: what was written since the snapshot is lost to clients, and the old"
            f" store is kept as {directory.name}.before-N",
        )
    _write_next(directory, found.state, *found.place, [], address)
    return contents(found.state)


def contents(state: State) -> dict[str, int]:
    """Return a store's figures, for the operator."""
    return {"revision": state.revision, "keys": state.key_count, "leases": state.lease_count}


def _write_next(
    directory: Path, state: State, index: int, term: int, requests: list[tuple[int, int]], address: str
) -> None:
    draft, ready = beside(directory, ".draft"), beside(directory, ".next")
    for old in (draft, ready):
        shutil.rmtree(old, ignore_errors=True)
    draft.mkdir(mode=0o700, parents=True)
    alone = b""
    if (directory / "identity").exists():
        alone = _found(directory, draft, address)
    snapshot.save(draft, index, term, codec.encode_snapshot(codec.Meta(alone, requests), _image(state)))
    draft.rename(ready)
    DISK.sync_directory(ready.parent)


def _image(state: State) -> Image:
    """Return a store far ahead in revisions and without history, so that every client reads it anew."""
    live = state.read(RangeRequest(key=b"\0", range_end=b"\0")).records
    revision = state.revision + AHEAD
    return Image(revision, revision, state.leases(), live, [])


def _found(directory: Path, draft: Path, address: str) -> bytes:
    """Give a member a new incarnation in `draft`; return the membership that has no other member."""
    old = membership.read_identity(directory)
    cluster_id = secrets.randbits(62) + 1
    fresh = Identity(old.member_id, secrets.randbits(62) + 1, cluster_id)
    membership.save_identity(draft, fresh)
    me = Peer(old.member_id, address, fresh.incarnation, True, True)
    return membership.encode(Membership(cluster_id, (me,)))


def load(directory: Path) -> tuple[Machine, int, int]:
    """Read a store that no daemon has open, every entry of its log applied; return it, and the last index and term.

    Raises:
        Damaged, Unreadable: the files are not what was written.
    """
    machine = Machine(snapshot.load(directory))
    index, term = machine.place
    journal = Journal(directory, snapshot_index=index, snapshot_term=term)
    try:
        for payload, at, in_term in [entry for entry in journal.entries if entry[1] > index]:
            if payload[0] == MEMBERSHIP:
                machine.membership = membership.decode(payload[1:])
            elif payload[0] == REGULAR:
                machine.apply(payload[1:], at)
            index, term = at, in_term
        return machine, index, max(term, journal.term)
    finally:
        journal.close()


def force(directory: Path) -> dict[str, int]:
    """Prepare a member's store as a new cluster of it alone.

    Raises:
        NotFound: there is no store.
        Conflict: it is alone already, or a daemon has it open.
    """
    if not has_store(directory):
        raise NotFound(f"there is no store in {directory}")
    if not (directory / "identity").exists():
        raise Conflict("this member is alone already: there is nothing to force")
    with locked(directory):
        _check_knows(directory)
        store, index, term = load(directory)
        me = store.membership.find(membership.read_identity(directory).member_id) if store.membership else None
        _write_next(directory, store.state, index, term, store.requests.image(), me.address if me else "")
    return contents(store.state)


def _check_knows(directory: Path) -> None:
    """Check that a member still has what it has confirmed to the others.

    Raises:
        NotFound: its log was lost.
    """
    if not journal.is_there(directory) or membership.read_identity(directory).lost_cluster_id:
        raise NotFound(
            f"the log in {directory} was lost, and acknowledged changes with it",
            hint="force another member; or `hostd discovery snapshot restore FILE` continues from a snapshot",
        )


def request_force(directory: Path) -> None:
    """Have the daemon force a new cluster at its next start.

    Raises:
        NotFound, Conflict: there is nothing to force.
    """
    if not (directory / "identity").exists():
        raise Conflict("this member is alone already: there is nothing to force")
    _check_knows(directory)
    beside(directory, ".force").touch(mode=0o600)
    DISK.sync_directory(directory.parent)


def carry_out(directory: Path) -> str:
    """Do what was prepared or requested; return a line about it for the log, empty if nothing was.

    Raises:
        Conflict: a daemon has the store open.
    """
    said = []
    if aside := adopt_next(directory):
        said.append(f"another store was put in place; the old one is in {aside}")
    requested = beside(directory, ".force")
    if requested.exists():
        force(directory)
        aside = adopt_next(directory)
        said.append(f"this member continues alone, as a new cluster; the old store is in {aside}")
        requested.unlink()
        DISK.sync_directory(directory.parent)
    return "; ".join(said)


def has_store(directory: Path) -> bool:
    """Return whether a directory has files of a store."""
    names = [path.name for path in directory.iterdir()] if directory.is_dir() else []
    return any(name.startswith(("journal-", "snapshot-")) for name in names)


def adopt_next(directory: Path) -> Path | None:
    """Put a prepared store, if there is one, in place of the present one; return where the old one is now.

    Raises:
        Conflict: a daemon has the present one open.
    """
    ready, aside = beside(directory, ".next"), None
    if not ready.exists():
        return None
    with beside(directory, ".swap").open("w") as swapping:
        fcntl.flock(swapping, fcntl.LOCK_EX)
        if not ready.exists():
            return None
        Journal(ready).close()  # without one it would count as a store that has lost its log
        if directory.exists():
            with locked(directory, hint="it takes the new store when it starts"):
                aside = next(path for n in range(1, 10_000) if not (path := beside(directory, f".before-{n}")).exists())
                directory.rename(aside)
        ready.rename(directory)
        DISK.sync_directory(directory.parent)
    return aside


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command; return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m discovery.raft.offline", description=__doc__.partition("\n")[0])
    commands = parser.add_subparsers(dest="command", required=True)
    verify = commands.add_parser("verify", help="read a snapshot file and say what is in it")
    restore = commands.add_parser("restore", help="prepare the store that a snapshot file holds")
    for command in (verify, restore):
        command.add_argument("file", type=Path)
    restore.add_argument("--state-dir", type=Path, required=True)
    restore.add_argument("--discard-current", action="store_true")
    restore.add_argument("--address", default="")
    adopt = commands.add_parser("adopt", help="put a prepared store in place, if no daemon runs")
    adopt.add_argument("--state-dir", type=Path, required=True)
    forced = commands.add_parser("force", help="make a member a new cluster of it alone")
    forced.add_argument("--state-dir", type=Path, required=True)
    forced.add_argument("--when-it-starts", action="store_true", help="leave it to the daemon's next start")
    given = parser.parse_args(arguments)
    os.umask(0o077)
    try:
        shown: dict[str, int] | dict[str, str] = {}
        if given.command == "verify":
            shown = contents(read(given.file).state)
        elif given.command == "restore":
            shown = prepare(given.file, given.state_dir, may_discard=given.discard_current, address=given.address)
        elif given.command == "adopt":
            shown = {"aside": str(adopt_next(given.state_dir) or "")}
        elif given.when_it_starts:
            request_force(given.state_dir)
        else:
            shown = force(given.state_dir)
            adopt_next(given.state_dir)
        print(json.dumps(shown))
    except ServiceError as error:
        return fail(error)
    except (Damaged, Unreadable) as error:
        return fail(Internal(f"the store's files cannot be used: {error}"))
    except OSError as error:
        return fail(Internal(f"the disk fails: {error}"))
    return 0


def fail(error: ServiceError) -> int:
    """Print an error as `hostd discovery` reads it; return the exit status."""
    print(json.dumps({"message": error.message, "hint": error.hint, "code": error.code}), file=sys.stderr)
    return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
