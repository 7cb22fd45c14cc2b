"""`flynn release list|show|rollback`: an app's versions."""

from __future__ import annotations

import re
import shlex
import sys
from argparse import Namespace

from controller.cli import output
from controller.cli.app import current_release
from controller.cli.command import YES, Failed, argument, command
from controller.cli.deployment import deploy
from controller.cli.session import Session
from controller.state import release_history as rollbacks
from controller.types import App, Release
from discovery.wire.errors import Conflict, Invalid, NotFound

_RELEASE = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,62}")


def _named(session: Session, text: str) -> Release:
    """Return the release with this id or `vN`. Raises `Invalid`, `NotFound`."""
    if not _RELEASE.fullmatch(text):
        raise Invalid(f"release {text!r}", hint="an id or vN, as `flynn release` lists them")
    return session.request("GET", session.app_path("releases", text), Release)


@command("release list", "flynn release", has_json=True, needs_app=True)
def show_all(session: Session, arguments: Namespace) -> None:
    """List an app's releases, newest first."""
    releases = session.request("GET", session.app_path("releases"), list[Release])
    releases.sort(key=lambda release: -release.number)
    if arguments.is_json:
        output.print_json(releases)
        return
    current = session.request("GET", session.app_path(), App).release_id
    rows = [
        (
            f"v{one.number}",
            one.id,
            output.age(one.created_at),
            one.meta.get("git.commit", "")[:8],
            one.reason,
            "current" if one.id == current else f"failed: {one.error}" if one.error else one.outcome or "not deployed",
        )
        for one in releases
    ]
    output.table(("VERSION", "ID", "CREATED", "COMMIT", "REASON", "OUTCOME"), rows)


@command(
    "release show",
    "flynn release show v3",
    argument("release", metavar="RELEASE", nargs="?", help="id or vN (default: the current one)"),
    has_json=True,
    needs_app=True,
)
def show(session: Session, arguments: Namespace) -> None:
    """Show a release."""
    release = _named(session, arguments.release) if arguments.release else current_release(session)
    if release is None:
        raise NotFound("the app has no release yet", hint="git push flynn main")
    if arguments.is_json:
        output.print_json(release)
        return
    print(f"Version:  v{release.number}\nID:       {release.id}\nCreated:  {output.utc(release.created_at)}")
    if release.reason:
        print(f"Reason:   {release.reason}")
    if commit := release.meta.get("git.commit"):
        print(f"Commit:   {commit}")
    if pusher := release.meta.get("git.pusher"):
        print(f"Pushed:   by {pusher}")
    for artifact in release.artifact_ids:
        print(f"Artifact: {artifact}")
    for kind, process in sorted(release.processes.items()):
        print(f"Process:  {kind}: {shlex.join(process.args)}")
    if release.env:  # the values only in JSON
        print(f"Env:      {' '.join(sorted(release.env))}")


@command(
    "release rollback",
    "flynn release rollback v2",
    argument("release", metavar="RELEASE", nargs="?", help="id or vN (default: the last one that served)"),
    YES,
    needs_app=True,
)
def rollback(session: Session, arguments: Namespace) -> None:
    """Deploy an earlier release.

    This creates a new release with its code and variables. The app keeps its volumes and limits.
    New jobs come up before the old ones go. At a terminal it asks first.
    """
    current = current_release(session)
    target = _named(session, arguments.release) if arguments.release else _before(session, current)
    if current is not None and target.id == current.id:
        raise Conflict(f"v{target.number} is the current release", hint="`flynn release` lists the others")
    if current is not None and target.number < current.number:
        print(f"Rolling back to v{target.number}; volumes and limits stay as they are")
        print(f"Variables: {', '.join(rollbacks.changed_variables(current, target)) or 'no change'}", flush=True)
        for kind in sorted(target.processes.keys() - current.processes.keys() - {"release"}):
            print(f"Process type {kind} returns with no processes; start one with: flynn scale {kind}=1", flush=True)
    if not arguments.is_yes and sys.stdin.isatty():
        name = f"v{current.number}" if current else "nothing"
        if not output.is_asked(f"Roll back from {name} to v{target.number}?", flag="-y"):
            raise Failed("nothing was rolled back")
    deploy(session, target)


def _before(session: Session, current: Release | None) -> Release:
    releases = session.request("GET", session.app_path("releases"), list[Release])
    found = rollbacks.target(releases, current) if current else None
    if found is None:
        raise NotFound("there is no earlier release that served", hint="`flynn release` lists them")
    return found
