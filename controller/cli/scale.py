"""`flynn scale`: show or set the number of jobs of each process type, and report progress."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import click
import msgspec

from controller.cli import completion, output
from controller.cli.app import current_release, get_release
from controller.cli.deployment import create_release, deploy, next_release
from controller.cli.job import waiting_reasons
from controller.cli.options import json_option, with_app
from controller.cli.session import RECONNECT_TIMEOUT_S, Session
from controller.model.endpoints.formations import LIST_FORMATIONS, SCALE_APP
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.formations import PROCESS_COUNT_MAX, Scale
from controller.model.jobs import AppJob
from controller.model.names import parse_process_type
from controller.model.releases import ProcessType, Release
from discovery import clock
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.wire.errors import DeadlineExceeded, Invalid, Unavailable

TERMINAL_JOB_STATES = ("down", "crashed", "failed")
JOB_FAILURES_MAX = 5
POLL_INTERVAL_MIN_S = 0.1
POLL_INTERVAL_MAX_S = 0.5
PLACEMENT_MODES = ("global", "singleton")


@dataclass(frozen=True)
class ScaleRequest:
    """The requested job count, node tags and mode (one of `PLACEMENT_MODES`, or empty) of a process type."""

    count: int
    tags: dict[str, str]
    mode: str = ""


def parse_requests(arguments: Iterable[str]) -> dict[str, ScaleRequest]:
    """Parse arguments such as `web=3,ssd=true` and `agent=global`. Raises `Invalid`."""
    requests: dict[str, ScaleRequest] = {}
    for argument in arguments:
        assignment, *pairs = argument.split(",")
        name, separator, count = assignment.partition("=")
        if not separator:
            raise Invalid(f"{argument!r} is not TYPE=N", hint="for example: flynn scale web=3")
        parse_process_type(name)
        mode = count if count in PLACEMENT_MODES else ""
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


def with_placement(process: ProcessType, request: ScaleRequest) -> ProcessType:
    """Apply the requested tags and mode. The mode changes only if another mode or a count above 1 is requested."""
    keeps_mode = not request.mode and request.count <= 1
    return msgspec.structs.replace(
        process,
        tags={name: value for name, value in (process.tags | request.tags).items() if value},
        is_global=process.is_global if keeps_mode else request.mode == "global",
        is_singleton=process.is_singleton if keeps_mode else request.mode == "singleton",
    )


@click.command("scale", cls=CliCommand, example="flynn scale web=3,ssd=true worker=1")
@click.argument("arguments", metavar="[TYPE=N[,TAG=VALUE]]...", nargs=-1, shell_complete=completion.scale_assignments)
@click.option("-n", "--no-wait", is_flag=True, help="Do not wait for the jobs.")
@click.option(
    "-r", "--release", "reference", metavar="RELEASE", help="Release ID or version (v3). Default: the current release."
)
@click.option("--timeout", "timeout_s", metavar="SECONDS", default=120.0, help="How long to wait. Default: 120.")
@json_option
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
    job_states: dict[str, str] = {job.id: job.state for job in _jobs(session)}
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
        _ScaleWatcher(session, formation.release_id, changed_counts, global_types, job_states, is_json).wait(timeout_s)


def scale_and_wait(session: Session, release: Release, counts: dict[str, int], timeout_s: float) -> None:
    """Scale the current release and print its jobs' changes. Raises `CommandFailed` or `DeadlineExceeded`."""
    job_states: dict[str, str] = {job.id: job.state for job in _jobs(session)}
    formation = session.send(SCALE_APP(session.app, body=Scale(processes=counts)))
    global_types = {name for name, process in release.processes.items() if process.is_global}
    _ScaleWatcher(session, formation.release_id, counts, global_types, job_states, is_quiet=False).wait(timeout_s)


