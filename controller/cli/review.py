"""`flynn review`: deploy each pushed branch as a separate review app."""

from __future__ import annotations

import click

from controller.cli import completion, output
from controller.cli.edge.urls import get_urls
from controller.cli.options import json_option, with_app
from controller.cli.resources.selection import find_resource
from controller.cli.session import Session
from controller.model.apps import REVIEW_COPY_META_KEY, REVIEW_TEMPLATE_META_KEY, AppChange
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from controller.model.endpoints.grants import LIST_GRANTS
from controller.model.endpoints.review_apps import LIST_REVIEW_APPS
from controller.model.grants import GrantKind
from controller.model.names import parse_app_name
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid

group = CliGroup("review", help="Deploy branches as review apps.", default_command="list")


@group.command("list", example="flynn review")
@json_option
@with_app
def list_review_apps(session: Session, is_json: bool) -> None:
    """List the app's review apps. Manage them like any app, with -a NAME."""
    apps = session.send(LIST_REVIEW_APPS(session.app))
    if is_json:
        output.print_json(apps)
        return
    rows = []
    for app in apps:
        url = next((url.url for url in get_urls(session.for_app(app.id))), "")
        rows.append((app.branch, app.name, url, output.format_age(app.updated_at)))
    output.print_table(("BRANCH", "APP", "URL", "UPDATED"), rows)
    if REVIEW_TEMPLATE_META_KEY not in session.send(GET_APP(session.app)).meta:
        output.print_notice("Review apps are disabled. To enable them, run: flynn review enable")


@group.command("enable", example="flynn review enable --from staging")
@click.option(
    "--from",
    "template",
    metavar="APP",
    shell_complete=completion.apps,
    help="Copy this app's variables and limits to new review apps.",
)
@click.option(
    "--copy-data",
    "reference",
    metavar="RESOURCE",
    shell_complete=completion.resources,
    help="Give new review apps a copy of this resource's data. Name or variable of one of the app's resources.",
)
@with_app
def enable(session: Session, template: str | None, reference: str | None) -> None:
    """Deploy every additional branch as a separate app.

    `git push flynn BRANCH` creates or updates the review app, and `git push flynn --delete BRANCH` deletes it with
    its data. It gets this app's limits, empty volumes, and only PORT and the build settings, such as APP_BASE.
    For each of this app's resources, it gets an empty one of its own in the same variable.

    A review app is a fork, so it reaches the Internet but no other app. With --from, anyone who can push to this app
    can read the other app's variables, except those with shared values, which are left out. With --copy-data, they
    can read the copied data, and the review app has a password and no Internet access.
    """
    template_id = session.send(GET_APP(parse_app_name(template))).id if template else ""
    app = session.send(GET_APP(session.app))
    meta = {name: value for name, value in app.meta.items() if name != REVIEW_COPY_META_KEY}
    if reference is not None:
        source = find_resource(session, reference)
        if app.name not in source.attachments:
            raise Invalid(f"{source.name} is not attached to {app.name}", hint="`flynn resource` lists the choices")
        meta[REVIEW_COPY_META_KEY] = source.name
    session.send(UPDATE_APP(session.app, body=AppChange(meta={**meta, REVIEW_TEMPLATE_META_KEY: template_id})))
    print(f"Review apps are enabled for {app.name}. To create one, run: git push flynn BRANCH")
    if source_name := meta.get(REVIEW_COPY_META_KEY):
        output.print_notice(f"Warning: the code of every pushed branch can now read a copy of {source_name}")
    if template_id:
        output.print_notice(
            f"Warning: every SSH key that can push to {app.name} can now read all variables of {template}, "
            "including keys that are limited with --app"
        )
        grants = session.send(LIST_GRANTS(template_id))
        if names := [item.name for item in grants if item.is_needed and item.kind == GrantKind.SHARED_VARIABLE]:
            output.print_notice(f"Review apps get no variable that refers to these shared ones: {', '.join(names)}")


@group.command("disable", example="flynn review disable")
@with_app
def disable(session: Session) -> None:
    """Stop deploying branches. Existing review apps remain until `flynn -a NAME delete`."""
    app = session.send(GET_APP(session.app))
    meta = {
        name: value for name, value in app.meta.items() if name not in (REVIEW_TEMPLATE_META_KEY, REVIEW_COPY_META_KEY)
    }
    session.send(UPDATE_APP(session.app, body=AppChange(meta=meta)))
    print(f"Review apps are disabled for {app.name}")
