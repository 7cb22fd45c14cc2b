"""`flynn create`, `apps`, `info` and `delete`: manage apps and their git remotes."""

from __future__ import annotations

import contextlib
import re
import sys

import click

from controller.cli import git, output
from controller.cli.edge import sleep
from controller.cli.edge.urls import get_urls, port_url, print_urls, urls_query
from controller.cli.options import json_option, with_app, with_cluster, yes_option
from controller.cli.pending import print_pending
from controller.cli.session import APP_OPTION, DEFAULT_REMOTE, WITHOUT_SECRETS, Session
from controller.model.apps import APPLIANCE_META_KEY, App, NewApp
from controller.model.endpoints.apps import GET_APP, LIST_APP_STATUSES
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.forks import LIST_FORKS
from controller.model.endpoints.formations import LIST_FORMATIONS
from controller.model.endpoints.maintenance import GET_MAINTENANCE
from controller.model.endpoints.nodes import GET_SURVIVAL
from controller.model.endpoints.releases import GET_RELEASE
from controller.model.endpoints.resources import LIST_APP_RESOURCES
from controller.model.endpoints.review_apps import LIST_REVIEW_APPS
from controller.model.endpoints.routes import LIST_ROUTES
from controller.model.endpoints.volumes import LIST_VOLUMES
from controller.model.errors import AppHasVolumes
from controller.model.names import parse_app_name
from controller.model.releases import Release
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError

_REMOTE_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,62}")


@click.command("create", cls=CliCommand, example="flynn create example")
@click.argument("name", default="", help="Name of the app. Default: the value of -a, or else a random name.")
@click.option(
    "-r",
    "--remote",
    metavar="NAME",
    default=DEFAULT_REMOTE,
    show_default=True,
    help="Git remote to add, or '' for none.",
)
@click.option("-y", "--yes", "is_confirmed", is_flag=True, help="Replace an existing git remote without asking.")
@click.option("--team", default="", metavar="TEAM", help="The app's team. Default: FLYNN_TEAM, then your only team.")
@with_app
def create(session: Session, name: str, remote: str, team: str, is_confirmed: bool) -> None:
    """Create an app and add a git remote for it.

    A name has 1 to 40 lowercase letters, digits and dashes. The command prints the app's URL.
    """
    name = name or click.get_current_context().meta.get(APP_OPTION, "")
    if name:
        parse_app_name(name)
    if remote:
        url = git.app_url(session.cluster.git_address, name)
        confirm_remote(remote, url, is_confirmed=is_confirmed, rename_hint="-r NAME to use another name")
    should_add_remote = bool(remote) and git.is_repository()
    app = session.create_app(NewApp(name=name, team=team))
    url = git.app_url(session.cluster.git_address, app.name)
    if should_add_remote:
        git.set_remote(remote, url)
    print(f"Created {app.name}")
    with contextlib.suppress(ServiceError):  # The app exists, so the command must still succeed.
        print_urls(session, get_urls(session.for_app(app.name)))
    if remote and not should_add_remote:
        output.print_notice(
            f"This is not a git repository. In the app's repository, run: git remote add {remote} {url}"
        )


def confirm_remote(remote: str, url: str, *, is_confirmed: bool, rename_hint: str) -> None:
    """Validate the name of a git remote, and ask before replacing another URL. Raises an error unless it may be set."""
    if not _REMOTE_NAME_PATTERN.fullmatch(remote):
        raise Invalid(f"invalid git remote name {remote!r}", hint="use letters, digits, dots, dashes and underscores")
    existing_url = git.remotes().get(remote)
    if existing_url in (None, url) or is_confirmed:
        return
    if not sys.stdin.isatty():
        hint = f"pass -y to replace it, or {rename_hint}"
        raise Conflict(f"git remote {remote!r} already exists ({existing_url})", hint=hint)
    if not output.confirm(f"Git remote {remote!r} already exists ({existing_url}). Replace it?"):
        raise CommandFailed("cancelled; nothing was changed")


@click.command("apps", cls=CliCommand, example="flynn apps")
@click.option("--all", "show_all", is_flag=True, help="Include the platform's own apps and the servers of databases.")
@json_option
@with_cluster
def list_apps(session: Session, show_all: bool, is_json: bool) -> None:
    """List the apps, with their state and URL.

    STATE is up (all jobs work), degraded (some do, or a database is down), down (it serves nothing), stopped (scaled
    to 0), asleep, maintenance, deploying, new (never deployed) or failed (its first deploy failed).
    """
    apps = session.send(LIST_APP_STATUSES(query=urls_query(session)))
    apps = [app for app in apps if show_all or app.meta.get("system") != "true"]
    if is_json:
        output.print_json(apps)
        return
    rows = [(app.name, app.shown_state, app.url, _appliance_note(app)) for app in apps]
    output.print_table(("NAME", "STATE", "URL", "NOTE" if any(row[-1] for row in rows) else ""), rows)


def _appliance_note(app: App) -> str:
    provider = app.meta.get(APPLIANCE_META_KEY) if app.meta.get("system") == "true" else None
    return f"{provider} server, managed by the platform" if provider else ""


@click.command("info", cls=CliCommand, example="flynn -a example info")
@json_option
@with_app
def info(session: Session, is_json: bool) -> None:
    """Show an app's URLs, release and scale, and what the loss of each node would cost."""
    print_info(session, is_json=is_json)


