"""`flynn access-log`: choose whether the routers log an app's requests."""

from __future__ import annotations

from controller.cli import output
from controller.cli.options import json_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.access_log import GET_ACCESS_LOG_SETTING, SET_ACCESS_LOG_SETTING
from controller.model.logs import AccessLogSetting
from discovery.kit.cli import CliGroup

group = CliGroup("access-log", help="Log an app's HTTP requests.", default_command="status")


@group.command("status", example="flynn access-log")
@json_option
@with_app
def status(session: Session, is_json: bool) -> None:
    """Print whether the access log is on or off."""
    setting = session.send(GET_ACCESS_LOG_SETTING(session.app))
    if is_json:
        output.print_json(setting)
    else:
        print("on" if setting.is_enabled else "off")


@group.command("on", example="flynn access-log on")
@with_app
def enable(session: Session) -> None:
    """Log one line for each HTTP request, which `flynn log --access` shows.

    A line has the client's address and the path, but no query string, cookie or password.
    """
    session.send(SET_ACCESS_LOG_SETTING(session.app, body=AccessLogSetting(is_enabled=True)))
    print(f"The access log of {session.app} is on. Follow it with `flynn log --access -f`.")


@group.command("off", example="flynn access-log off")
@with_app
def disable(session: Session) -> None:
    """Stop logging requests. The existing lines remain until the routers' logs rotate."""
    session.send(SET_ACCESS_LOG_SETTING(session.app, body=AccessLogSetting(is_enabled=False)))
    print(f"The access log of {session.app} is off.")
