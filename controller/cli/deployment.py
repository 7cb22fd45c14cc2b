"""`flynn deployment`, and the progress of a deployment."""

from __future__ import annotations

import math
import time

import click

from controller.cli import output
from controller.cli.app import release_label
from controller.cli.change import STREAM_READ_TIMEOUT_S
from controller.cli.options import json_option, with_app
from controller.cli.session import RECONNECT_TIMEOUT_S, WITHOUT_SECRETS, Session
from controller.model.apps import AppChange
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S, Deployment, DeploymentEvent
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from controller.model.endpoints.deployments import GET_DEPLOYMENT, LIST_DEPLOYMENTS, WATCH_DEPLOYMENT
from controller.model.endpoints.releases import LIST_RELEASES
from controller.model.progress import deployment_lines
from discovery import clock
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid, ServiceError, Unavailable

group = CliGroup("deployment", help="Inspect deployments and set their timeout.", default_command="list")


def watch_deployment(session: Session, deployment: Deployment) -> ServiceError | None:
    """Follow a deployment to its end, across controller restarts. Return its failure, or `None` on success."""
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
                    if event.status == "complete":
                        return None
                latest_deployment = session.client.send(GET_DEPLOYMENT(deployment.id))
                if latest_deployment.status in ("complete", "failed"):
                    return None if latest_deployment.status == "complete" else latest_deployment.failure()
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
