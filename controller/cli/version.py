"""`flynn version`."""

from __future__ import annotations

from argparse import Namespace

from controller.cli import output
from controller.cli.command import command
from controller.cli.session import Session
from discovery.wire.version import VERSION


@command("version", "flynn version", has_json=True, needs_cluster=False)
def show(_: Session, arguments: Namespace) -> None:
    """Print the version of this command."""

    if arguments.is_json:
        output.print_json({"version": VERSION})
    else:
        print(f"flynn {VERSION}")
