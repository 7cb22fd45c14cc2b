"""`flynn deployment`, and functions that create a release, deploy it and print its progress."""

from __future__ import annotations

import math
import time
from typing import Any

import click
import msgspec
from msgspec import UNSET, UnsetType

from controller.cli import output
from controller.cli.app import get_release, release_label
from controller.cli.change import STREAM_READ_TIMEOUT_S
from controller.cli.options import json_option, with_app
from controller.cli.session import RECONNECT_TIMEOUT_S, WITHOUT_SECRETS, Session
from controller.model.apps import COMPOSE_PROJECT_META_KEY, AppChange
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S, Deployment, DeploymentEvent, NewDeployment
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT, GET_DEPLOYMENT, LIST_DEPLOYMENTS, WATCH_DEPLOYMENT
from controller.model.endpoints.releases import CREATE_RELEASE, GET_RELEASE, LIST_RELEASES, SET_CURRENT_RELEASE
from controller.model.errors import DeploymentInProgress
from controller.model.progress import deployment_lines
from controller.model.releases import NewRelease, Release, ReleaseRef, initial_counts
from discovery import clock
from discovery.kit.cli import CliGroup, CommandFailed
from discovery.wire.errors import Invalid, NotFound, Unavailable
from discovery.wire.fields import refuse_unknown_fields

group = CliGroup("deployment", help="Inspect deployments and set their timeout.", default_command="list")


def deploy(
    session: Session, release: Release, base_id: str | UnsetType = UNSET, counts: dict[str, int] | None = None
) -> None:
    """Deploy `release` and print every step. `counts` start the process types that are new.

    Raises `CommandFailed` if the deployment was rolled back, and `ReleaseOutdated` if the app's current release is
    no longer `base_id`.
    """
    started_s = clock.monotonic_s()
    body = NewDeployment(release_id=release.id, base_id=base_id, processes=counts or {})
    deployment = session.send(CREATE_DEPLOYMENT(session.app, body=body))
    if deployment.new_release_id != release.id:  # A rollback creates a new release.
        release = get_release(session, deployment.new_release_id)
    error = watch_deployment(session, deployment)
    if error is not None:
        raise CommandFailed(
            f"deploying v{release.number} failed: {error}",
            "the previous release and its settings remain active; see `flynn log -n 50`",
        )
    if not deployment.processes:
        print(f"v{release.number} is current, but no processes are running")
        return
    # `flynn compose up` reports a deploy only at its end, once the services have started and answered.
    is_compose_app = COMPOSE_PROJECT_META_KEY in session.send(GET_APP(session.app)).meta
    print(
        f"{'Rolled out' if is_compose_app else 'Deployed'} v{release.number} in {clock.monotonic_s() - started_s:.1f} s"
    )


def next_release(current: Release | None, **changes: Any) -> NewRelease:
    """Return a copy of `current`, or an empty release, with `changes` applied."""
    if current is None:
        return NewRelease(artifact_ids=(), **changes)
    inherited_fields: dict[str, Any] = {"env": current.env, "processes": current.processes, "meta": current.meta}
    return NewRelease(artifact_ids=current.artifact_ids, **(inherited_fields | changes))


def create_release(session: Session, new: NewRelease) -> Release:
    """Create a release that is about to be deployed. Raises `DeploymentInProgress` if it could not be deployed now.

    The controller itself accepts releases during a deployment, because a push waits until that deployment ends.
    """
    deployments = session.send(LIST_DEPLOYMENTS(session.app))
    if any(deployment.status in ("pending", "running") for deployment in deployments):
        raise DeploymentInProgress(
            "a deployment of this app is in progress",
            hint="check it with `flynn deployment`, and try again when it has finished",
        )
    _check_process_settings_are_known(session)
    return session.send(CREATE_RELEASE(session.app, body=new))


def _check_process_settings_are_known(session: Session) -> None:
    """Raise `CommandFailed` if a copy of the current release would lose settings that a newer version added."""
    release_id = session.send(GET_APP(session.app)).release_id
    if not release_id:
        return
    try:
        call: JsonCall[Any] = GET_RELEASE(session.app, release_id, query=WITHOUT_SECRETS)
        call.result_type = dict  # Decoding it as a release would drop the unknown fields.
        document = session.send(call)
    except NotFound:
        return
    release = msgspec.convert(document, Release)
    try:
        refuse_unknown_fields(document.get("processes"), release.processes)
    except msgspec.ValidationError as error:
        raise CommandFailed(
            f"v{release.number} has a process setting that this version of flynn would remove: {error}",
            "update flynn to the cluster's version",
        ) from None


