"""`flynn maintenance`: show a maintenance page instead of an app."""

from __future__ import annotations

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.maintenance import GET_MAINTENANCE, SET_MAINTENANCE
from controller.model.routes import Maintenance
from discovery.kit.cli import CliGroup

group = CliGroup("maintenance", help="Show a maintenance page instead of an app.", default_command="status")


@group.command("status", example="flynn maintenance")
@json_option
@with_app
def status(session: Session, is_json: bool) -> None:
    """Print whether maintenance mode is on or off."""
    maintenance = session.send(GET_MAINTENANCE(session.app))
    if is_json:
        output.print_json(maintenance)
    else:
        print("on" if maintenance.is_enabled else "off")


@group.command("on", example="flynn maintenance on")
@with_app
def enable(session: Session) -> None:
    """Answer the app's HTTP requests with a maintenance page (status 503).

    The app's processes keep running, and its TCP and UDP routes are not affected.
    """
    session.send(SET_MAINTENANCE(session.app, body=Maintenance(is_enabled=True)))
    print(f"Maintenance mode is on for {session.app}. End it with `flynn maintenance off`.")


@group.command("off", example="flynn maintenance off")
@with_app
def disable(session: Session) -> None:
    """Forward HTTP requests to the app again."""
    session.send(SET_MAINTENANCE(session.app, body=Maintenance(is_enabled=False)))
    print(f"Maintenance mode is off for {session.app}.")
