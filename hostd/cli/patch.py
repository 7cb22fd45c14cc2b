"""`hostd patch`: request, watch and schedule upgrades of the nodes' operating system. The nodes do the work."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Any

import click

from discovery import clock
from discovery.client import Store
from discovery.kit.cli import CliGroup
from discovery.kit.table import transact
from discovery.text import guide_reference
from discovery.wire.errors import Conflict, DeadlineExceeded, Internal, Invalid, Unavailable
from hostd.cli import background
from hostd.cli.options import json_option
from hostd.cli.output import print_json
from hostd.cli.target import DaemonTarget
from hostd.node import updates
from hostd.node.patching import packages, runs
from hostd.tables import PATCH_RUN, PATCH_WINDOW
from hostd.types.cluster import DATABASE_RESTART_NOTICE
from hostd.types.patching import PatchOptions, PatchRun, PatchWindow

_DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_POLL_INTERVAL_S = 1.0
_FOLLOW_HINT = "`hostd patch status --follow` shows the progress on any node"


def _run_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each field of `PatchOptions`."""
    defaults = PatchOptions()
    for option in (
        click.option(
            "--timeout",
            "timeout_s",
            type=click.IntRange(30, 3600),
            default=defaults.timeout_s,
            show_default=True,
            metavar="SECONDS",
            help="How long a node may take to drain, to boot, or to become healthy.",
        ),
        click.option(
            "--allow-downtime",
            "allows_downtime",
            is_flag=True,
            help="Continue although jobs cannot move, or a database lacks a standby.",
        ),
        click.option("--images/--no-images", "has_images", default=True, help="End with `hostd rebase` (the default)."),
        click.option(
            "--reboot",
            type=click.Choice(["if-needed", "always", "never"]),
            default=defaults.reboot,
            show_default=True,
            help="When to reboot a node.",
        ),
    ):
        command = option(command)
    return command


async def _show(run: PatchRun, store: Store, *, should_follow: bool = True) -> None:
    """Print a run's progress. Raises `ServiceError` if it has stopped or is cancelled."""
    printed_count, responded_s = 0, clock.monotonic_s()
    while True:
        for line in run.log[printed_count:]:
            print(line, flush=True)
        printed_count = len(run.log)
        if not run.is_active or not should_follow:
            break
        await asyncio.sleep(_POLL_INTERVAL_S)
        try:
            stored = await PATCH_RUN.get(store)
        except (Unavailable, DeadlineExceeded) as error:  # This node or the only voter is rebooting.
            if clock.monotonic_s() - responded_s > run.options.timeout_s:
                raise Unavailable(f"cannot follow the run: {error.message}", hint=_FOLLOW_HINT) from error
            continue
        if stored is None or stored.id != run.id:
            raise Conflict("the run was cancelled", hint="start another with `hostd patch`")
        run, responded_s = stored, clock.monotonic_s()
    if run.error:
        condition = runs.failure_condition(run)
        raise Internal(condition.message, hint=condition.hint)
    print(f"Still to do: {', '.join(run.nodes)}." if run.is_active else "The patch run is complete.")


