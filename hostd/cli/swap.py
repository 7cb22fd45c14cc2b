"""`hostd swap`: give builds and backups a swap file."""

from __future__ import annotations

import click

from discovery.kit.cli import CliCommand, CliGroup, WholeNumber
from hostd.cli import background
from hostd.cli.target import DaemonTarget
from hostd.node import swap
from hostd.types.limits import MIB


@click.group("swap", cls=CliGroup, example="hostd swap enable")
def swap_group() -> None:
    """Let builds that do not fit into this node's memory use swap.

    Backups and test restores may use it too. Apps, databases and the router stay in memory.
    """


@swap_group.command("enable", cls=CliCommand, example="hostd swap enable --size 4096")
@click.option(
    "--size",
    "size_mib",
    type=WholeNumber(256, 65536),
    default=2048,
    show_default=True,
    metavar="MIB",
    help="Size of the swap file.",
)
@click.pass_obj
def enable_swap(target: DaemonTarget, size_mib: int) -> None:
    """Create a swap file in the state directory, and use it now and after each boot.

    The file is not encrypted. A build's variables can end up in it. Without systemd and cgroup v2, so can the cluster's
    secrets.
    """
    background.require_root()
    file = target.local_config().swap_file
    swap.enable(file, size_mib * MIB)
    print(f"Builds can use {size_mib} MiB of swap in {file}. To remove it: hostd swap disable")


@swap_group.command("disable", cls=CliCommand, example="hostd swap disable")
@click.pass_obj
def disable_swap(target: DaemonTarget) -> None:
    """Stop using the swap file, and delete it. Other swap of the host is not changed."""
    background.require_root()
    file = target.local_config().swap_file
    had_file = file.exists()
    swap.disable(file)
    print(f"Deleted {file}" if had_file else "This node has no swap file of hostd")
