"""`hostd attach`: connect this process's standard streams to a running job."""

from __future__ import annotations

import sys

import click

from discovery.kit.cli import CliCommand
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.cli.options import detach_keys_option, job_argument
from hostd.cli.target import DaemonTarget, job_path
from hostd.types.jobs import Job, JobSpec


@click.command("attach", cls=CliCommand, example="hostd attach run-0123456789ab")
@job_argument
@detach_keys_option
@click.option("--logs", is_flag=True, help="First print the job's earlier output.")
@click.pass_obj
def attach_job(target: DaemonTarget, job_id: str, detach_keys: str, logs: bool) -> int:
    """Attach to a running job.

    Exits with the job's exit status, or with 0 if you detach.
    """
    client = target.client()
    job = client.request("GET", job_path(job_id), into=Job)
    return attach_terminal(client, job.spec, detach_keys, replay_log=logs)


def attach_terminal(client: SyncHttpClient, spec: JobSpec, detach_keys: str, *, replay_log: bool) -> int:
    """Relay a job's streams until it exits or the user detaches, and return the command's exit status."""
    from discovery.kit import terminal

    status = terminal.attach(
        client,
        job_path(spec.id) + "/attach" + ("?logs=true" if replay_log else ""),
        has_tty=spec.has_tty,
        stdin=0 if spec.has_stdin or spec.has_tty else None,
        detach_keys=terminal.parse_detach_keys(detach_keys),
        signal_path=job_path(spec.id) + "/signal",
    )
    if status != terminal.DETACHED_STATUS:
        return status
    print(f"\ndetached; reattach with `hostd attach {spec.id}`", file=sys.stderr)
    return 0
