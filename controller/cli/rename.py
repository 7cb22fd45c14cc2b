"""`flynn rename`: change an app's name, and the git remotes that point to it."""

from __future__ import annotations

import sys

import click

from controller.cli import git, output
from controller.cli.deployment import watch_deployment
from controller.cli.edge.urls import get_urls, print_urls
from controller.cli.options import with_app, yes_option
from controller.cli.session import Session
from controller.model.deployments import AppRename, RenamePlan
from controller.model.endpoints.apps import GET_APP, RENAME_APP
from controller.model.endpoints.deployments import GET_DEPLOYMENT
from controller.model.errors import ChangeFailed
from controller.model.names import parse_app_name
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.wire.errors import Unavailable


@click.command("rename", cls=CliCommand, example="flynn -a example rename shop")
@click.argument("name", help="The new name.")
@yes_option
@with_app
def rename(session: Session, name: str, is_confirmed: bool) -> None:
    """Rename an app.

    Its default domain, its services and its git URL change, and the old ones stop working. It keeps everything else.
    A full set of new jobs starts before the old ones stop, and apps that link to it are restarted. The rename continues
    if this command is interrupted. When run from a terminal, the command asks for confirmation.
    """
    parse_app_name(name)
    app = session.send(GET_APP(session.app))
    question = f"Rename {app.name} to {name}? Its default URL and its git URL will change."
    if not is_confirmed and sys.stdin.isatty() and not output.confirm(question):
        raise CommandFailed("cancelled; the app was not renamed")
    session, remote_command = session.for_app(app.id), f"flynn remote add -y -a {name}"
    deployment = session.send(RENAME_APP(session.app, body=AppRename(name=name)))
    try:
        error = watch_deployment(session, deployment)
    except (KeyboardInterrupt, Unavailable):
        output.print_notice(f"The rename continues. Once `flynn apps` lists {name}, run: {remote_command}")
        raise
    if error is not None:
        raise ChangeFailed.wrapping(error, f"renaming {app.name} failed: ", hint="see `flynn ps` and `flynn log -n 50`")
    print(f"Renamed {app.name} to {name}")
    for remote, url in git.remotes().items():
        if git.parse_url(url) == (session.cluster.git_address, app.name):
            git.set_remote(remote, git.app_url(session.cluster.git_address, name))
            print(f"Updated git remote {remote}")
    print_urls(session, get_urls(session))
    print(f"Update any variable that contains the old URL or {app.name}-web. In other clones, run: {remote_command}")
    result = session.send(GET_DEPLOYMENT(deployment.id)).rename
    if isinstance(result, RenamePlan) and result.stale_apps:
        raise CommandFailed(
            f"restarting {', '.join(result.stale_apps)} failed, so some jobs still link to the old name",
            f"run `flynn -a {result.stale_apps[0]} restart` before you reuse the name {app.name}",
        )
