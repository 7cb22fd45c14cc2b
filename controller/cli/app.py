"""`flynn create`, `apps`, `info`, `delete`: apps and their git remotes."""

from __future__ import annotations

import re
import sys
from argparse import Namespace
from contextlib import suppress

from controller.cli import git, output
from controller.cli.command import YES, Failed, argument, command
from controller.cli.session import REMOTE, Session
from controller.errors import AppHasVolumes
from controller.types import App, AppDeleted, AppVolume, Formation, NewApp, Release, parse_app_name
from discovery.wire.errors import Conflict, Invalid, NotFound
from router.types import Route, RouteStatus

_REMOTE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,62}")


@command(
    "create",
    "flynn create example",
    argument("name", metavar="NAME", nargs="?", default="", help="the app's name (default: one is made up)"),
    argument(
        "-r", "--remote", metavar="REMOTE", default=REMOTE, help=f"git remote to add (default: {REMOTE}; '' = none)"
    ),
    argument("-y", "--yes", action="store_true", dest="is_yes", help="replace a git remote of that name"),
)
def create(session: Session, arguments: Namespace) -> None:
    """Make an app, and a git remote in the current repository.

    A name has 1 to 40 lowercase letters, digits and dashes. Its first address is http://NAME.CLUSTER-DOMAIN.
    """
    if arguments.name:
        parse_app_name(arguments.name)
    if arguments.remote and not _REMOTE.fullmatch(arguments.remote):
        raise Invalid(
            f"git remote name {arguments.remote!r} is not allowed", hint="letters, digits, dot, dash, underscore"
        )
    remote = arguments.remote if arguments.remote and git.is_repository() else ""
    present = git.remotes().get(remote) if remote else None
    wanted = git.url_of(session.cluster.git_address, arguments.name)
    if present not in (None, wanted) and not arguments.is_yes:
        question = f"The git remote {remote!r} exists ({present}). Replace it?"
        if not sys.stdin.isatty():
            raise Conflict(f"the git remote {remote!r} exists ({present})", hint="-y replaces it, -r NAME uses another")
        if not output.is_asked(question, flag="-y"):
            raise Failed("nothing was created")
    app = session.request("POST", "/apps", App, NewApp(name=arguments.name))
    url = git.url_of(session.cluster.git_address, app.name)
    if remote:
        git.set_remote(remote, url)
    print(f"Created {app.name}")
    if arguments.remote and not remote:
        output.note(f"There is no git repository here. In yours: git remote add {arguments.remote} {url}")


@command("apps", "flynn apps", has_json=True)
def show_all(session: Session, arguments: Namespace) -> None:
    """List the apps: id and name."""
    apps = session.request("GET", "/apps", list[App])
    if arguments.is_json:
        output.print_json(apps)
    else:
        output.table(("ID", "NAME"), [(app.id, app.name) for app in sorted(apps, key=lambda app: app.name)])


def route_url(route: Route, git_address: str) -> str:
    """Say a route as the URL that reaches it; git goes through the same router."""
    if route.kind == "tcp":
        return f"tcp://{git_address.rpartition(':')[0]}:{route.port}"
    scheme = "https" if route.certificate else "http"
    return f"{scheme}://{route.domain}{'' if route.path == '/' else route.path}"


@command("info", "flynn -a example info", has_json=True, needs_app=True)
def info(session: Session, arguments: Namespace) -> None:
    """Show an app's addresses and state."""
    app = session.request("GET", session.app_path(), App)
    routes = session.request("GET", session.app_path("routes"), list[RouteStatus])
    formations = session.request("GET", session.app_path("formations"), list[Formation])
    name = (
        f"v{session.request('GET', session.app_path('releases', app.release_id), Release).number}"
        if app.release_id
        else ""
    )
    counts = next((f.processes for f in formations if f.release_id == app.release_id), {})
    git_url = git.url_of(session.cluster.git_address, app.name)
    urls = [route_url(route, session.cluster.git_address) for route in routes]
    if arguments.is_json:
        output.print_json({"app": app, "git_url": git_url, "urls": urls, "release": name, "processes": counts})
        return
    print(f"=== {app.name}")
    print(f"Git URL:  {git_url}")
    for url in urls:
        print(f"{'TCP' if url.startswith('tcp:') else 'Web'} URL:  {url}")
    print(f"Release:  {name or 'none yet: git push ' + REMOTE + ' main'}")
    print("Scale:    " + (" ".join(f"{kind}={n}" for kind, n in sorted(counts.items())) or "nothing runs"))


@command(
    "delete",
    "flynn -a example delete -y",
    YES,
    argument("--with-volumes", action="store_true", help="also when it has volumes with data: they go, too"),
    argument("-r", "--remote", metavar="REMOTE", default=REMOTE, help=f"git remote to remove (default: {REMOTE})"),
    needs_app=True,
)
def delete(session: Session, arguments: Namespace) -> None:
    """Stop an app and remove all that belongs to it.

    Its git repository, releases, routes, schedules, review apps, build cache and volumes go, and the git remote here.
    """
    app = session.request("GET", session.app_path(), App)
    found = session.request("GET", session.app_path("volumes"), list[AppVolume])
    volumes = ", ".join(volume.name for volume in found if volume.state != "new")
    if volumes and not arguments.with_volumes:
        raise AppHasVolumes(
            f"{app.name} has volumes with data: {volumes}", hint="flynn delete --with-volumes removes them, too"
        )
    what = "its git repository, releases and routes" + (f", and the data of its volumes {volumes}" if volumes else "")
    with suppress(NotFound):  # an older controller
        if reviews := session.request("GET", session.app_path("reviews"), list[App]):
            what += f", and its review apps {', '.join(each.name for each in reviews)}"
    if not arguments.is_yes and not output.is_asked(f"Delete {app.name} with {what}?", flag="-y"):
        raise Failed("nothing was deleted")
    query = {"volumes": ""} if arguments.with_volumes else None
    gone = session.request("DELETE", session.app_path(), AppDeleted, query=query)
    if git.remotes().get(arguments.remote) == git.url_of(session.cluster.git_address, app.name):
        git.remove_remote(arguments.remote)
    count = f", volumes: {gone.volumes}" if gone.volumes else ""
    print(f"Deleted {app.name} (releases: {gone.releases}, routes: {gone.routes}{count})")


def number_of(releases: list[Release], release_id: str) -> str:
    """Return a release's short name, `v3`; its id when it is not among `releases`."""
    return next((f"v{release.number}" for release in releases if release.id == release_id), release_id)


def current_release(session: Session) -> Release | None:
    """Return the app's current release, `None` before the first."""
    app = session.request("GET", session.app_path(), App)
    if not app.release_id:
        return None
    try:
        return session.request("GET", session.app_path("releases", app.release_id), Release)
    except NotFound:
        return None
