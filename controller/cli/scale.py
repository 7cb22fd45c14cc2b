"""`flynn scale`: show or set the number of jobs of each process type, and report progress."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

import click

from controller.cli import completion, output
from controller.cli.app import current_release, get_release
from controller.cli.change import patch_config
from controller.cli.job import waiting_reasons
from controller.cli.options import discard_option, json_option, with_app
from controller.cli.session import RECONNECT_TIMEOUT_S, Session
from controller.model.config_patch import ConfigPatch, PlacementEdit
from controller.model.endpoints.formations import LIST_FORMATIONS, SCALE_APP
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.formations import PROCESS_COUNT_MAX, Scale
from controller.model.jobs import AppJob
from controller.model.names import parse_process_type
from controller.model.progress import ScaleProgress, scale_not_reached
from controller.model.releases import ProcessType, Release
from discovery import clock
from discovery.kit.cli import CliCommand
from discovery.wire.errors import Invalid, Unavailable

POLL_INTERVAL_MIN_S = 0.1
POLL_INTERVAL_MAX_S = 0.5
PLACEMENT_MODES: tuple[Literal["global", "singleton"], ...] = ("global", "singleton")


@dataclass(frozen=True)
class ScaleRequest:
    """The requested job count, node tags and mode of a process type."""

    count: int
    tags: dict[str, str]
    mode: Literal["global", "singleton"] | None = None


def parse_requests(arguments: Iterable[str]) -> dict[str, ScaleRequest]:
    """Parse arguments such as `web=3,ssd=true` and `agent=global`. Raises `Invalid`."""
    requests: dict[str, ScaleRequest] = {}
    for argument in arguments:
        assignment, *pairs = argument.split(",")
        name, separator, count = assignment.partition("=")
        if not separator:
            raise Invalid(f"{argument!r} is not TYPE=N", hint="for example: flynn scale web=3")
        parse_process_type(name)
        mode = next((mode for mode in PLACEMENT_MODES if mode == count), None)
        if not mode and (not (count.isascii() and count.isdigit()) or len(count) > 6 or int(count) > PROCESS_COUNT_MAX):
            raise Invalid(
                f"invalid count {count!r} for {name}",
                hint=f"use a whole number from 0 to {PROCESS_COUNT_MAX}, `global` or `singleton`",
            )
        if name in requests:
            raise Invalid(f"process type {name!r} is given twice")
        tags = dict(pair.split("=", 1) for pair in pairs if "=" in pair[1:])
        if len(tags) < len(pairs):
            raise Invalid(f"invalid or repeated tag in {argument!r}", hint="for example: flynn scale web=3,ssd=true")
        requests[name] = ScaleRequest(1 if mode else int(count), tags, mode)
    return requests


def placement_edit(request: ScaleRequest) -> PlacementEdit:
    """Return the requested tags and mode. The mode changes only if another mode or a count above 1 is requested."""
    return PlacementEdit(tags=request.tags, mode=request.mode or ("scaled" if request.count > 1 else None))


@click.command("scale", cls=CliCommand, example="flynn scale web=3,ssd=true worker=1")
@click.argument("arguments", metavar="[TYPE=N[,TAG=VALUE]]...", nargs=-1, shell_complete=completion.scale_assignments)
@click.option("-n", "--no-wait", is_flag=True, help="Do not wait for the jobs.")
@click.option(
    "-r", "--release", "reference", metavar="RELEASE", help="Release ID or version (v3). Default: the current release."
)
@click.option("--timeout", "timeout_s", metavar="SECONDS", default=120.0, help="How long to wait. Default: 120.")
@json_option
@discard_option
@with_app
def scale(
    session: Session, arguments: tuple[str, ...], no_wait: bool, reference: str | None, timeout_s: float, is_json: bool
) -> None:
    """Show or set the number of jobs of each process type.

    Other process types keep their count. The command prints each job's state changes until the scale is reached.

    web=3,ssd=true runs only on nodes with that tag (see `hostd tag`), and ssd= removes the constraint. agent=global
    runs one job on each node. clock=singleton never runs two jobs at the same time, even during a failure. Changing
    tags or the mode creates and deploys a release.
    """
    requests = parse_requests(arguments)
    release = get_release(session, reference) if reference else _deploy_placement(session, requests)
    formations = session.send(LIST_FORMATIONS(session.app))
    old_counts = {formation.release_id: formation.processes for formation in formations}.get(
        release.id if release else "", {}
    )
    processes = release.processes if release else {}
    if not requests:
        _print_scale(processes, old_counts, is_json=is_json)
        return
    counts = {name: request.count for name, request in requests.items()}
    old_jobs = _jobs(session)
    body = Scale(processes=counts, release_id=release.id if release and reference else "")
    formation = session.send(SCALE_APP(session.app, body=body))
    changed_counts = {name: count for name, count in counts.items() if old_counts.get(name, 0) != count}
    if is_json:
        output.print_json(formation)
    elif not changed_counts:
        print("requested scale equals current scale, nothing to do!")
    else:
        summary = ", ".join(f"{name}: {old_counts.get(name, 0)}=>{count}" for name, count in changed_counts.items())
        print(f"scaling {summary}", flush=True)
    if changed_counts and not no_wait:
        global_types = {name for name, process in processes.items() if process.is_global}
        progress = ScaleProgress(formation.release_id, changed_counts, global_types, old_jobs)
        _wait_for_scale(session, progress, timeout_s, is_quiet=is_json)


def scale_and_wait(session: Session, release: Release, counts: dict[str, int], timeout_s: float) -> None:
    """Scale the current release and print its jobs' changes. Raises `ChangeFailed` or `DeadlineExceeded`."""
    old_jobs = _jobs(session)
    formation = session.send(SCALE_APP(session.app, body=Scale(processes=counts)))
    global_types = {name for name, process in release.processes.items() if process.is_global}
    _wait_for_scale(session, ScaleProgress(formation.release_id, counts, global_types, old_jobs), timeout_s)


