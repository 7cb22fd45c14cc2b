"""Take this machine out of service: `hostd leave` keeps its volumes, `hostd purge` deletes everything."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from typing import Any

from discovery.types import StoreStatus
from discovery.wire.errors import Conflict, Invalid, ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.cli.command import add
from hostd.cli.connect import local_config
from hostd.config import Config


def _confirm(arguments: argparse.Namespace, config: Config) -> None:
    """Have the operator type the node's name, unless `--yes` was given. Raises `Invalid`."""
    if arguments.yes:
        return
    with contextlib.suppress(EOFError):
        if sys.stdin.isatty() and input(f"Type the node's name ({config.host_id}) to continue: ") == config.host_id:
            return
    raise Invalid("not confirmed: nothing was changed", hint="type the node's name at the prompt, or pass --yes")


def leave(arguments: argparse.Namespace) -> None:
    """Retire this node without its cluster, which may be gone or unreachable."""
    from hostd.cli import background
    from hostd.node import identity

    background.require_root()
    config = local_config(arguments)
    status = StoreStatus(member_id=config.host_id, role="")
    with contextlib.suppress(ServiceError):
        status = SyncHttpClient(f"unix://{config.discovery_socket}").request("GET", "/status", into=StoreStatus)
    if status.leader_id and status.role != "learner" and len(status.members) > 1:
        raise Conflict(
            f"{config.host_id} has a vote in a working cluster",
            hint=f"run `hostd remove {config.host_id}` on another node instead",
        )
    print(f"This stops every job and the store on {config.host_id}. Its volumes stay on disk.")
    if [member.id for member in status.members] == [config.host_id]:
        print(f"{config.host_id} is the only node, so this ends the cluster and its apps. Run `hostd backup` first.")
    _confirm(arguments, config)
    identity.retire(config, "left")
    print(f"{config.host_id} has left its cluster. The line from `hostd token` joins it to one again.")


def purge(arguments: argparse.Namespace) -> None:
    """List what would be lost, ask, and run the installer's `purge`."""
    from hostd.cli import background
    from hostd.node import identity, self_update
    from hostd.node.cluster import roster

    background.require_root()
    config = local_config(arguments)
    script = self_update.SOURCE / "vagrant" / "provision.sh"
    if not script.exists():
        raise Unavailable("this hostd runs from a checkout and is not installed", hint="run `make purge` there")
    print(f"This stops every job and deletes {config.state_dir}, {config.cache_dir} and {self_update.PREFIX}.")
    volumes = sorted(path.name for path in (config.state_dir / "volumes").glob("[!.]*"))
    print("These volumes are deleted and cannot be recovered:" if volumes else "This node has no volumes.")
    for name in volumes:
        print(f"  {name}")
    if identity.retirement(config) is None and len(roster.read_nodes(config)) > 1:
        print(f"{config.host_id} is still in its cluster: also run `hostd remove {config.host_id}` on another node.")
    _confirm(arguments, config)
    paths = {
        "HOSTD_PREFIX": self_update.PREFIX,
        "HOSTD_STATE_DIR": config.state_dir,
        "HOSTD_RUN_DIR": config.run_dir,
        "HOSTD_CACHE_DIR": config.cache_dir,
    }
    sys.stdout.flush()
    os.chdir("/")
    environment = os.environ | {name: str(path) for name, path in paths.items()}
    os.execve("/bin/bash", ["bash", str(script), "purge"], environment)  # noqa: S606 — our own installer


def declare(commands: Any) -> None:
    """Add the commands."""
    made = [
        add(
            commands, "leave", leave, "stop serving as a node, keeping the volumes", "hostd leave",
            details="For a machine whose cluster is gone or unreachable. Otherwise use `hostd remove` on another node.",
        ),
        add(
            commands, "purge", purge, "stop everything and delete this node's data and program", "hostd purge",
            details="Lists the volumes that would be deleted and asks for confirmation.",
        ),
    ]  # fmt: skip
    for command in made:
        command.add_argument("--yes", action="store_true", help="do not ask for confirmation")
