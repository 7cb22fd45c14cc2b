"""The identity of this node on disk: its random ID, and whether it has been retired from its cluster.

The name and the address of a node can be reused by another machine. The ID cannot: it is created once, and a machine
that is rebuilt, or that joins again after it was removed, gets a new one.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import tempfile

from hostd.config import Config
from rootfs.store import sync_dir


def new_id() -> str:
    """Return a random ID for a node or a cluster: 32 hex digits."""
    return secrets.token_hex(16)


def node_uuid(config: Config) -> str:
    """Return this node's ID, creating it on first use. Raises `OSError`."""
    if not config.uuid_file.exists():
        config.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=config.state_dir, prefix=".", buffering=0) as draft:
            draft.write(f"{new_id()}\n".encode())
            os.fsync(draft.fileno())
            with contextlib.suppress(FileExistsError):  # unlike a rename, a link keeps the ID of a concurrent caller
                os.link(draft.name, config.uuid_file)
        sync_dir(config.state_dir)
    return config.uuid_file.read_text().strip()