def _deploy_placement(session: Session, requests: dict[str, ScaleRequest]) -> Release | None:
    """Deploy a new release if the requests change any tag or mode. Return the app's release afterwards."""
    current = current_release(session)
    if current is None:
        return None
    processes = {
        name: with_placement(process, requests[name]) if name in requests else process
        for name, process in current.processes.items()
    }
    if processes == current.processes:
        return current
    release = create_release(session, next_release(current, processes=processes))
    deploy(session, release, current.id)
    return release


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


@dataclass
class _ScaleWatcher:
    """Poll an app's jobs and print their state changes until `counts` is reached."""

    session: Session
    release_id: str
    counts: dict[str, int]
    global_types: set[str]
    job_states: dict[str, str]
    is_quiet: bool
    failure_counts: Counter[str] = field(default_factory=Counter)
    reported_reasons: dict[str, str] = field(default_factory=dict)

    def wait(self, timeout_s: float) -> None:
        """Block until the scale is reached. Raises `CommandFailed` for a crash loop, or `DeadlineExceeded`."""
        started_s = last_response_s = clock.monotonic_s()
        interval_s = POLL_INTERVAL_MIN_S
        with output.Spinner(", ".join(f"{name}={count}" for name, count in self.counts.items())) as spinner:
            while True:
                now_s = clock.monotonic_s()
                try:
                    jobs = [job for job in _jobs(self.session) if job.type in self.counts]
                    last_response_s = now_s
                    self._report_jobs(spinner, jobs)
                    if self._is_scale_reached(jobs):
                        break
                    self._report_waiting(spinner)
                except Unavailable:
                    if now_s - last_response_s > RECONNECT_TIMEOUT_S:
                        raise
                self._check_failures_and_timeout(now_s - started_s, timeout_s)
                time.sleep(interval_s)
                interval_s = min(POLL_INTERVAL_MAX_S, interval_s * 1.3)
        if not self.is_quiet:
            print(f"scale completed in {clock.monotonic_s() - started_s:.2f} s")

    def _report(self, spinner: output.Spinner, text: str) -> None:
        # Print the current time, because jobs do not record when they became healthy.
        if not self.is_quiet:
            spinner.print_line(f"{output.format_time_of_day(clock.now_s())} ==> {text}")

    def _report_jobs(self, spinner: output.Spinner, jobs: list[AppJob]) -> None:
        for job in sorted(jobs, key=lambda job: job.created_at):
            if self.job_states.get(job.id) == job.state:
                continue
            self.job_states[job.id] = job.state
            self.failure_counts[job.type] += job.state in ("crashed", "failed")
            has_status = job.state == "crashed" and job.exit_status is not None
            status = f" (exit status {job.exit_status})" if has_status else ""
            reason = f": {job.error}" if job.error else ""
            self._report(spinner, f"{job.type} {job.id} {job.state}{status}{reason}")

    def _report_waiting(self, spinner: output.Spinner) -> None:
        for name, reason in waiting_reasons(self.session).items():
            if name in self.counts and self.reported_reasons.get(name) != reason:
                self.reported_reasons[name] = reason
                self._report(spinner, f"{name} is waiting: {reason}")

    def _is_scale_reached(self, jobs: list[AppJob]) -> bool:
        active_counts = Counter(job.type for job in jobs if job.state not in TERMINAL_JOB_STATES)
        healthy_counts = Counter(job.type for job in jobs if job.state == "up" and job.release_id == self.release_id)
        for name, count in self.counts.items():
            expected_count = max(healthy_counts[name], 1) if count and name in self.global_types else count
            if not active_counts[name] == healthy_counts[name] == expected_count:
                return False
        return True

    def _check_failures_and_timeout(self, elapsed_s: float, timeout_s: float) -> None:
        for name, count in self.failure_counts.items():
            if count >= JOB_FAILURES_MAX:
                raise CommandFailed(
                    f"{name} failed {count} times; the scheduler keeps restarting it with increasing delays",
                    f"see `flynn log -t {name} -n 50`",
                )
        if elapsed_s > timeout_s:
            raise DeadlineExceeded(
                f"the scale was not reached in {timeout_s:g} s",
                hint="scaling continues in the background; see `flynn ps` and `flynn log`",
            )
