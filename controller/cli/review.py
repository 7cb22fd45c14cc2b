"""`flynn review list|enable|disable`: an app of its own for each branch that is pushed."""

from __future__ import annotations

from argparse import Namespace

from controller.cli import output
from controller.cli.command import argument, command
from controller.cli.session import Session
from controller.types import REVIEW_BRANCH, REVIEW_TEMPLATE, App, AppChange, ClusterInfo, parse_app_name


@command("review list", "flynn review", has_json=True, needs_app=True)
def show(session: Session, arguments: Namespace) -> None:
    """List the app's review apps; every command works on them with -a NAME."""
    apps = session.request("GET", session.app_path("reviews"), list[App])
    if arguments.is_json:
        output.print_json(apps)
        return
    cluster = session.request("GET", "/cluster", ClusterInfo)
    rows = [
        (app.meta.get(REVIEW_BRANCH, ""), app.name, cluster.url_of(app), output.age(app.updated_at)) for app in apps
    ]
    output.table(("BRANCH", "APP", "URL", "CHANGED"), rows)
    if REVIEW_TEMPLATE not in session.request("GET", session.app_path(), App).meta:
        output.note("Pushes make no review apps; to have them: flynn review enable")


@command(
    "review enable",
    "flynn review enable --from staging",
    argument("--from", metavar="APP", dest="template", help="new review apps copy this app's variables and limits"),
    needs_app=True,
)
def enable(session: Session, arguments: Namespace) -> None:
    """Deploy each other branch that is pushed to an app of its own.

    `git push flynn BRANCH` makes or updates it, `git push flynn --delete BRANCH` removes it with its data. It has this
    app's limits and empty volumes; of its variables only APP_BASE, BUILDPACK_URL and PORT. With --from, whoever may
    push to this app can read the variables of that one.
    """
    template = (
        session.request("GET", f"/apps/{parse_app_name(arguments.template)}", App).id if arguments.template else ""
    )
    app = session.request("GET", session.app_path(), App)
    session.request("POST", session.app_path(), App, AppChange(meta={**app.meta, REVIEW_TEMPLATE: template}))
    print(f"Branches of {app.name} get review apps: git push flynn BRANCH")
    if template:
        output.note(
            f"Warning: every SSH key that can push to {app.name} can now read all variables of {arguments.template}, "
            "including keys that are limited with --app"
        )


@command("review disable", "flynn review disable", needs_app=True)
def disable(session: Session, _: Namespace) -> None:
    """Deploy no more branches; review apps that exist stay until `flynn -a NAME delete`."""
    app = session.request("GET", session.app_path(), App)
    meta = {name: value for name, value in app.meta.items() if name != REVIEW_TEMPLATE}
    session.request("POST", session.app_path(), App, AppChange(meta=meta))
    print(f"Branches of {app.name} get no more review apps")
