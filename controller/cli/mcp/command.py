"""`flynn mcp`. The SDK is optional and slow to import, so it is loaded only when the command runs."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import click

from controller.cli.options import with_cluster
from controller.cli.session import APP_OPTION, Session
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.wire.errors import Invalid


@click.command("mcp", cls=CliCommand, example="flynn mcp --allow-write")
@click.option("--allow-write", "allows_write", is_flag=True, help="Also offer the tools that create and change apps.")
@with_cluster
def mcp(session: Session, allows_write: bool) -> None:
    """Serve tools to a coding agent over MCP.

    The agent starts this command, and speaks the Model Context Protocol on its stdin and stdout. The tools act with
    your token, and hide the apps' secrets. They deploy only files from the working directory and below it.
    """
    if APP_OPTION in click.get_current_context().meta:
        raise Invalid(
            "-a would not restrict the agent to one app", hint="give it a token from `flynn token create NAME -a APP`"
        )
    if find_spec("mcp") is None:
        raise CommandFailed(
            "`flynn mcp` needs the optional Python package mcp, which is not installed",
            "run the line that `flynn cluster installer --update` prints, with --mcp at its end",
        )
    from controller.cli.mcp.server import ToolServer

    ToolServer(session.cluster, Path.cwd().resolve(), allows_write=allows_write).run()