def apply_release(session: Session, current: Release | None, new: NewRelease) -> None:
    """Create a release and deploy it in place of `current`. Before the first push, only make it the current one."""
    release = create_release(session, new)
    print(f"Created release v{release.number}", flush=True)
    base_id = current.id if current else ""
    if release.artifact_ids:
        deploy(session, release, base_id, initial_counts(release, current))
    else:
        session.send(SET_CURRENT_RELEASE(session.app, body=ReleaseRef(release_id=release.id, base_id=base_id)))


def watch_deployment(session: Session, deployment: Deployment) -> str | None:
    """Follow a deployment to its end, across controller restarts. Return its error, or `None` on success."""
    printed_events: set[DeploymentEvent] = set()
    deadline_s = math.inf  # Set at the first failure, because a healthy deployment can be quiet for minutes.
    with output.Spinner("the deployment") as spinner:
        while True:
            try:
                events = session.client.stream(WATCH_DEPLOYMENT(deployment.id), read_timeout_s=STREAM_READ_TIMEOUT_S)
                for event in events:
                    deadline_s = math.inf
                    if event in printed_events:
                        continue
                    printed_events.add(event)
                    _print_event(spinner, event)
                    if event.status in ("complete", "failed"):
                        return None if event.status == "complete" else event.error or "no reason given"
                latest_deployment = session.client.send(GET_DEPLOYMENT(deployment.id))
                if latest_deployment.status in ("complete", "failed"):
                    return (
                        None if latest_deployment.status == "complete" else latest_deployment.error or "no reason given"
                    )
            except Unavailable:
                deadline_s = min(deadline_s, clock.monotonic_s() + RECONNECT_TIMEOUT_S)
                if clock.monotonic_s() > deadline_s:
                    raise
            time.sleep(0.3)


def _print_event(spinner: output.Spinner, event: DeploymentEvent) -> None:
    for line in deployment_lines(event):
        spinner.print_line(f"{output.format_time_of_day(event.timestamp)} ==> {line}")


@group.command("list", example="flynn deployment")
@json_option
@with_app
def list_deployments(session: Session, is_json: bool) -> None:
    """List an app's deployments, newest first."""
    deployments = session.send(LIST_DEPLOYMENTS(session.app))
    if is_json:
        output.print_json(deployments)
        return
    releases = session.send(LIST_RELEASES(session.app, query=WITHOUT_SECRETS)) if deployments else []
    rows = [
        (
            deployment.id,
            deployment.status,
            release_label(releases, deployment.old_release_id),
            "restart" if deployment.restart else release_label(releases, deployment.new_release_id),
            output.format_age(deployment.created_at),
            f"{deployment.finished_at - deployment.created_at:.1f} s" if deployment.finished_at else "",
        )
        for deployment in deployments
    ]
    output.print_table(("ID", "STATUS", "FROM", "TO", "CREATED", "DURATION"), rows)


@group.command("show", example="flynn deployment show ID")
@click.argument("deployment_id", metavar="ID")
@json_option
@with_app
def show(session: Session, deployment_id: str, is_json: bool) -> None:
    """Show a deployment."""
    if not deployment_id.strip("./"):
        raise Invalid(f"invalid deployment ID {deployment_id!r}", hint="`flynn deployment` lists the IDs")
    deployment = session.send(GET_DEPLOYMENT(deployment_id))
    if is_json:
        output.print_json(deployment)
        return
    print(f"ID:       {deployment.id}")
    print(f"Status:   {deployment.status}")
    print(f"From:     {deployment.old_release_id or 'none'}")
    print(f"To:       {deployment.new_release_id}")
    print(f"Created:  {output.format_utc(deployment.created_at)}")
    if deployment.finished_at:
        print(f"Finished: {output.format_utc(deployment.finished_at)}")
    if deployment.error:
        print(f"Error:    {deployment.error}")


@group.command("timeout", example="flynn deployment timeout 180")
@click.argument("seconds", required=False, type=float, help=f"From 1 to {DEPLOY_TIMEOUT_MAX_S:g}.")
@json_option
@with_app
def timeout(session: Session, seconds: float | None, is_json: bool) -> None:
    """Show or set how long a deployment waits for each job."""
    if seconds is None:
        app = session.send(GET_APP(session.app))
    elif 1 <= seconds <= DEPLOY_TIMEOUT_MAX_S:
        app = session.send(UPDATE_APP(session.app, body=AppChange(deploy_timeout_s=seconds)))
    else:
        raise Invalid(f"timeout {seconds:g} is out of range", hint=f"use 1 to {DEPLOY_TIMEOUT_MAX_S:g} seconds")
    if is_json:
        output.print_json({"timeout_s": app.deploy_timeout_s})
    else:
        print(f"{app.deploy_timeout_s:g}")
