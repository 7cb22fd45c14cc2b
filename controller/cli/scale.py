"""`flynn scale`: show or set how many processes of each type run, and watch it happen."""

from __future__ import annotations

import time
from argparse import Namespace
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from controller.cli import output
from controller.cli.app import current_release
from controller.cli.command import Failed, argument, command
from controller.cli.deployment import deploy, next_release
from controller.cli.job import waiting as why_waiting
from controller.cli.session import Session
from controller.types import AppJob, Formation, ProcessType, Release, Scale, parse_process_type
from discovery.wire import clock
from discovery.wire.errors import DeadlineExceeded, Invalid, Unavailable

ENDED = ("down", "crashed", "failed")
FAILURES_UNTIL_GIVING_UP = 5
POLL_S = (0.1, 0.5)
AWAY_S = 30.0
MODES = ("global", "singleton")


@dataclass(frozen=True)
class Wish:
    """What is asked for a process type: a number of jobs, where, and whether it is `global` or a `singleton`."""

    count: int
    tags: dict[str, str]
    mode: str = ""


def parse_wishes(texts: list[str]) -> dict[str, Wish]:
    """Read `web=3,ssd=true agent=global`. Raises `Invalid`."""
    wishes: dict[str, Wish] = {}
    for text in texts:
        first, *pairs = text.split(",")
        kind, sign, number = first.partition("=")
        if not sign:
            raise Invalid(f"{text!r} is not TYPE=N", hint="such as: flynn scale web=3")
        parse_process_type(kind)
        mode = number if number in MODES else ""
        if not mode and (not (number.isascii() and number.isdigit()) or len(number) > 6):
            raise Invalid(
                f"{text!r}: {number!r} is not a number of processes", hint="a whole number, such as: flynn scale web=3"
            )
        if kind in wishes:
            raise Invalid(f"process type {kind!r} is named twice")
        tags = dict(pair.split("=", 1) for pair in pairs if "=" in pair[1:])
        if len(tags) < len(pairs):
            raise Invalid(f"{text!r}: tags are TAG=VALUE, each once", hint="such as: flynn scale web=3,ssd=true")
        wishes[kind] = Wish(1 if mode else int(number), tags, mode)
    return wishes


def as_wished(process: ProcessType, wish: Wish) -> ProcessType:
    """Return the type with its new tags and mode; a mode stays until another one or a number above 1 is asked for."""
    is_kept = not wish.mode and wish.count <= 1
    return msgspec.structs.replace(
        process,
        tags={name: value for name, value in (process.tags | wish.tags).items() if value},
        is_global=process.is_global if is_kept else wish.mode == "global",
        is_singleton=process.is_singleton if is_kept else wish.mode == "singleton",
    )


@command(
    "scale",
    "flynn scale web=3,ssd=true worker=1",
    argument(
        "counts",
        metavar="TYPE=N[,TAG=VALUE]",
        nargs="*",
        help="how many of a process type to run: from 0, `global` or `singleton`; and tags of its nodes",
    ),
    argument("-n", "--no-wait", action="store_true", dest="is_unwatched", help="return at once"),
    argument("-r", "--release", metavar="RELEASE", default="", help="id or vN (default: the current one)"),
    argument("--timeout", metavar="SECONDS", type=float, default=120.0, help="how long to wait (default: 120)"),
    has_json=True,
    needs_app=True,
)
def scale(session: Session, arguments: Namespace) -> None:
    """Show or set how many processes of each type run.

    Types that are not named keep their count. Prints each job's changes until the scale is reached.

    web=3,ssd=true runs on nodes with that tag only (`hostd tag`); ssd= takes it back. agent=global runs once on each
    node, clock=singleton never twice at the same time, whatever fails. Each of these changes makes a release and
    deploys it.
    """
    wishes = parse_wishes(arguments.counts)
    if arguments.release:
        release: Release | None = session.request("GET", session.app_path("releases", arguments.release), Release)
    else:
        release = _deployed(session, current_release(session), wishes)
    formations = session.request("GET", session.app_path("formations"), list[Formation])
    present = next((each.processes for each in formations if release and each.release_id == release.id), {})
    types = release.processes if release else {}
    if not wishes:
        _show(types, present, is_json=arguments.is_json)
        return
    wanted = {kind: wish.count for kind, wish in wishes.items()}
    seen: dict[str, str] = {job.id: job.state for job in _jobs(session)}
    body = Scale(processes=wanted, release_id=release.id if release and arguments.release else "")
    formation = session.request("PUT", session.app_path("scale"), Formation, body)
    changed = {kind: n for kind, n in wanted.items() if present.get(kind, 0) != n}
    if arguments.is_json:
        output.print_json(formation)
    elif not changed:
        print("requested scale equals current scale, nothing to do!")
    else:
        print("scaling " + ", ".join(f"{kind}: {present.get(kind, 0)}=>{n}" for kind, n in changed.items()), flush=True)
    if changed and not arguments.is_unwatched:
        on_each_node = {kind for kind in changed if kind in types and types[kind].is_global}
        _watch(session, formation, changed, on_each_node, seen, arguments)


