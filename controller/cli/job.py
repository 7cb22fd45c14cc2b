"""`flynn ps`, `kill` and `run`: list and stop an app's jobs, and run one-off jobs."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise

import click
from msgspec import UNSET

from controller.cli import completion, cron, output
from controller.cli.app import get_release, release_label
from controller.cli.edge import sleep
from controller.cli.env import parse_assignments
from controller.cli.options import json_option, refuse_misplaced_app, user_option, with_app
from controller.cli.pending import print_pending
from controller.cli.session import WITHOUT_SECRETS, Session
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.endpoints.formations import GET_WAITING_REASONS
from controller.model.endpoints.jobs import ATTACH_JOB, LIST_JOBS, RUN_JOB, STOP_JOB
from controller.model.endpoints.releases import LIST_RELEASES
from controller.model.jobs import AppJob, NewJob, job_args
from controller.model.names import is_web
from discovery.kit.cli import CliCommand
from discovery.wire.errors import Invalid, ServiceError, Unavailable
from hostd.types.jobs import parse_job_id


class _PsCommand(CliCommand):
    """`flynn ps`, where `-a` meant `--all` in earlier versions."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        for option, value in pairwise([*args, "-"]):
            if option == "-a" and value.startswith("-") and not ctx.resilient_parsing:
                raise Invalid("-a needs the name of an app", hint="to include finished jobs, run `flynn ps --all`")
        return super().parse_args(ctx, args)


@click.command("ps", cls=_PsCommand, example="flynn ps")
@click.option("--all", "show_all", is_flag=True, help="Include finished jobs and their exit status.")
@click.option("-c", "--command", "show_command", is_flag=True, help="Show each job's command.")
@click.option("-q", "--quiet", "is_quiet", is_flag=True, help="Print only job IDs.")
@click.option("-t", "--type", "process_type", metavar="TYPE", help="Only this process type (`run` for one-off jobs).")
@json_option
@with_app
def ps(
    session: Session, *, show_all: bool, show_command: bool, is_quiet: bool, process_type: str | None, is_json: bool
) -> None:
    """List an app's jobs.

    STATE is pending, starting, up (healthy), unhealthy or stopping, and with --all also down, crashed or failed.
    Below the table are failing jobs, process types that wait for a node, and schedules that failed or missed a run.
    """
    jobs = session.send(LIST_JOBS(session.app, query={"all": "1"} if show_all else {}))
    jobs = [job for job in jobs if process_type in (None, job.type or "run")]
    if is_json:
        output.print_json(jobs)
        return
    jobs.sort(key=lambda job: (job.type, job.created_at))
    if is_quiet:
        for job in jobs:
            print(job.id)
        return
    print_jobs(session, jobs, show_exit=show_all, show_command=show_command)
    for job in jobs:
        if job.health_problem:
            print(f"{job.id} fails: {job.health_problem}")
    for name, reason in waiting_reasons(session).items():
        if process_type in (None, name):
            print(f"{name} is waiting: {reason}")
    if (sleep_status := sleep.fetch_status(session)).is_asleep and is_web(process_type or "web"):
        print(f"{session.app} is {sleep.describe(sleep_status)}")
    print_pending(session)
    cron.report_problems(cron.get_schedules(session))


def waiting_reasons(session: Session) -> dict[str, str]:
    """Return the reason for each process type whose jobs cannot be placed on a node."""
    return session.send(GET_WAITING_REASONS(session.app))


def print_jobs(session: Session, jobs: list[AppJob], *, show_exit: bool, show_command: bool) -> None:
    releases = session.send(LIST_RELEASES(session.app, query=WITHOUT_SECRETS)) if jobs else []
    columns = {
        "ID": [job.id for job in jobs],
        "TYPE": [job.type or "run" for job in jobs],
        "STATE": [job.shown_state for job in jobs],
        "CREATED": [output.format_age(job.created_at) for job in jobs],
        "RELEASE": [release_label(releases, job.release_id) for job in jobs],
    }
    if show_exit:
        columns["EXIT"] = ["" if job.exit_status is None else str(job.exit_status) for job in jobs]
    if show_command:
        columns["COMMAND"] = [shlex.join(job.args) for job in jobs]
    if jobs and session.send(GET_CLUSTER()).host_count > 1:
        columns["NODE"] = [job.host_id for job in jobs]
    output.print_table(list(columns), list(zip(*columns.values(), strict=True)))


