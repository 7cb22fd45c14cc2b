"""Options and decorators that several commands share."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import click

from controller.cli import completion
from controller.cli.session import APP_OPTION, CLUSTER_OPTION, DISCARD_OPTION, Session
from discovery.text import DURATION_UNITS_S
from discovery.wire.errors import Invalid

CommandCallback = Callable[..., int | None]
_SECONDS_PER_UNIT = {"second": 1, "minute": 60, "hour": 3600, "day": 86400}
_AGE_PATTERN = re.compile(r"([0-9]{1,6}) ?([a-z]+?)s? ago")
HAS_SEPARATOR = "flynn.has_separator"
"""The key of `click.Context.meta` that is true if the command line contains `--`."""


def _store_selection(ctx: click.Context, parameter: click.Parameter, value: str | None) -> None:
    # An unset variable in a script must not select the default, which may be another app or cluster.
    if value == "" and not ctx.resilient_parsing:
        raise Invalid(f"the value of --{parameter.name} is empty", hint="pass a name, or omit the option")
    if value and value.startswith("-") and not ctx.resilient_parsing:
        raise Invalid(
            f"--{parameter.name} needs a name, but got {value[:60]!r}", hint=f"pass the {parameter.name}'s name"
        )
    # All contexts share `meta`, so these options work both before and after the command name.
    if value:
        ctx.meta[APP_OPTION if parameter.name == "app" else CLUSTER_OPTION] = value


def _store_discard(ctx: click.Context, _: click.Parameter, is_set: bool) -> None:
    ctx.meta[DISCARD_OPTION] = is_set


discard_option = click.option(
    "--discard-files",
    is_flag=True,
    expose_value=False,
    callback=_store_discard,
    help="Deploy although the old jobs have a database or uploads outside a volume.",
)
grant_option = click.option(
    "--grant", "grants", metavar="NAME", multiple=True, help="Grant a shared variable or a port that it needs."
)
rehearse_option = click.option(
    "--rehearse", "is_rehearsed", is_flag=True, help="Deploy new code only after it has passed on a fork with the data."
)


def parse_duration_s(text: str | None) -> float | None:
    """Parse a duration such as `15m`, or return `None` for an omitted option. Raises `Invalid`."""
    if text is None:
        return None
    if not (match := re.fullmatch(r"([0-9]{1,9})([dhms])", text)):
        raise Invalid(f"invalid duration {text[:60]!r}", hint="use a number and a unit, such as 90s, 15m, 6h or 1d")
    return int(match[1]) * DURATION_UNITS_S[match[2]]


def parse_restore_time(text: str, now_s: float) -> tuple[float, bool]:
    """Parse `latest`, an age such as `10m ago`, or an ISO 8601 time. Raises `Invalid`.

    Return the Unix time (0 for `latest`), and whether UTC was assumed because the time had no zone.
    """
    if text == "latest":
        return 0, False
    target_at, is_zone_assumed = 0.0, False
    if match := _AGE_PATTERN.fullmatch(text):
        for unit, unit_s in _SECONDS_PER_UNIT.items():
            if unit.startswith(match[2]):
                target_at = now_s - int(match[1]) * unit_s
    else:
        try:
            moment = datetime.fromisoformat(re.sub(r" ?UTC$", "Z", text))
            target_at, is_zone_assumed = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp(), not moment.tzinfo
        except ValueError:
            target_at = 0
    if target_at <= 0:
        hint = "use a time such as 2026-11-23T08:15:00+01:00, an age such as '10m ago', or latest"
        raise Invalid(f"invalid time {text[:60]!r}", hint=hint)
    return target_at, is_zone_assumed


def app_option(
    *flags: str, help: str = "App to use. Default: FLYNN_APP, then the app of the git remote."
) -> Callable[[CommandCallback], CommandCallback]:
    """Create the option that selects the app."""
    return click.option(
        *flags,
        metavar="APP",
        expose_value=False,
        callback=_store_selection,
        shell_complete=completion.apps,
        help=help,
    )


def cluster_option(*flags: str) -> Callable[[CommandCallback], CommandCallback]:
    """Create the option that selects the cluster."""
    return click.option(
        *flags,
        metavar="CLUSTER",
        expose_value=False,
        callback=_store_selection,
        shell_complete=completion.clusters,
        help="Cluster to use. Default: FLYNN_CLUSTER, then the cluster of the git remote, then the default cluster.",
    )


json_option = click.option("--json", "is_json", is_flag=True, help="Print JSON.")
user_option = click.option(
    "-u", "--user", metavar="USER[:GROUP]", default="", help="Run as this user of the image, given by name or ID."
)
dry_run_option = click.option("--dry-run", "is_dry_run", is_flag=True, help="Only show the plan.")
yes_option = click.option("-y", "--yes", "is_confirmed", is_flag=True, help="Do not ask for confirmation.")


def with_cluster(callback: CommandCallback) -> CommandCallback:
    """Add `--cluster`, and pass a `Session` as the first argument. Must be the innermost decorator."""

    @functools.wraps(callback)
    def wrapper(**parameters: Any) -> int | None:
        session = Session.from_context(click.get_current_context())
        try:
            status = callback(session, **parameters)
        finally:
            session.report_newer_cluster()
        session.refresh_profile()
        return status

    return cluster_option("--cluster")(wrapper)


def with_app(callback: CommandCallback) -> CommandCallback:
    """Like `with_cluster`, and also add `-a, --app`."""
    return app_option("-a", "--app")(with_cluster(callback))


def refuse_misplaced_app(session: Session, command: tuple[str, ...]) -> None:
    """Raise `Invalid` for `flynn run COMMAND -a APP`, which is valid on Heroku but would run in the default app."""
    from controller.model.endpoints.apps import LIST_APPS  # Every command imports this module.

    ctx = click.get_current_context()
    names = {value for option, value in pairwise(command) if option in ("-a", "--app")}
    names |= {arg.removeprefix("--app=") for arg in command if arg.startswith("--app=")}
    if names and not ctx.meta.get(HAS_SEPARATOR) and APP_OPTION not in ctx.meta:
        for app in session.send(LIST_APPS()):
            if app.name in names:
                raise Invalid(
                    f"-a {app.name} could select the app or belong to the command",
                    hint=f"write `{ctx.command_path} -a {app.name} ...`, or put -- before the command",
                )