def _deployed(session: Session, current: Release | None, wishes: dict[str, Wish]) -> Release | None:
    """Return the current release, or one that was deployed because its types had other tags or another mode."""
    if current is None:
        return None
    processes = {
        kind: as_wished(process, wishes[kind]) if kind in wishes else process
        for kind, process in current.processes.items()
    }
    if processes == current.processes:
        return current
    release = session.request("POST", session.app_path("releases"), Release, next_release(current, processes=processes))
    deploy(session, release, current.id)
    return release


def _show(types: Mapping[str, ProcessType], counts: dict[str, int], *, is_json: bool) -> None:
    if is_json:
        output.print_json(counts)
        return
    words = []
    for kind, count in sorted(counts.items()):
        process = types.get(kind, ProcessType())
        mode = "global" if process.is_global else "singleton" if process.is_singleton else count
        words.append(f"{kind}={mode}" + "".join(f",{name}={value}" for name, value in process.tags.items()))
    print(" ".join(words) or "nothing is scaled; try: flynn scale web=1")


def _jobs(session: Session) -> list[AppJob]:
    return session.client.request("GET", session.app_path("jobs"), into=list[AppJob], query={"all": "1"})


def _watch(
    session: Session,
    formation: Formation,
    wanted: dict[str, int],
    on_each_node: set[str],
    seen: dict[str, str],
    arguments: Namespace,
) -> None:
    """Print every change of state until the counts are reached."""
    started = clock.monotonic_s()
    heard, pause_s = started, POLL_S[0]
    failures: Counter[str] = Counter()
    told: dict[str, str] = {}
    with output.Waiting(", ".join(f"{kind}={n}" for kind, n in wanted.items())) as waiting:
        while True:
            now = clock.monotonic_s()
            try:
                jobs = [job for job in _jobs(session) if job.type in wanted]
                heard = now
            except Unavailable:
                if now - heard > AWAY_S:
                    raise
                jobs = None
            for job in sorted(jobs or (), key=lambda job: job.created_at):
                if seen.get(job.id) == job.state:
                    continue
                seen[job.id] = job.state
                failures[job.type] += job.state in ("crashed", "failed")
                if not arguments.is_json:
                    waiting.line(job_line(job))
            if jobs is not None and _is_reached(jobs, formation.release_id, wanted, on_each_node):
                break
            for kind, why in why_waiting(session).items():
                if kind in wanted and told.get(kind) != why and not arguments.is_json:
                    told[kind] = why
                    waiting.line(f"{output.time_of_day(clock.now_s())} ==> {kind} waits: {why}")
            _give_up(failures, now - started, arguments.timeout)
            time.sleep(pause_s)
            pause_s = min(POLL_S[1], pause_s * 1.3)
    if not arguments.is_json:
        print(f"scale completed in {clock.monotonic_s() - started:.2f} s")


def _is_reached(jobs: list[AppJob], release_id: str, wanted: dict[str, int], on_each_node: set[str]) -> bool:
    alive = Counter(job.type for job in jobs if job.state not in ENDED)
    serving = Counter(job.type for job in jobs if job.state == "up" and job.release_id == release_id)
    for kind, count in wanted.items():
        expected = serving[kind] or 1 if count and kind in on_each_node else count
        if not alive[kind] == serving[kind] == expected:
            return False
    return True


def _give_up(failures: Counter[str], waited_s: float, timeout_s: float) -> None:
    for kind, count in failures.items():
        if count >= FAILURES_UNTIL_GIVING_UP:
            raise Failed(
                f"{kind} failed {count} times; it is being tried again, more and more slowly",
                f"flynn log -t {kind} -n 50",
            )
    if waited_s > timeout_s:
        raise DeadlineExceeded(
            f"the scale was not reached in {timeout_s:g} s", hint="it goes on without us: flynn ps, flynn log"
        )


def job_line(job: AppJob) -> str:
    """Say one change of a job's state, with the time when we saw it (a job does not record when it came up)."""
    why = f" (exit status {job.exit_status})" if job.state == "crashed" and job.exit_status is not None else ""
    why += f": {job.error}" if job.error else ""
    return f"{output.time_of_day(clock.now_s())} ==> {job.type or 'run'} {job.id} {job.state}{why}"
