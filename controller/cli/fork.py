"""`flynn fork`: confined copies of an app or a compose project, with their data."""

from __future__ import annotations

import click
from msgspec import UNSET

from controller.cli import completion, output
from controller.cli.change import new_request_id, run_change
from controller.cli.edge.urls import get_urls, print_urls
from controller.cli.env import parse_assignments
from controller.cli.options import (
    dry_run_option,
    json_option,
    parse_duration_s,
    parse_restore_time,
    with_app,
    with_cluster,
    yes_option,
)
from controller.cli.session import Session
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.forks import CREATE_FORK, GET_FORK, LIST_FORKS, PLAN_FORK, UPDATE_FORK
from controller.model.forks import DEFAULT_FORK_TTL_S, FORK_USERNAME, ForkAllowance, ForkChange, ForkInfo, NewFork
from controller.model.history import DRY_RUN_NOTICE
from controller.model.names import parse_app_name
from controller.model.releases import SHELL_COMMAND
from controller.model.resources import format_time
from discovery import clock
from discovery.kit.cli import HELP_OPTIONS, CliGroup, CommandFailed
from discovery.wire.errors import Invalid

_ALLOWANCE = click.Choice([item.value for item in ForkAllowance])
_WITHOUT_PASSWORD = {"redact": ""}
_fork_argument = click.argument("name", shell_complete=completion.apps)
_allowances_argument = click.argument("allowances", metavar="WHAT...", nargs=-1, required=True, type=_ALLOWANCE)


class ForkGroup(CliGroup):
    """Reads `flynn fork NAME` as `flynn fork create NAME`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `create` if options come first, and a word follows that does not select the app or the cluster."""
        previous_args = ["", *args]
        words = [
            arg
            for arg, previous in zip(args, previous_args, strict=False)
            if not arg.startswith("-") and previous not in ("-a", "--app", "--cluster")
        ]
        if words and args[0].startswith("-") and args[0] not in HELP_OPTIONS:
            args = ["create", *args]
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Take any word that is not a subcommand for the name of a new fork."""
        return super().resolve_command(ctx, args if self.get_command(ctx, args[0]) else ["create", *args])


group = ForkGroup(
    "fork",
    help="Copy an app with its data. `flynn fork NAME` is short for `flynn fork create NAME`.",
    default_command="list",
)


def _remaining_time(fork: ForkInfo) -> str:
    if fork.expires_in_s is None:
        return "with its branch"
    if not fork.is_ready:
        return "not ready"
    unit_s = 3600 if fork.expires_in_s >= 3 * 3600 else 60 if fork.expires_in_s >= 180 else 1
    return f"in {output.format_duration(max(1, round(fork.expires_in_s / unit_s)) * unit_s)}"


def _print_fork(session: Session, fork: ForkInfo) -> None:
    data = f"from the backups as of {format_time(fork.target_at)}" if fork.target_at else "copied"
    if fork.expires_in_s is None:
        data = "empty unless `flynn review enable` had --copy-data"
    masking = f"the mask could not reach {', '.join(fork.unmasked)}" if fork.unmasked else "not masked"
    fields = {
        "Fork of": fork.original,
        "Apps": ", ".join(fork.apps),
        "Data": f"{data}, {'masked' if fork.is_masked else masking}",
        "Allowed": ", ".join(fork.allowed) or "nothing",
        "Expires": _remaining_time(fork),
    }
    if ForkAllowance.PUBLIC not in fork.allowed and fork.expires_in_s is not None:
        fields |= {"User": FORK_USERNAME, "Password": fork.password or "(hidden)"}
    output.print_fields(fields)
    for name in fork.apps:
        print_urls(session, get_urls(session.for_app(name)))


@group.command("create", example="flynn fork shop-test --mask 'python manage.py anonymize'")
@click.argument("name")
@click.option(
    "--ttl",
    metavar="DURATION",
    default=output.format_duration(DEFAULT_FORK_TTL_S),
    show_default=True,
    help="Delete it after this time, at most 30d.",
)
@click.option("--at", "time_text", metavar="TIME", help="Use the backups: `latest`, '10m ago' or an ISO 8601 time.")
@click.option("--allow-partial", is_flag=True, help="With --at: fork although a part of that time is missing.")
@dry_run_option
@click.option("--mask", metavar="COMMAND", help="Run this shell command first. If it fails, the fork is discarded.")
@click.option("--set", "assignments", metavar="NAME=VALUE", multiple=True, help="Give a variable this value instead.")
@click.option("--keep", "kept", metavar="ITEM", multiple=True, help="Pass on an item that would be left out.")
@click.option("--omit", "omitted", metavar="ITEM", multiple=True, help="Leave out an item. Data then starts empty.")
@click.option("--allow", "allowances", type=_ALLOWANCE, multiple=True, help="Lift a restriction. Repeatable.")
@with_app
def create(
    session: Session,
    *,
    name: str,
    ttl: str,
    time_text: str | None,
    allow_partial: bool,
    is_dry_run: bool,
    mask: str | None,
    assignments: tuple[str, ...],
    kept: tuple[str, ...],
    omitted: tuple[str, ...],
    allowances: tuple[str, ...],
) -> None:
    """Copy the app, or its whole compose project, with its settings, databases and volumes.

    The fork is an app named NAME. It cannot connect to anything outside itself, runs no workers or schedules, and its
    URL needs a password. It sleeps when it is idle. The command lists the values that it passes on.

    An ITEM is a variable, a mounted file's path, a schedule, a resource, or a volume as APP/NAME. Variables with shared
    values are left out unless you keep them. With --mask, so are all variables, files and schedules, of which
    `--keep 'PREFIX*'` selects several. The mask runs in a private copy, and its output is not kept.
    """
    target_at, is_zone_assumed = (0.0, False) if time_text is None else parse_restore_time(time_text, clock.now_s())
    if is_zone_assumed:
        output.print_notice(f"The time has no zone, so it means {format_time(target_at)}")
    if (allow_partial or is_dry_run) and time_text is None:
        raise Invalid("--allow-partial and --dry-run need --at", hint="without --at, the fork copies the live data")
    if mask is not None and not mask.strip():
        raise CommandFailed("the mask is empty, so nothing was forked", "pass a command, or omit --mask")
    new = NewFork(
        name=parse_app_name(name),
        ttl_s=parse_duration_s(ttl) or 0,
        is_from_backup=time_text is not None,
        target_at=target_at,
        mask=(*SHELL_COMMAND, mask) if mask else (),
        allowed=tuple(map(ForkAllowance, allowances)),
        values=parse_assignments(assignments),
        kept=kept,
        omitted=omitted,
        allows_partial=allow_partial or UNSET,
        request_id=new_request_id(),
    )
    if is_dry_run:
        plans = session.send(PLAN_FORK(session.app, body=new))
        print(*(line for plan in plans for line in plan.lines()), DRY_RUN_NOTICE, sep="\n")
        return
    run_change(session, CREATE_FORK(session.app, body=new))
    _print_fork(session, session.send(GET_FORK(name)))


@group.command("list", example="flynn fork list")
@json_option
@with_app
def list_forks(session: Session, is_json: bool) -> None:
    """List the app's forks. Manage them like any app, with -a NAME."""
    forks = session.send(LIST_FORKS(session.app))
    if is_json:
        output.print_json(forks)
        return
    rows = [
        (fork.name, fork.created_by, output.format_age(fork.created_at), _remaining_time(fork), ",".join(fork.allowed))
        for fork in forks
    ]
    output.print_table(("NAME", "CREATOR", "CREATED", "EXPIRES", "ALLOWED"), rows)


