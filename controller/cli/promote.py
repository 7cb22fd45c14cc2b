"""`flynn promote`: deploy the code of one app to another, without a build."""

from __future__ import annotations

import click

from controller.cli import git, output
from controller.cli.change import new_request_id, run_change
from controller.cli.options import discard_option, rehearse_option, with_cluster, yes_option
from controller.cli.session import Session
from controller.model.app_config import NO_RELEASE
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.releases import GET_CURRENT_RELEASE, PROMOTE_RELEASE
from controller.model.endpoints.resources import GET_RESOURCE_ENV
from controller.model.promotion import NewPromotion, variable_differences
from controller.model.redaction import has_hidden_values, hidden_values_error
from controller.model.releases import IMAGE_REFERENCE_META_KEY, Release, expand_references
from discovery.kit.cli import CliCommand, CommandFailed

_LISTED_COMMITS_MAX = 30


@click.command("promote", cls=CliCommand, example="flynn promote staging production")
@click.argument("source", help="The app whose current code is deployed.")
@click.argument("target", help="The app that receives it.")
@rehearse_option
@yes_option
@discard_option
@with_cluster
def promote(session: Session, source: str, target: str, is_rehearsed: bool, is_confirmed: bool) -> None:
    """Deploy one app's code to another, without a build.

    This shows the commits and the names of the variables that differ, and asks for confirmation. The target keeps its
    variables, volumes, limits, routes and counts. The release command runs before the new jobs start.
    """
    source_app, target_app = (session.send(GET_APP(session.for_app(name).app)) for name in (source, target))
    new = session.send(GET_CURRENT_RELEASE(source_app.id))
    if has_hidden_values(new):
        raise hidden_values_error(source_app.name)
    old = session.send(GET_CURRENT_RELEASE(target_app.id)) if target_app.release_id else NO_RELEASE
    print(f"From: {_describe(old)} on {target_app.name}\nTo:   {_describe(new)} of {source_app.name}")
    _print_commits(old.meta.get("git.commit", ""), new.meta.get("git.commit", ""))
    differences = variable_differences(_variables(session, source_app.id, new), _variables(session, target_app.id, old))
    labels = {
        "only_source": f"Variables only in {source_app.name}",
        "only_target": f"Variables only in {target_app.name}",
        "different": "Variables with different values",
        "hidden": "Variables that you may not compare",
    }
    lines = [f"{labels[kind]}: {', '.join(names)}" for kind, names in differences.items() if names]
    print("\n".join(lines) or "The variables are the same", flush=True)
    output.print_notice(f"{target} keeps its variables, but values that the build put into the code came from {source}")
    if not is_confirmed and not output.confirm(f"Promote {source_app.name} v{new.number} to {target_app.name}?"):
        raise CommandFailed("cancelled; nothing was promoted")
    request = NewPromotion(
        request_id=new_request_id(), source=source_app.id, release_id=new.id, is_rehearsed=is_rehearsed
    )
    run_change(session, PROMOTE_RELEASE(target_app.id, body=request))


def _describe(release: Release) -> str:
    if not release.artifact_ids:
        return "no code"
    origin = release.meta.get(IMAGE_REFERENCE_META_KEY) or release.meta.get("git.commit", "")[:8]
    return f"v{release.number} ({origin})" if origin else f"v{release.number}"


def _print_commits(old: str, new: str) -> None:
    if not old or not new or old == new:
        return
    added, removed = git.commits_between(old, new), git.commits_between(new, old)
    if added is None or removed is None:
        print("The commits between them are not in the local repository")
        return
    for heading, commits in (("New commits:", added), ("Commits that are removed:", removed)):
        if commits:
            print(heading, *(f"  {commit}" for commit in commits[:_LISTED_COMMITS_MAX]), sep="\n")
        if len(commits) > _LISTED_COMMITS_MAX:
            print(f"  and {len(commits) - _LISTED_COMMITS_MAX} more")


def _variables(session: Session, app_id: str, release: Release) -> dict[str, str]:
    """Return the variables of an app and its resources, and those of its process types as `NAME (TYPE)`."""
    env = release.env | session.send(GET_RESOURCE_ENV(app_id))
    for type, process in release.processes.items():
        env |= {f"{name} ({type})": value for name, value in process.env.items()}
    return expand_references(env, release.referenced_values or {})
