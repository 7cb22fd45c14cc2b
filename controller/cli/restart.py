"""`flynn restart`: replace an app's jobs without a new release."""

from __future__ import annotations

import click

from controller.cli import completion
from controller.cli.deployment import watch_deployment
from controller.cli.options import with_app
from controller.cli.session import Session
from controller.model.deployments import NewRestart
from controller.model.endpoints.deployments import RESTART_JOBS
from controller.model.errors import ChangeFailed
from discovery import clock
from discovery.kit.cli import CliCommand
from discovery.wire.errors import Invalid


@click.command("restart", cls=CliCommand, example="flynn restart web")
@click.argument(
    "target",
    metavar="[TYPE|JOB]",
    required=False,
    shell_complete=completion.types_and_jobs,
    help="Process type or job ID. Default: all process types.",
)
@with_app
def restart(session: Session, target: str | None) -> None:
    """Restart an app's processes, one at a time.

    Each job stops only after its replacement is healthy. A singleton, or a job with a fixed port, stops first.
    One-off jobs keep running. The restart continues if this command is interrupted.
    """
    if target == "":
        raise Invalid("the process type or job is empty", hint="omit it to restart all process types")
    restart_jobs(session, target or "")


def restart_jobs(session: Session, target: str) -> None:
    started_s = clock.monotonic_s()
    deployment = session.send(RESTART_JOBS(session.app, body=NewRestart(target=target)))
    if (error := watch_deployment(session, deployment)) is not None:
        raise ChangeFailed.wrapping(
            error,
            f"restarting {target or session.app} failed: ",
            hint="no further job was stopped; see `flynn ps` and `flynn log -n 50`",
        )
    print(f"Restarted {target or session.app} in {clock.monotonic_s() - started_s:.1f} s")
