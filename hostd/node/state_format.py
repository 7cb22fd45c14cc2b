"""The format number of a node's state directory, which keeps older code from running on the node.

The number is stored in `STATE_DIR/format` before any other state is written. State without it was written by a
development version from before the first release, and cannot be upgraded.

The format is the cluster version that code must support to run here. It rises only after an update is complete
(`hostd.node.compatibility`), so a failed update can always roll back.

`python -m hostd.node.state_format` checks the configured state directory without changing it.
"""

from __future__ import annotations

import logging
import sys
from pathlib import Path

from discovery.wire.errors import Conflict, ServiceError
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.config import load
from rootfs.files import write_durably

log = logging.getLogger(__name__)

_INITIAL_FORMAT = 1
"""A node that joins during an update must be able to roll back with the others."""
_FORMAT_FILE = "format"
_STATE_ENTRIES = ("host_id", "hostd.db", "discovery", "volumes")
"""A directory holds state if it has any of these. Images, logs and a CA may exist before the daemon's first start."""


def check(state_dir: Path) -> int | None:
    """Return the format of a state directory, or `None` if it holds no state yet.

    Raises:
        Conflict: the format number is missing, corrupt or newer than `MAX_CLUSTER_VERSION`.
    """
    # Test for state first. In the other order, a concurrent first start would be mistaken for unversioned state.
    has_state = any((state_dir / name).exists() for name in _STATE_ENTRIES)
    path = state_dir / _FORMAT_FILE
    try:
        text = path.read_bytes().strip()
    except FileNotFoundError:
        if not has_state:
            return None
        raise Conflict(
            f"{state_dir} was written by a pre-release version of hostd and cannot be upgraded",
            hint=f"copy any data that you need from {state_dir / 'volumes'}, run `make purge` to delete this node "
            "with all its apps and volumes, and install again",
        ) from None
    if not text.isdigit() or int(text) < 1:
        raise Conflict(
            f"{path} is corrupt: it does not contain a format number",
            hint=f"if this version of hostd last ran on this node, run `echo {MAX_CLUSTER_VERSION} > {path}`",
        )
    if (format_number := int(text)) > MAX_CLUSTER_VERSION:
        raise Conflict(
            f"{state_dir} has state format {format_number}, but this version of hostd supports only formats "
            f"up to {MAX_CLUSTER_VERSION}, so it would misread the cluster's data",
            hint="install the version that last ran on this node, or a newer one",
        )
    return format_number


def initialize(state_dir: Path) -> None:
    """Check a state directory, and create it if it is new. Raises `Conflict`."""
    if check(state_dir) is None:
        state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        _write_format(state_dir, _INITIAL_FORMAT)


def advance(state_dir: Path, format_number: int) -> None:
    """Durably raise the format to at least `format_number`. Raises `Conflict`."""
    if format_number > (check(state_dir) or 0):
        _write_format(state_dir, format_number)
        log.info("this node now refuses code that does not support cluster version %d", format_number)


def _write_format(state_dir: Path, format_number: int) -> None:
    write_durably(state_dir / _FORMAT_FILE, f"{format_number}\n".encode())


def main() -> int:
    """Check the configured state directory, and return an exit status."""
    try:
        check(load({}).state_dir)
    except ServiceError as error:
        sys.stderr.write(f"hostd: {error.message}\n" + (f"  hint: {error.hint}\n" if error.hint else ""))
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
