"""`flynn compose reset`: let the compose file decide the settings again that were changed by hand."""

from __future__ import annotations

import click

from controller.cli.options import with_app
from controller.cli.session import Session
from controller.model.apps import AppChange
from controller.model.compose_overrides import meta_with_overrides, read_overrides
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from discovery.kit.cli import CliCommand
from discovery.wire.errors import NotFound


@click.command("reset", cls=CliCommand, example="flynn -a shop-web compose reset processes.web.count")
@click.argument("names", metavar="[NAME]...", nargs=-1)
@with_app
def reset(session: Session, names: tuple[str, ...]) -> None:
    """Stop keeping an app's manual settings.

    A deploy of a project keeps the settings that you have changed by hand, and its plan names them. After this command,
    the next deploy takes them from the compose file again. Without a NAME, this applies to all of them.
    """
    app = session.send(GET_APP(session.app))
    overrides = read_overrides(app)
    for name in names:
        if name not in overrides.all_names:
            listed = ", ".join(overrides.all_names) or "none"
            raise NotFound(f"{app.name} has no manual setting {name!r}", hint=f"its manual settings: {listed}")
    ended_names = names or overrides.all_names
    if not ended_names:
        print(f"{app.name} has no manual settings")
        return
    meta = meta_with_overrides(app, overrides.without(ended_names))
    session.send(UPDATE_APP(app.id, body=AppChange(meta=meta)))
    print(f"The next deploy takes these from the compose file: {', '.join(ended_names)}")
