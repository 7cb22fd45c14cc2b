"""Decommission this node. `hostd leave` keeps its volumes, and `hostd purge` deletes all of its data."""

from __future__ import annotations

import contextlib
import os
import sys

import click

from discovery.kit.cli import CliCommand
from discovery.types import StoreStatus
from discovery.wire.errors import Conflict, Invalid, ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.cli.target import DaemonTarget
from hostd.config import HostdConfig

_yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")


def _confirm(config: HostdConfig) -> None:
    """Prompt for the node's name. Raises `Invalid` for any other input, or without a terminal."""
    with contextlib.suppress(EOFError):
        if sys.stdin.isatty() and input(f"Type the node's name ({config.host_id}) to continue: ") == config.host_id:
            return
    raise Invalid("not confirmed: nothing was changed", hint="type the node's name at the prompt, or pass --yes")


@click.command("leave", cls=CliCommand, example="hostd leave")
@_yes_option
@click.pass_obj
def leave(target: DaemonTarget, yes: bool) -> None:
    """Leave the cluster, keeping this node's volumes.

    Use this if the cluster no longer exists or is unreachable. Otherwise, run `hostd remove` on another node.
    """
    from hostd.cli import background
    from hostd.node import identity

    background.require_root()
    config = target.local_config()
    status = StoreStatus(member_id=config.host_id, role="")
    with contextlib.suppress(ServiceError):
        status = SyncHttpClient(f"unix://{config.discovery_socket}").request("GET", "/status", into=StoreStatus)
    if status.leader_id and status.role != "learner" and len(status.members) > 1:
        raise Conflict(
            f"{config.host_id} is a voting member of a working cluster",
            hint=f"run `hostd remove {config.host_id}` on another node instead",
        )
    print(f"This stops every job and the store on {config.host_id}. Its volumes stay on disk.")
    if [member.id for member in status.members] == [config.host_id]:
        print(f"{config.host_id} is the only node, so this stops the cluster and its apps. Run `hostd backup` first.")
    if not yes:
        _confirm(config)
    identity.retire(config, "left")
    print(f"{config.host_id} has left its cluster. To join one again, run the command that `hostd token` prints.")


@click.command("purge", cls=CliCommand, example="hostd purge")
@_yes_option
@click.pass_obj
def purge(target: DaemonTarget, yes: bool) -> None:
    """Uninstall hostd and delete all of this node's data.

    Lists the volumes that would be deleted and asks for confirmation.
    """
    from hostd.cli import background
    from hostd.node import identity, self_update
    from hostd.node.cluster import roster

    background.require_root()
    config = target.local_config()
    script = self_update.provision_script(self_update.SOURCE_DIR)
    if not script.exists():
        raise Unavailable("this hostd runs from a checkout and is not installed", hint="run `make purge` there")
    print(f"This stops every job and deletes {config.state_dir}, {config.cache_dir} and {self_update.INSTALL_PREFIX}.")
    volumes = sorted(path.name for path in (config.state_dir / "volumes").glob("[!.]*"))
    print("These volumes are deleted and cannot be recovered:" if volumes else "This node has no volumes.")
    for name in volumes:
        print(f"  {name}")
    if identity.retirement(config) is None and len(roster.read_nodes(config)) > 1:
        print(f"{config.host_id} is still in its cluster: also run `hostd remove {config.host_id}` on another node.")
    if not yes:
        _confirm(config)
    paths = {
        "HOSTD_PREFIX": self_update.INSTALL_PREFIX,
        "HOSTD_STATE_DIR": config.state_dir,
        "HOSTD_RUN_DIR": config.run_dir,
        "HOSTD_CACHE_DIR": config.cache_dir,
    }
    sys.stdout.flush()
    os.chdir("/")
    environment = os.environ | {name: str(path) for name, path in paths.items()}
    os.execve("/bin/bash", ["bash", str(script), "purge"], environment)  # noqa: S606 — runs hostd's own installer
