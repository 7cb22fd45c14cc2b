"""Subcommands that are separate programs, named `hostd-NAME`.

The administrative commands belong to the controller, which hostd must not import.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click

from discovery.wire.errors import NotFound
from hostd.cli.target import DaemonTarget

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

ADMIN_COMMANDS = {
    "bootstrap": "Start the platform's own services on this cluster.",
    "backup": "Back up the cluster to one file.",
    "restore": "Restore a cluster, or one app, from a backup.",
    "recover": "Remove a node that is lost for good, and restore its databases and volumes.",
    "kit": "Show or set up the recovery kit, which keeps the whole cluster in an S3 bucket.",
    "rebase": "Rebuild the images with current Debian packages, and move apps onto them.",
    "rotate": "Replace the cluster's keys and certificates.",
    "blobstore": "Show or change where slugs and git repositories are stored.",
    "feed": "Show or set the release feed, which announces new versions.",
    "domain": "Show or change the cluster's domain.",
    "router": "Show or change the trusted proxies and HTTP/3.",
    "acme": "Get certificates for all routes from Let's Encrypt or another ACME CA.",
    "signin": "Recover access to the dashboard, revoke tokens, or set up OpenID Connect.",
}
"""The external commands that are installed with hostd, and their summaries for `hostd --help`."""


class ExternalCommand(click.Command):
    """A subcommand that replaces this process with `hostd-NAME`."""

    def __init__(self, name: str, summary: str = "") -> None:
        super().__init__(name, help=summary)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Leave all arguments to the program, including `--` and `--help`."""
        ctx.args = args
        return args

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Let an administrative command complete its own arguments. Other programs may not support completion."""
        if self.name not in ADMIN_COMMANDS or not (program := find_program(self.name)):
            return []
        environment = os.environ | {"COMP_WORDS": shlex.join([program, *ctx.args, *filter(None, [incomplete])])}
        if environment["_HOSTD_COMPLETE"] != "fish_complete":  # fish passes the current word, not its index
            environment["COMP_CWORD"] = str(len(ctx.args) + 1)
        os.execve(program, [program], environment)  # noqa: S606 — no shell is needed

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Execute the program. An administrative command gets the selected run directory as `HOSTD_RUN_DIR`.

        Raises:
            Invalid: another host is selected, and the administrative commands act only on the local cluster.
            NotFound: the program is not installed.
        """
        if self.name in ADMIN_COMMANDS:
            _export_run_dir(ctx.obj)
        program = require_program(str(self.name))
        os.execv(program, [program, *ctx.args])  # noqa: S606 — no shell is needed


class RecordCommand(ExternalCommand):
    """A subcommand of `hostd discovery` that needs the types of all records, including the controller's."""

    def invoke(self, ctx: click.Context) -> NoReturn:
        """Execute the command. Raises `Invalid` if another host is selected."""
        _export_run_dir(ctx.obj)
        arguments = [sys.executable, "-I", "-m", "controller.admin.records", str(self.name), *ctx.args]
        os.execv(sys.executable, arguments)  # noqa: S606 — no shell is needed


def _export_run_dir(target: DaemonTarget) -> None:
    target.require_local()
    if target.run_dir or target.config_file:
        os.environ["HOSTD_RUN_DIR"] = str(target.local_config().run_dir)


def find_program(name: str) -> str | None:
    """Return the path of `hostd-NAME`, searching this program's directory first and then `PATH`."""
    sibling = Path(sys.argv[0]).resolve().parent / f"hostd-{name}"
    return str(sibling) if os.access(sibling, os.X_OK) else shutil.which(f"hostd-{name}")


def require_program(name: str) -> str:
    """Return the path of `hostd-NAME`. Raises `NotFound` if it is not installed."""
    if program := find_program(name):
        return program
    raise NotFound(f"the program hostd-{name} is not installed", hint="it must be in hostd's directory or on PATH")
