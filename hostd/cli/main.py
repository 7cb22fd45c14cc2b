"""The `hostd` command: operate a node, its jobs and its cluster.

A subcommand's module is imported only when the subcommand is used, which keeps startup fast.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from discovery.kit.cli import CliGroup, completion_command, run_cli
from hostd.cli.external import ADMIN_COMMANDS, ExternalCommand, find_program
from hostd.cli.target import DaemonTarget

COMMANDS = {
    "up": "hostd.cli.node:up",
    "down": "hostd.cli.node:down",
    "daemon": "hostd.cli.node:run_daemon",
    "status": "hostd.cli.node:show_status",
    "version": "hostd.cli.node:show_version",
    "doctor": "hostd.cli.doctor:doctor",
    "guide": "hostd.cli.guide:show_guide",
    "ps": "hostd.cli.job:list_jobs",
    "run": "hostd.cli.run:run_job",
    "exec": "hostd.cli.exec:exec_in_job",
    "attach": "hostd.cli.attach:attach_job",
    "log": "hostd.cli.log:show_log",
    "events": "hostd.cli.events:show_events",
    "stats": "hostd.cli.stats:show_stats",
    "top": "hostd.cli.stats:show_top",
    "inspect": "hostd.cli.job:inspect_job",
    "stop": "hostd.cli.job:stop_jobs",
    "signal": "hostd.cli.job:signal_job",
    "kill": "hostd.cli.job:kill_jobs",
    "prune": "hostd.cli.job:remove_jobs",
    "image": "hostd.cli.image:image_group",
    "volume": "hostd.cli.volume:volume_group",
    "df": "hostd.cli.disk:show_disk_usage",
    "gc": "hostd.cli.disk:collect_garbage",
    "swap": "hostd.cli.swap:swap_group",
    "nodes": "hostd.cli.nodes:list_nodes",
    "token": "hostd.cli.join:print_token",
    "join": "hostd.cli.join:join",
    "drain": "hostd.cli.cluster:drain",
    "undrain": "hostd.cli.cluster:undrain",
    "address": "hostd.cli.address:address_group",
    "tag": "hostd.cli.cluster:tag",
    "suspend": "hostd.cli.suspend:suspend_app",
    "resume": "hostd.cli.suspend:resume_app",
    "remove": "hostd.cli.cluster:remove_node",
    "leave": "hostd.cli.leave:leave",
    "purge": "hostd.cli.leave:purge",
    "update": "hostd.cli.update:update",
    "patch": "hostd.cli.patch:patch_group",
    "tls": "hostd.cli.tls:tls_group",
    "discovery": "hostd.cli.discovery:discovery_group",
}


class _HostdGroup(CliGroup):
    """The top-level group. Like git, it runs the program `hostd-NAME` for an unknown command."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if command := super().get_command(ctx, cmd_name):
            return command
        return ExternalCommand(cmd_name) if find_program(cmd_name) else None


@click.group(
    "hostd",
    cls=_HostdGroup,
    lazy_commands=COMMANDS,
    commands=[
        *(ExternalCommand(name, summary) for name, summary in ADMIN_COMMANDS.items()),
        completion_command("hostd"),
    ],
    example="hostd run --image base -- /bin/echo hello",
)
@click.option(
    "--config",
    "config_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Settings file.  [default: /etc/hostd/hostd.toml]",
)
@click.option(
    "--run-dir", type=click.Path(readable=False), metavar="DIR", help="Directory that contains the daemon's sockets."
)
@click.option(
    "--host",
    "url",
    envvar="HOSTD_HOST",
    show_envvar=True,
    metavar="URL",
    help="Connect to a remote daemon at https://HOST:PORT.",
)
@click.option(
    "--cert",
    "cert_file",
    type=click.Path(),
    envvar="HOSTD_CERT",
    show_envvar=True,
    metavar="FILE",
    help="Client certificate for --host.",
)
@click.option(
    "--key",
    "key_file",
    type=click.Path(),
    envvar="HOSTD_KEY",
    show_envvar=True,
    metavar="FILE",
    help="Private key, if it is not in the --cert file.",
)
@click.option(
    "--ca",
    "ca_file",
    type=click.Path(),
    envvar="HOSTD_CA",
    show_envvar=True,
    metavar="FILE",
    help="CA certificate, if it is not in the --cert file.",
)
@click.pass_context
def cli(ctx: click.Context, /, **params: Any) -> None:
    """Run jobs on this host, and operate its cluster."""
    ctx.obj = DaemonTarget(**params)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status."""
    return run_cli(cli, argv)
