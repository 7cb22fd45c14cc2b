"""`flynn exec`: run a command inside a running job."""

from __future__ import annotations

import os
import sys

import click
import msgspec

from controller.cli import completion, output
from controller.cli.env import parse_assignments
from controller.cli.options import refuse_misplaced_app, user_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.jobs import EXEC_IN_JOB, LIST_JOBS
from controller.model.errors import AppJobNotFound
from controller.model.jobs import DEFAULT_SHELL, AppJob, job_args
from discovery.kit.cli import CliCommand
from hostd.types.jobs import ExecSpec


def select_job(session: Session, target: str) -> AppJob:
    """Return the job with this ID, or the oldest running job of this process type, preferring healthy ones.

    An empty `target` means the only process type that runs, or else `web`. Raises `AppJobNotFound`.
    """
    jobs = session.send(LIST_JOBS(session.app))
    running_jobs = [job for job in jobs if job.type and job.state in ("up", "starting")]
    types = sorted({job.type for job in running_jobs})
    target = target or (types[0] if len(types) == 1 else "web")
    matches = [job for job in jobs if job.id == target] or [job for job in running_jobs if job.type == target]
    if not matches:
        hint = "`flynn ps` shows why nothing runs, and `flynn run` starts a one-off job"
        if types:
            hint = f"name a process type ({', '.join(types)}) or a job from `flynn ps` first"
        raise AppJobNotFound(f"{session.app} has no running process type or job {target[:80]!r}", hint=hint)
    job = min(matches, key=lambda job: (job.state != "up", job.created_at))
    if len(matches) > 1:
        output.print_notice(f"Using {job.id}, one of {len(matches)} {target} jobs")
    return job


class _ExecCommand(CliCommand):
    """Like ssh, accept options both before and after the target, but not after the start of the command."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:
            return super().parse_args(ctx, args)
        options, rest = self._split_options(args)
        target = rest.pop(0) if rest and rest[0] != "--" else ""
        more_options, command = self._split_options(rest)
        operands = [target, *command[command[:1] == ["--"] :]] if target or command else []
        return super().parse_args(ctx, [*options, *more_options, *(["--", *operands] if operands else [])])

    def _split_options(self, args: list[str]) -> tuple[list[str], list[str]]:
        options = [param for param in self.params if isinstance(param, click.Option) and not param.is_flag]
        index = 0
        while index < len(args) and args[index].startswith("-") and args[index] != "--":
            index += 2 if any(args[index] in option.opts for option in options) else 1
        return args[:index], args[index:]


@click.command("exec", cls=_ExecCommand, example="flynn exec web -- ls -l /tmp")
@click.argument(
    "target",
    metavar="[TYPE|JOB]",
    default="",
    shell_complete=completion.types_and_jobs,
    help="Process type or job ID. Default: web, or the only type that runs.",
)
@click.argument(
    "command", metavar="[-- COMMAND...]", nargs=-1, help="Program and arguments, or a quoted shell command."
)
@click.option("-e", "--env", "assignments", metavar="KEY=VALUE", multiple=True, help="Set a variable for this command.")
@click.option("-T", "--no-tty", is_flag=True, help="Do not allocate a terminal.")
@user_option
@with_app
def exec_in_job(
    session: Session, *, target: str, command: tuple[str, ...], assignments: tuple[str, ...], no_tty: bool, user: str
) -> int:
    """Run a command or a shell inside a running process.

    The command shares the job's files, variables, network and memory limit. It ends with the job, or when this command
    disconnects. When run from a terminal, it gets a terminal. The exit status is the command's, or 128+N if signal N
    killed it.
    """
    from discovery.kit import terminal

    refuse_misplaced_app(session, command)
    env = parse_assignments(assignments)
    has_tty = sys.stdin is not None and sys.stdin.isatty() and sys.stdout.isatty() and not no_tty
    rows, columns = terminal.window_size() if has_tty else (24, 80)
    if has_tty:
        env.setdefault("TERM", os.environ.get("TERM", "xterm"))
    spec = ExecSpec(
        args=job_args(command) or DEFAULT_SHELL,
        env=env,
        user=user,
        has_tty=has_tty,
        rows=rows,
        columns=columns,
        has_stdin=sys.stdin is not None,
    )
    return terminal.attach(
        session.client.http,
        EXEC_IN_JOB(session.app, select_job(session, target).id, query={"profile": "1"}).target,
        has_tty=has_tty,
        stdin=sys.stdin.fileno() if spec.has_stdin else None,
        first_message=msgspec.json.encode(spec).decode(),
    )
