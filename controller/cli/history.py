"""`flynn history`: what an app was at each time, and which times can be restored."""

from __future__ import annotations

import click

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.history import GET_HISTORY
from controller.model.resources import format_time
from discovery.kit.cli import CliCommand


@click.command("history", cls=CliCommand, example="flynn history")
@json_option
@with_app
def history(session: Session, is_json: bool) -> None:
    """List an app's deploys, database switches and backups, and the times to which it can be restored."""
    timeline = session.send(GET_HISTORY(session.app))
    if is_json:
        output.print_json(timeline)
        return
    output.print_table(("TIME", "EVENT"), [(format_time(event.at), event.text) for event in timeline.events])
    print()
    output.print_fields({"Restorable": "\n".join(map(str, timeline.spans)) or "no time yet"})
