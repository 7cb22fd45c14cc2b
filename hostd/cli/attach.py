"""Be the terminal of a job that runs already."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from discovery.wire.http.sync_client import SyncHttpClient
from hostd.cli.command import add
from hostd.cli.connect import caller_of, job_path
from hostd.types import Job, JobSpec


def attach_job(arguments: argparse.Namespace) -> int:
    caller = caller_of(arguments)
    job = caller.request("GET", job_path(arguments.id), into=Job)
    return be_terminal(caller, job.spec, arguments.detach_keys, has_logs=arguments.logs)


def be_terminal(caller: SyncHttpClient, spec: JobSpec, detach_keys: str, *, has_logs: bool) -> int:
    """Be a job's terminal until it ends or the person detaches; return the exit status."""
    from discovery.wire import terminal

    path = job_path(spec.id) + "/attach" + ("?logs=true" if has_logs else "")
    stdin = 0 if spec.has_stdin or spec.has_tty else None
    keys = terminal.parse_detach_keys(detach_keys)
    aside = job_path(spec.id) + "/signal"
    status = terminal.attach(caller, path, has_tty=spec.has_tty, stdin=stdin, detach_keys=keys, signal_path=aside)
    if status != terminal.DETACHED:
        return status
    print(f"\ndetached; `hostd attach {spec.id}` comes back", file=sys.stderr)
    return 0


def add_detach_keys(parser: argparse.ArgumentParser) -> None:
    """Add the flag that says what to type to leave a job's terminal."""
    parser.add_argument(
        "--detach-keys",
        default="ctrl-p,ctrl-q",
        metavar="KEYS",
        help='what to type on a terminal to leave the job running ("": nothing; default: ctrl-p,ctrl-q)',
    )


def declare(commands: Any) -> None:
    attach = add(commands, "attach", attach_job, "attach to a running job", "hostd attach run-0123456789ab")
    attach.add_argument("id", metavar="ID")
    add_detach_keys(attach)
    attach.add_argument("--logs", action="store_true", help="first print what it has printed so far")