def _describe_window(window: PatchWindow | None) -> str:
    if window is None:
        return "There is no weekly window."
    day, minutes = divmod(window.offset_s // 60, 24 * 60)
    start = f"{_DAYS[day]} {minutes // 60:02}:{minutes % 60:02} UTC"
    return " ".join([f"Weekly window: {start}, for {window.duration_s // 3600} h", *window.options.flags()])


@click.group("patch", cls=CliGroup, default_command="start", example="hostd patch")
def patch_group() -> None:
    """Upgrade the nodes' packages, and reboot them one at a time."""


@patch_group.command("start", example="hostd patch start --reboot always")
@_run_options
@click.option("--detach", is_flag=True, help="Return once the run has started.")
@click.pass_obj
def start(target: DaemonTarget, /, detach: bool, **options: Any) -> None:
    """Patch all nodes now. This is the default command.

    Each node is drained, upgraded, rebooted if needed, checked and undrained. The run stops at the first node that does
    not become healthy. It continues without this command, which ends when its own node reboots. With fewer than three
    nodes, a reboot causes downtime.
    """
    local_id = target.local_config().host_id

    async def begin(store: Store) -> None:
        run = await transact(store, partial(runs.begin, store, local_id, PatchOptions(**options)))
        print(DATABASE_RESTART_NOTICE, file=sys.stderr)
        print(f"Patching {', '.join(run.nodes)}. The run continues without this command.\n{_FOLLOW_HINT}.", flush=True)
        if len(run.nodes) < 3 and run.options.reboot != "never":
            guide = guide_reference("patching", "What users notice")
            print(f"With fewer than three nodes, a reboot causes downtime. See {guide}.", file=sys.stderr)
        for node in run.nodes:
            if not await updates.host_lease(store, node):
                print(f"Node {node} is down. The run waits up to {run.options.timeout_s} s for it.", file=sys.stderr)
        if not detach:
            await _show(run, store)

    target.with_store(begin)


@patch_group.command("status", example="hostd patch status --follow")
@click.option("-f", "--follow", is_flag=True, help="Wait until the run has ended.")
@json_option
@click.pass_obj
def status(target: DaemonTarget, follow: bool, as_json: bool) -> None:
    """Show the weekly window, and the current or last run."""
    if follow and as_json:
        raise Invalid("--follow cannot print JSON", hint="leave out one of the options")

    async def show(store: Store) -> None:
        run, window = await PATCH_RUN.get(store), await PATCH_WINDOW.get(store)
        if as_json:
            print_json({"run": run, "window": window})
            return
        print(_describe_window(window))
        if run:
            await _show(run, store, should_follow=follow)
        else:
            print("There is no patch run.")

    target.with_store(show)


@patch_group.command("cancel", example="hostd patch cancel")
@click.pass_obj
def cancel(target: DaemonTarget) -> None:
    """End a running or stopped run, and undrain the node that it drained."""
    target.with_store(runs.cancel)
    print("There is no patch run now. An installation, reboot or rebase that has already begun still finishes.")


@patch_group.command("check", example="hostd patch check")
@click.pass_obj
def check(target: DaemonTarget) -> int:
    """Look for security updates and a pending reboot on this node.

    hostd does this daily. Exits with status 1 if it finds either.
    """
    config = target.local_config()
    background.require_root()
    result = packages.check(config, background.daemon_pid(config), should_refresh=True)
    if result.error:
        raise Unavailable(result.error, hint="`apt-get update` and `apt-get check` show the full error")
    messages = [condition.message for condition in packages.conditions_of(config.host_id, result)]
    print("\n".join(messages) or f"Node {config.host_id} needs neither security updates nor a reboot.")
    return 1 if messages else 0


@patch_group.command("window", example="hostd patch window sun 04:00")
@click.argument("day", type=click.Choice([*_DAYS, "off"], case_sensitive=False), metavar="DAY")
@click.argument("time", type=click.DateTime(["%H:%M"]), default="04:00", metavar="[HH:MM]")
@click.option("--hours", type=click.IntRange(1, 24), default=4, show_default=True, help="The length of the window.")
@_run_options
@click.pass_obj
def set_window(target: DaemonTarget, /, day: str, time: datetime, hours: int, **options: Any) -> None:
    """Patch all nodes every week.

    DAY is mon to sun, or off. The time is in UTC, and is 04:00 by default. No node is drained after the window closes.
    """

    async def save(store: Store) -> PatchWindow | None:
        if day == "off":
            await PATCH_WINDOW.delete(store)
            return None
        offset_s = _DAYS.index(day) * 86400 + time.hour * 3600 + time.minute * 60
        window = PatchWindow(offset_s=offset_s, duration_s=hours * 3600, options=PatchOptions(**options))
        await PATCH_WINDOW.put(store, "", window)
        return window

    print(_describe_window(target.with_store(save)))
