"""`flynn ps`, `kill`, `run`: an app's jobs, and one-off jobs at your terminal."""

from __future__ import annotations

import os
import shlex
import sys
from argparse import REMAINDER, Namespace
from contextlib import suppress

from controller.cli import cron, output
from controller.cli.app import number_of
from controller.cli.command import argument, command, program_of
from controller.cli.env import parse_assignments
from controller.cli.session import Session
from controller.errors import AppNotFound
from controller.types import AppJob, ClusterInfo, NewJob, Release
from discovery.wire.errors import Invalid, NotFound, ServiceError, Unavailable
from hostd.types import parse_job_id


@command(
    "ps",
    "flynn ps",
    argument("-a", "--all", action="store_true", dest="is_all", help="ended jobs too, with their exit status"),
    argument("-c", "--command", action="store_true", dest="has_command", help="show the commands"),
    argument("-q", "--quiet", action="store_true", dest="is_quiet", help="only ids"),
    argument("-t", "--type", metavar="TYPE", help="only this process type (`run` for one-off jobs)"),
    has_json=True,
    needs_app=True,
    is_app_short=False,
)
def ps(session: Session, arguments: Namespace) -> None:
    """List an app's jobs.

    STATE is pending, starting, up (healthy), stopping; with -a also down, crashed, failed. Below the table: which
    process types wait for a node, and why; which schedules have just failed or missed a run.
    """
    query = {"all": "1"} if arguments.is_all else {}
    jobs = session.request("GET", session.app_path("jobs"), list[AppJob], query=query)
    jobs = [job for job in jobs if arguments.type in (None, job.type or "run")]
    if arguments.is_json:
        output.print_json(jobs)
        return
    jobs.sort(key=lambda job: (job.type, job.created_at))
    if arguments.is_quiet:
        print("".join(f"{job.id}\n" for job in jobs), end="")
        return
    releases = session.request("GET", session.app_path("releases"), list[Release]) if jobs else []
    header = ["ID", "TYPE", "STATE", "CREATED", "RELEASE"]
    header += (["EXIT"] if arguments.is_all else []) + (["COMMAND"] if arguments.has_command else [])
    rows = [_row(job, releases, arguments) for job in jobs]
    if jobs and session.request("GET", "/cluster", ClusterInfo).host_count > 1:
        header, rows = [*header, "NODE"], [[*row, job.host_id] for row, job in zip(rows, jobs, strict=True)]
    output.table(header, rows)
    for kind, why in waiting(session).items():
        if arguments.type in (None, kind):
            print(f"{kind} waits: {why}")
    cron.note_troubles(session)


def waiting(session: Session) -> dict[str, str]:
    """Return the process types whose jobs no node can take now, and why."""
    try:
        return session.request("GET", session.app_path("waiting"), dict[str, str])
    except AppNotFound:
        raise
    except NotFound:  # an older controller
        return {}


def _row(job: AppJob, releases: list[Release], arguments: Namespace) -> list[str]:
    row = [job.id, job.type or "run", job.state, output.age(job.created_at), number_of(releases, job.release_id)]
    if arguments.is_all:
        row.append("" if job.exit_status is None else str(job.exit_status))
    if arguments.has_command:
        row.append(shlex.join(job.args))
    return row


@command(
    "kill",
    "flynn kill ID",
    argument("jobs", metavar="JOB", nargs="+", help="id, as `flynn ps` shows it"),
    needs_app=True,
)
def kill(session: Session, arguments: Namespace) -> None:
    """Stop jobs; the scheduler replaces those of the formation."""
    for job in arguments.jobs:
        session.request("DELETE", session.app_path("jobs", parse_job_id(job)))
        print(f"Job {job} killed")


@command(
    "run",
    "flynn run -- python -c 'import sys; sys.exit(42)'",
    argument("-d", "--detached", action="store_true", dest="is_detached", help="return at once; print the job's id"),
    argument("-e", "--env", metavar="K=V", action="append", default=[], help="set a variable for this job"),
    argument("-l", "--enable-log", action="store_true", dest="has_log", help="keep its output in the app's log"),
    argument("-r", "--release", metavar="RELEASE", default="", help="id or vN (default: the current one)"),
    argument("-T", "--no-tty", action="store_true", dest="is_plain", help="no terminal for the job, even at one"),
    argument("command", metavar="COMMAND", nargs=REMAINDER, help="program and arguments, or a shell's line in quotes"),
    usage="flynn run [options] [--] COMMAND [ARGUMENT …]",
    needs_app=True,
)
def run(session: Session, arguments: Namespace) -> int:
    """Run a one-off job with the app's code and environment.

    At a terminal the job has one, too (resize, Ctrl-C, colours). Otherwise stdin, stdout and
    stderr are piped and signals passed on. The exit code is the job's, 128+N if signal N ended it.
    """
    args = program_of(arguments)
    if not args:
        raise Invalid("no command is given", hint="such as: flynn run bash")
    job = session.request("POST", session.app_path("jobs"), AppJob, new_job(session, args, arguments))
    if arguments.is_detached:
        print(job.id)
        if sys.stderr.isatty():
            output.note(f"It runs in the background. Its log: flynn log -f -j {job.id}")
        return 0
    from discovery.wire import terminal

    try:
        with output.Waiting(f"job {job.id}") as waiting:
            return terminal.attach(
                session.client,
                session.app_path("jobs", job.id, "attach"),
                has_tty=_has_tty(arguments),
                stdin=_stdin(),
                on_open=waiting.stop,
            )
    except Unavailable as error:
        error.hint = error.hint or f"the job is {job.id}: flynn ps, flynn kill {job.id}"
        raise
    except ServiceError:
        with suppress(ServiceError):  # it is gone, or was never there
            session.client.request("DELETE", session.app_path("jobs", job.id))
        raise


def new_job(session: Session, args: tuple[str, ...], arguments: Namespace) -> NewJob:
    """Say which job is wanted."""
    env = parse_assignments(arguments.env)
    release = (
        session.request("GET", session.app_path("releases", arguments.release), Release).id if arguments.release else ""
    )
    rows, columns = 24, 80
    if _has_tty(arguments):
        from discovery.wire import terminal

        rows, columns = terminal.size()
        env = {"TERM": os.environ.get("TERM", "xterm")} | env
    return NewJob(
        args=args,
        release_id=release,
        env=env,
        has_tty=_has_tty(arguments),
        rows=rows,
        columns=columns,
        is_detached=arguments.is_detached,
        has_log=arguments.has_log or arguments.is_detached,
    )


def _has_tty(arguments: Namespace) -> bool:
    has_terminal = sys.stdin is not None and sys.stdin.isatty() and sys.stdout.isatty()
    return has_terminal and not arguments.is_plain and not arguments.is_detached


def _stdin() -> int:
    """Return a descriptor to read: ours, or nothing at all when we were started without one."""
    return os.open(os.devnull, os.O_RDONLY) if sys.stdin is None else sys.stdin.fileno()
