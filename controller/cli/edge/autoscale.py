"""`flynn autoscale`: let the number of jobs follow CPU use or concurrent requests."""

from __future__ import annotations

import math
import re

import click

from controller.cli import output
from controller.cli.options import json_option, parse_duration_s, with_app
from controller.cli.session import Session
from controller.model.endpoints.autoscaling import LIST_AUTOSCALE_RULES, REMOVE_AUTOSCALE_RULE, SET_AUTOSCALE_RULE
from controller.model.formations import AutoscaleStatus, NewAutoscaleRule
from controller.model.names import parse_process_type
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid

_RANGE_PATTERN = re.compile(r"([0-9]{1,6})\.\.([0-9]{1,6})")
_DEFAULTS = NewAutoscaleRule(min_count=1, max_count=1)


class AutoscaleGroup(CliGroup):
    """A group in which `TYPE MIN..MAX` is short for `set TYPE MIN..MAX`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse `args`, inserting `set` instead of the default command if options precede a range."""
        if args and args[0].startswith("-") and any(map(_RANGE_PATTERN.fullmatch, args)):
            args = ["set", *args]
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a name that is not a command as the process type of `set`."""
        return super().resolve_command(ctx, args if args[0] in self.commands else ["set", *args])


group = AutoscaleGroup(
    "autoscale",
    help="Let the number of jobs follow the load.",
    default_command="show",
    example="flynn autoscale web 1..10",
)


@group.command("show", example="flynn autoscale")
@json_option
@with_app
def show(session: Session, is_json: bool) -> None:
    """Show the app's rules, the current load, and the latest changes with their reasons."""
    statuses = session.send(LIST_AUTOSCALE_RULES(session.app))
    if is_json:
        output.print_json(statuses)
        return
    if not statuses:
        print("nothing is autoscaled; try: flynn autoscale web 1..10")
        return
    header = ("TYPE", "RANGE", "JOBS", "LOAD PER JOB", "TARGET", "DOWN AFTER")
    output.print_table(header, [_status_row(status) for status in statuses])
    changes = [
        (
            output.format_age(change.changed_at),
            status.rule.type,
            f"{change.old_count}=>{change.new_count}",
            change.reason,
        )
        for status in statuses
        for change in status.changes
    ]
    if changes:
        print()
        output.print_table(("CHANGED", "TYPE", "JOBS", "REASON"), changes)
    for status in statuses:
        if status.pause_reason:
            output.print_notice(f"autoscaling of {status.rule.type} is paused: {status.pause_reason}")
        if status.wait_reason:
            output.print_notice(f"{status.rule.type} is waiting: {status.wait_reason}")


def _status_row(status: AutoscaleStatus) -> tuple[str, ...]:
    rule = status.rule
    load = "unknown" if status.load_per_job is None else rule.format_load(status.load_per_job)
    count_range, down_after = f"{rule.min_count}..{rule.max_count}", output.format_duration(rule.down_after_s)
    return rule.type, count_range, str(status.count), load, rule.format_load(rule.target), down_after


@group.command("set", example="flynn autoscale web 1..10 --requests 8")
@click.argument("process_type", metavar="TYPE", help="The process type, such as web.")
@click.argument("count_range", metavar="MIN..MAX", help="The lowest and highest number of jobs, such as 1..10.")
@click.option(
    "--cpu",
    metavar="PERCENT",
    type=float,
    help=f"Target CPU use per job: percent of one core, or of a lower CPU limit. Default: {_DEFAULTS.target:g}.",
)
@click.option("--requests", metavar="N", type=float, help="Target concurrent requests per job, instead of CPU use.")
@click.option(
    "--down-after",
    metavar="DURATION",
    default=output.format_duration(_DEFAULTS.down_after_s),
    show_default=True,
    help="How long the load must stay low before jobs are stopped, from 30s to 1h.",
)
@with_app
def set_rule(
    session: Session, process_type: str, count_range: str, cpu: float | None, requests: float | None, down_after: str
) -> None:
    """Autoscale a process type. The word `set` can be omitted.

    The rule replaces the type's previous one, and stays in effect across deployments and rollbacks. A type that is
    scaled to 0 is started. `flynn scale TYPE=0` pauses the rule.
    """
    if not (match := _RANGE_PATTERN.fullmatch(count_range)):
        raise Invalid(f"{count_range!r} is not MIN..MAX", hint="for example: flynn autoscale web 1..10")
    if cpu is not None and requests is not None:
        raise Invalid("--cpu and --requests cannot be combined", hint="choose the one that limits the app")
    target = next(value for value in (requests, cpu, _DEFAULTS.target) if value is not None)
    if not math.isfinite(target):
        raise Invalid(f"invalid target {target}", hint="use a positive number")
    body = NewAutoscaleRule(
        min_count=int(match[1]),
        max_count=int(match[2]),
        metric="cpu" if requests is None else "requests",
        target=target,
        down_after_s=parse_duration_s(down_after) or 0,
    )
    rule = session.send(SET_AUTOSCALE_RULE(session.app, parse_process_type(process_type), body=body))
    print(f"{rule.type} runs {rule.min_count} to {rule.max_count} jobs, aiming at {rule.format_load(rule.target)} each")


@group.command("off", example="flynn autoscale off web")
@click.argument("process_type", metavar="TYPE")
@with_app
def off(session: Session, process_type: str) -> None:
    """Stop autoscaling a process type. It keeps its current number of jobs."""
    session.send(REMOVE_AUTOSCALE_RULE(session.app, parse_process_type(process_type)))
    print(f"{process_type} is no longer autoscaled; set its number of jobs with `flynn scale {process_type}=N`")
