"""`flynn repository`: manage an app's git repository."""

from __future__ import annotations

from controller.cli import output
from controller.cli.options import with_app, yes_option
from controller.cli.session import Session
from controller.model.endpoints.apps import GET_APP, RESET_REPOSITORY
from discovery.kit.cli import CliGroup, CommandFailed

group = CliGroup("repository", help="Manage an app's git repository.")


@group.command("reset", example="flynn -a example repository reset -y")
@yes_option
@with_app
def reset(session: Session, is_confirmed: bool) -> None:
    """Delete all branches, tags and LFS files of the repository.

    Use it when the repository is lost, corrupt or too large. The app keeps running, and the next push recreates it.
    """
    app = session.send(GET_APP(session.app))
    if not is_confirmed and not output.confirm(f"Empty the git repository of {app.name}?"):
        raise CommandFailed("cancelled; the repository was not reset")
    session.send(RESET_REPOSITORY(session.app))
    print(f"The repository of {app.name} is empty. To recreate it, run: git push flynn main")
