"""The identity of this node on disk: its random ID, its own key and its retirement status.

The name and the address of a node can be reused by another node. The ID is created once and never reused. A node that
is rebuilt, or that joins again after it was removed, gets a new ID.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import subprocess
import sys
import tempfile

from discovery.wire.errors import Unavailable
from hostd.config import HostdConfig
from hostd.types.conditions import Condition
from rootfs.files import sync_dir, write_durably

_RETIREMENT_REASONS = {
    "removed": "was removed from its cluster",
    "superseded": "belongs to an old generation of its cluster, from before a forced recovery or a restore",
    "replaced": "was replaced by another node with the same name",
    "left": "has left its cluster",
}


def new_id() -> str:
    """Return a random ID for a node or a cluster: 32 hex digits."""
    return secrets.token_hex(16)


def node_uuid(config: HostdConfig) -> str:
    """Return this node's ID, creating it on first use. Raises `OSError`."""
    if not config.uuid_file.exists():
        config.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=config.state_dir, prefix=".", buffering=0) as temp_file:
            temp_file.write(f"{new_id()}\n".encode())
            os.fsync(temp_file.fileno())
            with contextlib.suppress(FileExistsError):  # unlike a rename, a link keeps the ID of a concurrent caller
                os.link(temp_file.name, config.uuid_file)
        sync_dir(config.state_dir)
    return config.uuid_file.read_text().strip()


def retire(config: HostdConfig, reason: str) -> None:
    """Record that this node must stop serving. The daemon detects this within five seconds.

    `reason` is `removed`, `superseded`, `replaced` or `left`. Raises `OSError`.
    """
    with contextlib.suppress(FileExistsError):
        config.retired_file.symlink_to(reason)  # a symlink needs no data block, so this works on a full disk
    sync_dir(config.state_dir)


def retirement(config: HostdConfig) -> Condition | None:
    """Return the `removed` condition of a retired node, or `None` while it is a member."""
    try:
        reason = str(config.retired_file.readlink())
    except FileNotFoundError:
        return None
    hint = (
        f"To add it again with its volumes, run `hostd remove {config.host_id}` on a node of the cluster if "
        "`hostd nodes` still lists it there. Then run the join command from `hostd token` here. "
        "`hostd volume list` shows the volumes. If none is needed, `hostd purge` deletes everything."
    )
    description = _RETIREMENT_REASONS.get(reason, _RETIREMENT_REASONS["left"])
    message = f"Node {config.host_id} {description}. It runs no jobs and keeps its volumes."
    return Condition(kind="removed", message=message, hint=hint, blocks_placement=True)


async def ensure_key(config: HostdConfig) -> str:
    """Return the PEM certificate of this node's own key, creating the pair on first use. Raises `Unavailable`.

    Every node holds the key of the cluster's CA, and a removed node keeps it. A certificate from the CA therefore
    cannot identify a peer at an unknown address. This key never leaves its node. Other nodes pin its self-signed
    certificate, so neither a wrong clock nor a CA rotation keeps a node from finding its cluster.
    """
    if not config.node_pem.exists():
        # A separate process, because importing `cryptography` would cost the daemon 10 MiB for its lifetime.
        command = (sys.executable, "-P", "-m", "discovery.wire.tls.certificates", node_uuid(config))
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        if result.returncode:
            raise Unavailable(f"cannot create {config.node_pem}: {result.stderr.strip()[-500:]}")
        try:
            config.node_pem.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            await asyncio.to_thread(write_durably, config.node_pem, result.stdout.encode(), mode=0o600)
        except OSError as error:
            raise Unavailable(f"cannot write {config.node_pem}: {error.strerror}") from error
    certificate, end, _ = config.node_pem.read_text().partition("-----END CERTIFICATE-----\n")
    return certificate + end
