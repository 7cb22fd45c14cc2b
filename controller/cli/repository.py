"""`flynn repository reset`: empty an app's git repository."""

from __future__ import annotations

from argparse import Namespace

from controller.cli import output
from controller.cli.command import YES, Failed, command
from controller.cli.session import Session
from controller.types import App


@command("repository reset", "flynn -a example repository reset -y", YES, needs_app=True)
def reset(session: Session, arguments: Namespace) -> None:
    """Delete all branches, tags and LFS files of the app's git repository.

    Use it when the repository is lost, damaged or too large. The app keeps running, and the next push recreates it.
    """
    app = session.request("GET", session.app_path(), App)
    if not arguments.is_yes and not output.is_asked(f"Empty the git repository of {app.name}?", flag="-y"):
        raise Failed("nothing was changed")
    session.request("DELETE", session.app_path("repository"))
    print(f"The repository of {app.name} is empty. To fill it again: git push flynn main")
