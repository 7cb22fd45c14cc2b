"""`hostd exec`: run an additional process inside a running job."""

from __future__ import annotations

import os

import click
import msgspec

from discovery.kit.cli import CliCommand
from hostd.cli.options import KeyValuePairs, detach_option, env_option, job_argument, stdin_option, tty_option
from hostd.cli.target import DaemonTarget, job_path
from hostd.types.jobs import ExecSpec, ExecStarted


@click.command(
    "exec",
    cls=CliCommand,
    context_settings={"allow_interspersed_args": False},
    example="hostd exec -t run-0123456789ab -- /bin/sh",
)
@tty_option
@stdin_option
@detach_option
@env_option
@click.option("-w", "--workdir", "--cwd", default="", metavar="DIR", help="Working directory.")
@click.option("-u", "--user", default="", metavar="USER[:GROUP]", help="Run as this user instead of the job's.")
@job_argument
@click.argument("command", nargs=-1, required=True, metavar="[--] COMMAND [ARG]...")
@click.pass_obj
def exec_in_job(
    target: DaemonTarget,
    tty: bool,
    stdin: bool,
    detach: bool,
    env: KeyValuePairs,
    workdir: str,
    user: str,
    job_id: str,
    command: tuple[str, ...],
) -> int:
    """Run a command inside a running job.

    The command has the job's user, limits, file system and environment. Exits with the command's exit status, or with
    128+N if signal N killed it.

    With -t, all keys go to the command, including Ctrl-C. Without -t, signals such as SIGINT and SIGTERM are forwarded,
    and the third Ctrl-C disconnects.

    If `hostd exec` disconnects, the command receives SIGHUP, and SIGKILL 3 seconds later. With -d, it may run until the
    job or hostd stops, and its output is discarded.
    """
    from discovery.kit import terminal

    client = target.client()
    rows, columns = terminal.window_size(0) if tty else (24, 80)
    terminal_env = {"TERM": os.environ["TERM"]} if tty and "TERM" in os.environ else {}
    spec = ExecSpec(
        args=command[1:] if command[0] == "--" else command,  # click keeps a `--` that follows the job ID
        env=terminal_env | dict(env),
        working_dir=workdir,
        user=user,
        has_tty=tty,
        rows=rows,
        columns=columns,
        has_stdin=stdin or tty,
    )
    path = job_path(job_id) + "/exec"
    if detach:
        print(client.request("POST", path, into=ExecStarted, body=spec).id)
        return 0
    stdin_fd = 0 if spec.has_stdin else None
    return terminal.attach(client, path, has_tty=tty, stdin=stdin_fd, first_message=msgspec.json.encode(spec).decode())
