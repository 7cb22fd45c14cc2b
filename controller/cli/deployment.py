"""`flynn deployment list|show|timeout`, and `deploy`, which other commands use to move to a release and watch it."""

from __future__ import annotations

import math
import time
from argparse import Namespace
from typing import Any
from urllib.parse import quote

from msgspec import UNSET, UnsetType

from controller import types
from controller.cli import output
from controller.cli.app import number_of
from controller.cli.command import Failed, argument, command
from controller.cli.session import Session
from controller.types import App, AppChange, Deployment, DeploymentEvent, NewDeployment, NewRelease, Release, ReleaseRef
from discovery.wire import clock
from discovery.wire.errors import Invalid, Unavailable

AWAY_S = 30.0
STREAM_READ_TIMEOUT_S = 20.0
"""When to give up on a frozen controller and reconnect. A working one sends a keep-alive every 15 s."""


def deploy(session: Session, release: Release, base_id: str | UnsetType = UNSET) -> None:
    """Move the app to `release`, printing every step.

    Raises `Failed` if the old release serves again, `ReleaseOutdated` if the app is no longer at `base_id`.
    """
    started = clock.monotonic_s()
    new = NewDeployment(release_id=release.id, base_id=base_id)
    deployment = session.request("POST", session.app_path("deployments"), Deployment, new)
    if deployment.new_release_id != release.id:  # a rollback
        release = session.request("GET", session.app_path("releases", deployment.new_release_id), Release)
    error = _watch(session, deployment)
    if error is not None:
        raise Failed(
            f"deploying v{release.number} failed: {error}",
            "the release before serves on, with its own settings; flynn log -n 50 says more",
        )
    print(f"Deployed v{release.number} in {clock.monotonic_s() - started:.1f} s")


def next_release(current: Release | None, **changes: Any) -> NewRelease:
    """Return what the next release is: the current one, if there is any, with other values of some fields."""
    if current is None:
        return NewRelease(artifact_ids=(), **changes)
    kept: dict[str, Any] = {"env": current.env, "processes": current.processes, "meta": current.meta}
    return NewRelease(artifact_ids=current.artifact_ids, **(kept | changes))


def change(session: Session, current: Release | None, new: NewRelease) -> None:
    """Make a release and move the app to it from `current`. Before the first push it is kept for that."""
    release = session.request("POST", session.app_path("releases"), Release, new)
    print(f"Created release v{release.number}", flush=True)
    base_id = current.id if current else ""
    if release.artifact_ids:
        deploy(session, release, base_id)
    else:
        session.request("PUT", session.app_path("release"), Release, ReleaseRef(release_id=release.id, base_id=base_id))


def _watch(session: Session, deployment: Deployment) -> str | None:
    """Follow a deployment to its end, across restarts of the controller; return the error, or `None`."""
    printed: set[DeploymentEvent] = set()
    path = f"/deployments/{deployment.id}/events"
    give_up_at_s = math.inf  # counted from the first failure: a healthy deployment can be quiet for minutes
    with output.Waiting("the deployment") as waiting:
        while True:
            try:
                for event in session.client.events(path, DeploymentEvent, read_timeout_s=STREAM_READ_TIMEOUT_S):
                    give_up_at_s = math.inf
                    if event in printed:
                        continue
                    printed.add(event)
                    if event.job_id:
                        waiting.line(event_line(event))
                    elif event.error and event.status == "running":
                        reason = event.error.splitlines()[0]
                        waiting.line(f"{output.time_of_day(event.at)} ==> rolling back: {reason}")
                    if event.waiting:
                        waiting.line(f"{output.time_of_day(event.at)} ==> {event.job_type} waits: {event.waiting}")
                    if event.status == "complete":
                        return None
                    if event.status == "failed":
                        return event.error or "no reason given"
                final = session.client.request("GET", f"/deployments/{deployment.id}", into=Deployment)
                if final.status in ("complete", "failed"):
                    return None if final.status == "complete" else final.error or "no reason given"
            except Unavailable:
                give_up_at_s = min(give_up_at_s, clock.monotonic_s() + AWAY_S)
                if clock.monotonic_s() > give_up_at_s:
                    raise
            time.sleep(0.3)


def event_line(event: DeploymentEvent) -> str:
    """Say one step of a deployment."""
    why = f": {event.error}" if event.error else ""
    return f"{output.time_of_day(event.at)} ==> {event.job_type} {event.job_id} {event.job_state}{why}"


@command("deployment list", "flynn deployment", has_json=True, needs_app=True)
def show_all(session: Session, arguments: Namespace) -> None:
    """List an app's deployments, newest first."""
    deployments = session.request("GET", session.app_path("deployments"), list[Deployment])
    if arguments.is_json:
        output.print_json(deployments)
        return
    releases = session.request("GET", session.app_path("releases"), list[Release]) if deployments else []
    rows = [
        (
            one.id,
            one.status,
            number_of(releases, one.old_release_id),
            number_of(releases, one.new_release_id),
            output.age(one.created_at),
            f"{one.finished_at - one.created_at:.1f} s" if one.finished_at else "",
        )
        for one in deployments
    ]
    output.table(("ID", "STATUS", "FROM", "TO", "CREATED", "TOOK"), rows)


@command(
    "deployment show",
    "flynn deployment show ID",
    argument("id", metavar="ID", help="as `flynn deployment list` shows it"),
    has_json=True,
    needs_app=True,
)
def show(session: Session, arguments: Namespace) -> None:
    """Show one deployment."""

    if not arguments.id.strip("./"):
        raise Invalid(f"deployment id {arguments.id!r}", hint="as `flynn deployment list` shows it")
    one = session.request("GET", f"/deployments/{quote(arguments.id, safe='')}", Deployment)
    if arguments.is_json:
        output.print_json(one)
        return
    print(f"ID:       {one.id}\nStatus:   {one.status}\nFrom:     {one.old_release_id or 'nothing'}")
    print(f"To:       {one.new_release_id}\nCreated:  {output.utc(one.created_at)}")
    if one.finished_at:
        print(f"Finished: {output.utc(one.finished_at)}")
    if one.error:
        print(f"Error:    {one.error}")


@command(
    "deployment timeout",
    "flynn deployment timeout 180",
    argument("seconds", metavar="SECONDS", nargs="?", type=float, help=f"1 to {types.DEPLOY_TIMEOUT_MAX_S:g}"),
    has_json=True,
    needs_app=True,
)
def timeout(session: Session, arguments: Namespace) -> None:
    """Show or set how long a deployment may wait for a job, in seconds."""
    if arguments.seconds is None:
        app = session.request("GET", session.app_path(), App)
    elif 1 <= arguments.seconds <= types.DEPLOY_TIMEOUT_MAX_S:
        app = session.request("POST", session.app_path(), App, AppChange(deploy_timeout_s=arguments.seconds))
    else:
        raise Invalid(f"{arguments.seconds:g} is not a timeout", hint=f"1 to {types.DEPLOY_TIMEOUT_MAX_S:g} seconds")
    output.print_json({"timeout_s": app.deploy_timeout_s}) if arguments.is_json else print(f"{app.deploy_timeout_s:g}")