def print_info(session: Session, *, is_json: bool = False) -> None:
    app = session.send(GET_APP(session.app))
    routes = session.send(LIST_ROUTES(session.app))
    formations = session.send(LIST_FORMATIONS(session.app))
    version = f"v{get_release(session, app.release_id, WITHOUT_SECRETS).number}" if app.release_id else ""
    counts = next((formation.processes for formation in formations if formation.release_id == app.release_id), {})
    git_url = git.app_url(session.cluster.git_address, app.name)
    web_urls = get_urls(session)
    port_urls = [port_url(session, route) for route in routes if route.kind != "http"]
    is_in_maintenance = session.send(GET_MAINTENANCE(session.app)).is_enabled
    sleep_status, survival = sleep.fetch_status(session), None
    with contextlib.suppress(ServiceError):  # An older controller has no prediction, and the rest is still useful.
        survival = session.send(GET_SURVIVAL(session.app))
    if is_json:
        urls = [url.url for url in web_urls] + port_urls
        summary = {"app": app, "git_url": git_url, "urls": urls, "release": version, "processes": counts}
        output.print_json(
            summary | {"is_in_maintenance": is_in_maintenance, "sleep": sleep_status, "survival": survival}
        )
        return
    print(f"=== {app.name}")
    if is_in_maintenance:
        print("Status:   in maintenance; end it with `flynn maintenance off`")
    print(f"Git URL:  {git_url}")
    print_urls(session, web_urls)
    for url in port_urls:
        print(f"{url[:3].upper()} URL:  {url}")
    print(f"Release:  {version or 'none yet; deploy with `git push flynn main`'}")
    print("Scale:    " + (" ".join(f"{name}={count}" for name, count in sorted(counts.items())) or "no processes"))
    if sleep_status.after_s:
        print(f"Sleep:    {sleep.describe(sleep_status)}")
    if survival and survival.nodes:
        print("", *survival.lines(), sep="\n")
    print_pending(session)


@click.command("delete", cls=CliCommand, example="flynn -a example delete -y")
@yes_option
@click.option("--with-volumes", is_flag=True, help="Also delete volumes that contain data.")
@click.option("--purge", is_flag=True, help="Delete it permanently now. This needs an admin.")
@click.option("-r", "--remote", metavar="NAME", default=DEFAULT_REMOTE, show_default=True, help="Git remote to remove.")
@with_app
def delete(session: Session, is_confirmed: bool, with_volumes: bool, purge: bool, remote: str) -> None:
    """Stop and delete an app.

    This deletes its git repository, releases, routes, schedules, review apps, forks, build cache and volumes, and
    removes the local git remote. Resources that no other app uses are deleted too. For 7 days, `flynn trash restore`
    brings back everything except review apps, forks and the build cache.
    """
    app = session.send(GET_APP(session.app))
    volumes = session.send(LIST_VOLUMES(session.app))
    volume_names = ", ".join(volume.name for volume in volumes if volume.state != "new")
    if volume_names and not with_volumes:
        raise AppHasVolumes(
            f"{app.name} has volumes with data: {volume_names}", hint="pass --with-volumes to delete them with the app"
        )
    contents = "its git repository, releases and routes"
    if volume_names:
        contents += f", and the data of its volumes {volume_names}"
    if review_apps := session.send(LIST_REVIEW_APPS(session.app)):
        contents += f", and its review apps {', '.join(review.name for review in review_apps)}"
    with contextlib.suppress(NotFound):  # An older controller has no forks.
        if forks := session.send(LIST_FORKS(session.app)):
            contents += f", and its forks {', '.join(fork.name for fork in forks)}"
    resources = session.send(LIST_APP_RESOURCES(session.app))
    resource_names = ", ".join(item.name for item in resources if item.attachments.keys() == {app.name})
    is_recoverable = not app.fork and not purge
    if resource_names:
        contents += f", and its resources {resource_names}"
    contents += " (recoverable for 7 days)" if is_recoverable else " (permanently)"
    if not is_confirmed and not output.confirm(f"Delete {app.name} with {contents}?"):
        raise CommandFailed("cancelled; the app was not deleted")
    query = {name: "" for name, is_set in (("volumes", with_volumes), ("purge", purge)) if is_set}
    deletion = session.send(DELETE_APP(session.app, query=query))
    if git.remotes().get(remote) == git.app_url(session.cluster.git_address, app.name):
        git.remove_remote(remote)
    volumes_text = f", volumes: {deletion.volume_count}" if deletion.volume_count else ""
    print(f"Deleted {app.name} (releases: {deletion.release_count}, routes: {deletion.route_count}{volumes_text})")
    if is_recoverable:
        output.print_notice(f"To restore it within 7 days: flynn trash restore {app.name}")


def release_label(releases: list[Release], release_id: str) -> str:
    """Return a release's version, such as `v3`, or its ID if it is not in `releases`."""
    return next((f"v{release.number}" for release in releases if release.id == release_id), release_id)


def get_release(session: Session, reference: str, query: dict[str, str] | None = None) -> Release:
    """Return the release with the given ID or version (`v3`). Raises `NotFound`."""
    return session.send(GET_RELEASE(session.app, reference, query=query or {}))


def current_release(session: Session, query: dict[str, str] | None = None) -> Release | None:
    """Return the app's current release, or `None` if it has none."""
    app = session.send(GET_APP(session.app))
    if not app.release_id:
        return None
    try:
        return get_release(session, app.release_id, query)
    except NotFound:
        return None