@group.command("info", example="flynn fork info shop-test")
@_fork_argument
@json_option
@with_cluster
def info(session: Session, name: str, is_json: bool) -> None:
    """Show a fork's URL, password, restrictions and remaining time."""
    fork = session.send(GET_FORK(parse_app_name(name)))
    if is_json:
        output.print_json(fork)
    else:
        _print_fork(session, fork)


def _update(session: Session, name: str, change: ForkChange) -> None:
    fork = session.send(UPDATE_FORK(parse_app_name(name), body=change))
    print(f"{fork.name} is allowed: {', '.join(fork.allowed) or 'nothing'}. It expires {_remaining_time(fork)}.")


@group.command("allow", example="flynn fork allow shop-test workers cron")
@_fork_argument
@_allowances_argument
@with_cluster
def allow(session: Session, name: str, allowances: tuple[str, ...]) -> None:
    """Lift restrictions of a fork. This needs the right to fork the original.

    WHAT is `outbound` (connections outside the cluster), `workers`, `cron`, `public` (no password), `drains` (those of
    the cluster) or `alerts`. With `outbound`, the fork can use any of the original's keys that it was given.
    """
    _update(session, name, ForkChange(allow=tuple(map(ForkAllowance, allowances))))


@group.command("deny", example="flynn fork deny shop-test outbound")
@_fork_argument
@_allowances_argument
@with_cluster
def deny(session: Session, name: str, allowances: tuple[str, ...]) -> None:
    """Restore restrictions that `flynn fork allow` has lifted."""
    _update(session, name, ForkChange(deny=tuple(map(ForkAllowance, allowances))))


@group.command("extend", example="flynn fork extend shop-test 7d")
@_fork_argument
@click.argument("duration")
@with_cluster
def extend(session: Session, name: str, duration: str) -> None:
    """Keep a fork for DURATION from now, at most 30d."""
    _update(session, name, ForkChange(ttl_s=parse_duration_s(duration)))


@group.command("delete", example="flynn fork delete shop-test")
@_fork_argument
@yes_option
@with_cluster
def delete(session: Session, name: str, is_confirmed: bool) -> None:
    """Delete a fork with all its apps and data, permanently."""
    fork = session.send(GET_FORK(parse_app_name(name), query=_WITHOUT_PASSWORD))
    if not is_confirmed and not output.confirm(f"Delete {', '.join(fork.apps)} with all data (permanently)?"):
        raise CommandFailed("cancelled; the fork was not deleted")
    session.send(DELETE_APP(fork.id, query={"volumes": ""}))
    print(f"Deleted {fork.name}")
