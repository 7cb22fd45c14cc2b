"""Commands that list, inspect, stop, signal and remove jobs."""

from __future__ import annotations

import signal
from collections.abc import Sequence

import click
import msgspec

from discovery.kit.cli import CliCommand
from discovery.wire.errors import Invalid
from hostd.cli.options import (
    KeyValuePairs,
    always_json_option,
    complete_job_id,
    job_argument,
    json_option,
    label_filter_option,
    labels_query,
)
from hostd.cli.output import format_age, print_json, print_list
from hostd.cli.target import SLOW_TIMEOUT_S, DaemonTarget, job_path
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, SignalRequest

_jobs_argument = click.argument("job_ids", nargs=-1, required=True, metavar="JOB...", shell_complete=complete_job_id)


def parse_signal(text: str) -> int:
    """Return the number of a signal, given as a number or as a name with or without `SIG`.

    A leading dash is accepted, as in kill(1). Raises `Invalid` for an unknown name.
    """
    name = text.removeprefix("-").upper()
    if name.isdecimal():
        return int(name)
    try:
        return signal.Signals["SIG" + name.removeprefix("SIG")].value
    except KeyError:
        raise Invalid(f"unknown signal {text!r}", hint="use a number, or a name such as HUP") from None


def _redact_env(job: Job) -> Job:
    """Mask the values of a job's environment variables, because they may be secrets."""
    spec = msgspec.structs.replace(job.spec, env=dict.fromkeys(job.spec.env, "***"))
    return msgspec.structs.replace(job, spec=spec)


def _format_status(job: Job) -> str:
    if job.status == "running":
        return "running" if job.is_up else "running (not up)"
    return job.status if job.end_reason in ("", "exited", "start-failed") else f"{job.status} ({job.end_reason})"


@click.command("ps", cls=CliCommand, example="hostd ps --label app=example")
@click.option("-a", "--all", "show_all", is_flag=True, help="Include jobs that have ended.")
@click.option("--env", "show_env", is_flag=True, help="With --json: show the values of environment variables.")
@label_filter_option
@json_option
@click.pass_obj
def list_jobs(target: DaemonTarget, show_all: bool, show_env: bool, labels: KeyValuePairs, as_json: bool) -> None:
    """List jobs."""
    query = "&".join(filter(None, [labels_query(labels), "" if show_all else "active"]))
    jobs = target.client().request("GET", "/jobs" + (f"?{query}" if query else ""), into=list[Job])
    if not show_env:
        jobs = [_redact_env(job) for job in jobs]
    rows = [
        (
            job.spec.id,
            _format_status(job),
            format_age(job.started_at or job.created_at),
            job.ip or "-",
            ",".join(map(str, job.ports)) or "-",
            "-" if job.exit_status is None else str(job.exit_status),
            " ".join(job.spec.args)[:60],
        )
        for job in jobs
    ]
    print_list(jobs, ("ID", "STATUS", "AGE", "IP", "PORTS", "EXIT", "COMMAND"), rows, as_json=as_json)


@click.command("inspect", cls=CliCommand, example="hostd inspect run-0123456789ab")
@job_argument
@click.option("--env", "show_env", is_flag=True, help="Show the values of environment variables.")
@always_json_option
@click.pass_obj
def inspect_job(target: DaemonTarget, job_id: str, show_env: bool) -> None:
    """Print a job's specification and state as JSON."""
    job = target.client().request("GET", job_path(job_id), into=Job)
    print_json(job if show_env else _redact_env(job))


@click.command("stop", cls=CliCommand, example="hostd stop run-0123456789ab")
@_jobs_argument
@click.pass_obj
def stop_jobs(target: DaemonTarget, job_ids: Sequence[str]) -> None:
    """Stop jobs and wait for them to exit."""
    client = target.client(SLOW_TIMEOUT_S)
    for job_id in job_ids:
        client.request("POST", job_path(job_id) + "/stop", into=Job, query={"wait": ""})
        print(f"{job_id} stopped")


@click.command(
    "signal",
    cls=CliCommand,
    context_settings={"ignore_unknown_options": True},  # so that `-9` is read as the signal
    example="hostd signal run-0123456789ab HUP",
)
@job_argument
@click.argument("signum", type=parse_signal, metavar="SIGNAL", help="Signal name or number.")
@click.pass_obj
def signal_job(target: DaemonTarget, job_id: str, signum: int) -> None:
    """Send a signal to a job."""
    _send_signal(target, [job_id], signum)


@click.command("kill", cls=CliCommand, example="hostd kill run-0123456789ab")
@click.option(
    "-s",
    "--signal",
    "signum",
    type=parse_signal,
    default="KILL",
    show_default=True,
    metavar="SIGNAL",
    help="Signal name or number.",
)
@_jobs_argument
@click.pass_obj
def kill_jobs(target: DaemonTarget, signum: int, job_ids: Sequence[str]) -> None:
    """Kill jobs, or send them another signal."""
    _send_signal(target, job_ids, signum)


def _send_signal(target: DaemonTarget, job_ids: Sequence[str], signum: int) -> None:
    client = target.client()
    for job_id in job_ids:
        client.request("POST", job_path(job_id) + "/signal", body=SignalRequest(number=signum))


@click.command("prune", cls=CliCommand, example="hostd prune")
@click.argument("job_ids", nargs=-1, metavar="[JOB]...", shell_complete=complete_job_id)
@click.pass_obj
def remove_jobs(target: DaemonTarget, job_ids: Sequence[str]) -> None:
    """Remove ended jobs and their logs.

    Without arguments, removes all jobs that have ended.
    """
    client = target.client()
    if not job_ids:
        job_ids = [
            job.spec.id for job in client.request("GET", "/jobs", into=list[Job]) if job.status in TERMINAL_JOB_STATUSES
        ]
    for job_id in job_ids:
        client.request("DELETE", job_path(job_id))
        print(f"{job_id} removed")