def _deploy_placement(session: Session, requests: dict[str, ScaleRequest]) -> Release | None:
    """Deploy a new release if the requests change any tag or mode. Return the app's release afterwards."""
    current = current_release(session)
    if current is None:
        return None
    edits = {name: placement_edit(request) for name, request in requests.items() if name in current.processes}
    if all(edit.applied_to(current.processes[name]) == current.processes[name] for name, edit in edits.items()):
        return current
    patch_config(session, ConfigPatch(placement=edits))
    return current_release(session)


def _print_scale(processes: Mapping[str, ProcessType], counts: dict[str, int], *, is_json: bool) -> None:
    if is_json:
        output.print_json(counts)
        return
    entries = []
    for name, count in sorted(counts.items()):
        process = processes.get(name, ProcessType())
        mode = "global" if process.is_global else "singleton" if process.is_singleton else count
        entries.append(f"{name}={mode}" + "".join(f",{tag}={value}" for tag, value in process.tags.items()))
    print(" ".join(entries) or "nothing is scaled; try: flynn scale web=1")


def _jobs(session: Session) -> list[AppJob]:
    return session.client.send(LIST_JOBS(session.app, query={"all": "1"}))


def _wait_for_scale(session: Session, progress: ScaleProgress, timeout_s: float, *, is_quiet: bool = False) -> None:
    """Poll the jobs and print their changes. Raises `ChangeFailed` for a crash loop, or `DeadlineExceeded`."""

    def report(lines: list[str]) -> None:
        for line in () if is_quiet else lines:  # Jobs do not record when they became healthy.
            spinner.print_line(f"{output.format_time_of_day(clock.now_s())} ==> {line}")

    started_s = last_response_s = clock.monotonic_s()
    interval_s = POLL_INTERVAL_MIN_S
    with output.Spinner(", ".join(f"{name}={count}" for name, count in progress.counts.items())) as spinner:
        while True:
            now_s = clock.monotonic_s()
            try:
                jobs, last_response_s = _jobs(session), now_s
                report(progress.job_lines(jobs))
                if progress.is_reached(jobs):
                    break
                report(progress.waiting_lines(waiting_reasons(session)))
            except Unavailable:
                if now_s - last_response_s > RECONNECT_TIMEOUT_S:
                    raise
            progress.check_failures()
            if now_s - started_s > timeout_s:
                raise scale_not_reached(timeout_s)
            time.sleep(interval_s)
            interval_s = min(POLL_INTERVAL_MAX_S, interval_s * 1.3)
    if not is_quiet:
        print(f"scale completed in {clock.monotonic_s() - started_s:.2f} s")