@click.command("kill", cls=CliCommand, example="flynn kill JOB")
@click.argument("job_ids", metavar="JOB...", nargs=-1, required=True, shell_complete=completion.jobs)
@with_app
def kill(session: Session, job_ids: tuple[str, ...]) -> None:
    """Stop jobs. The scheduler replaces those that belong to the formation."""
    for job_id in job_ids:
        session.send(STOP_JOB(session.app, parse_job_id(job_id)))
        print(f"Job {job_id} killed")


@click.command(
    "run",
    cls=CliCommand,
    example="flynn run -- python -c 'import sys; sys.exit(42)'",
    context_settings={"allow_interspersed_args": False},
)
@click.argument("command", nargs=-1, required=True, help="Program and arguments, or a quoted shell command.")
@click.option("-d", "--detached", "is_detached", is_flag=True, help="Print the job's ID and return immediately.")
@click.option("-e", "--env", "assignments", metavar="KEY=VALUE", multiple=True, help="Set a variable for this job.")
@click.option("-l", "--enable-log", "has_log", is_flag=True, help="Store the job's output in the app's log.")
@click.option("-r", "--release", metavar="RELEASE", help="Release ID or version (v3). Default: the current release.")
@click.option("-T", "--no-tty", is_flag=True, help="Do not allocate a terminal.")
@user_option
@with_app
def run(
    session: Session,
    *,
    command: tuple[str, ...],
    is_detached: bool,
    assignments: tuple[str, ...],
    has_log: bool,
    release: str | None,
    no_tty: bool,
    user: str,
) -> int:
    """Run a one-off job with the app's code and environment.

    When run from a terminal, the job gets a terminal. Otherwise stdin, stdout and stderr are piped and signals are
    forwarded. The exit status is the job's, or 128+N if signal N killed it.
    """
    from discovery.kit import terminal

    refuse_misplaced_app(session, command)
    env = parse_assignments(assignments)
    has_tty = sys.stdin is not None and sys.stdin.isatty() and sys.stdout.isatty() and not no_tty and not is_detached
    rows, columns = terminal.window_size() if has_tty else (24, 80)
    if has_tty:
        env.setdefault("TERM", os.environ.get("TERM", "xterm"))
    body = NewJob(
        args=job_args(command),
        release_id=get_release(session, release).id if release else "",
        env=env,
        user=user or UNSET,
        has_tty=has_tty,
        rows=rows,
        columns=columns,
        is_detached=is_detached,
        has_log=has_log or is_detached,
    )
    job = session.send(RUN_JOB(session.app, body=body))
    if not is_detached:
        return attach_to_job(session, job.id, has_tty=has_tty)
    print(job.id)
    if sys.stderr.isatty():
        output.print_notice(f"The job is running in the background. To follow its log, run: flynn log -f -j {job.id}")
    return 0


def attach_to_job(
    session: Session,
    job_id: str,
    *,
    has_tty: bool,
    stdin: int | None = None,
    write_output: Callable[[int, bytes], None] | None = None,
    on_input: Callable[[int], None] | None = None,
) -> int:
    """Connect the standard streams to a job and return its exit status.

    `stdin` is a descriptor to send instead of standard input. The callbacks are those of `terminal.attach`.
    """
    from discovery.kit import terminal

    if stdin is None:
        stdin = os.open(os.devnull, os.O_RDONLY) if sys.stdin is None else sys.stdin.fileno()
    path = ATTACH_JOB(session.app, job_id).target
    try:
        with output.Spinner(f"job {job_id}") as spinner:
            return terminal.attach(
                session.client.http,
                path,
                has_tty=has_tty,
                stdin=stdin,
                on_open=spinner.stop,
                write_output=write_output,
                on_input=on_input,
            )
    except Unavailable as error:
        error.hint = error.hint or f"the job may still be running; check `flynn ps`, or run `flynn kill {job_id}`"
        raise
    except ServiceError:
        with suppress(ServiceError):  # The job may have already ended.
            session.client.send(STOP_JOB(session.app, job_id))
        raise
