"""`flynn remote`: connect a git repository to an existing app."""

from __future__ import annotations

import click

from controller.cli import git
from controller.cli.app import confirm_remote
from controller.cli.options import with_app
from controller.cli.session import DEFAULT_REMOTE, Session
from controller.model.endpoints.apps import GET_APP
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid

group = CliGroup("remote", help="Connect a git repository to an existing app.")


@group.command("add", example="flynn remote add -a example")
@click.argument("remote", default=DEFAULT_REMOTE, help=f"Name of the git remote. Default: {DEFAULT_REMOTE}.")
@click.option("-y", "--yes", "is_confirmed", is_flag=True, help="Replace an existing git remote without asking.")
@with_app
def add(session: Session, remote: str, is_confirmed: bool) -> None:
    """Add an app's git remote to this repository."""
    app = session.send(GET_APP(session.app))
    url = git.app_url(session.cluster.git_address, app.name)
    if not git.is_repository():
        raise Invalid("this is not a git repository", hint=f"run `git init`, or get the code with `git clone {url}`")
    confirm_remote(remote, url, is_confirmed=is_confirmed, rename_hint="pass another name for the remote")
    git.set_remote(remote, url)
    print(f"Git remote {remote} is {url}")
