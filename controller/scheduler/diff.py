"""Compare desired with observed jobs and decide which to start and stop. Uses no clock, randomness or I/O.

Jobs are compared by group: one process type of one release of one app. Two kinds of job are exempt. One-off jobs are
stopped only when their app is deleted. Jobs that bootstrap started are not stopped until their app has a formation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from controller.types import JobState

LIVING: frozenset[str] = frozenset({"pending", "starting", "up"})
"""States that count towards the desired number of jobs. A stopping job counts only if it is a singleton."""


class Group(NamedTuple):
    """One process type of one release of one app. `type` is empty for one-off jobs."""

    app_id: str
    release_id: str
    type: str


class Claim(NamedTuple):
    """The host resources that a job occupies: fixed ports, volumes, memory and CPU."""

    numbers: frozenset[int] = frozenset()
    has_volumes: bool = False
    memory_bytes: int = 0
    cpu_millis: int = 1000

    @property
    def is_bound(self) -> bool:
        """Whether a volume or a fixed port ties the job to its host."""
        return self.has_volumes or bool(self.numbers)


class SeenJob(NamedTuple):
    """A job that has not ended. `is_adoptable` is set if bootstrap started it before its app was registered."""

    id: str
    group: Group
    host_id: str
    state: JobState
    created_at: float = 0
    is_adoptable: bool = False
    is_singleton: bool = False
    claim: Claim = Claim()


@dataclass(frozen=True)
class Start:
    """An instruction to start `count` jobs. `host_id` is set only for a global process type."""

    group: Group
    count: int
    host_id: str = ""


Reason = Literal["surplus", "unwanted", "moved", "app deleted"]


@dataclass(frozen=True)
class Stop:
    job_id: str
    host_id: str
    reason: Reason


Surplus = list[tuple[SeenJob, Reason]]


@dataclass(frozen=True)
class Plan:
    """The actions of one reconciliation. `missing` also counts the jobs of groups that are backing off."""

    starts: tuple[Start, ...]
    stops: tuple[Stop, ...]
    missing: Mapping[Group, int]


def diff(
    wanted: Mapping[Group, int],
    seen: Iterable[SeenJob],
    *,
    deleted_apps: Collection[str] = (),
    held: Collection[Group] = (),
    leaving: Collection[str] = (),
    everywhere: Mapping[Group, Collection[str]] | None = None,
) -> Plan:
    """Return the actions that turn the observed state into the desired state.

    Surplus jobs that are not up yet are stopped first, then the newest, so that the longest-serving jobs remain.

    Args:
        desired: The desired number of jobs in each group.
        observed: The jobs that have not ended.
        deleted_apps: IDs of apps whose jobs must all stop.
        backing_off: Groups that must not start a job yet.
        evicted: IDs of jobs to stop one by one, as their replacements come up.
        global_hosts: For each global group, the hosts that must run one job each, regardless of its count.
    """
    living: defaultdict[Group, list[SeenJob]] = defaultdict(list)
    for job in seen:
        if job.state in LIVING or (job.is_singleton and job.state == "stopping"):
            living[job.group].append(job)
    formed = {group.app_id for group in wanted}
    starts: list[Start] = []
    stops: list[Stop] = []
    missing: dict[Group, int] = {}
    for group in sorted(wanted.keys() | living.keys()):
        jobs = living[group]
        if group.app_id in deleted_apps:
            stops.extend(Stop(job.id, job.host_id, "app deleted") for job in _expendable_first(jobs))
            continue
        if not group.type:
            continue
        count = wanted.get(group, 0)
        if count and everywhere and group in everywhere:
            lacking, surplus = _on_each(group, jobs, everywhere[group])
        else:
            lacking, surplus = _in_all(group, jobs, count, leaving)
        if lacking:
            missing[group] = sum(start.count for start in lacking)
            starts.extend(() if group in held else lacking)
        is_formed = group.app_id in formed
        stops.extend(Stop(job.id, job.host_id, why) for job, why in surplus if is_formed or not job.is_adoptable)
    return Plan(tuple(starts), tuple(stops), missing)


def _in_all(group: Group, jobs: list[SeenJob], count: int, leaving: Collection[str]) -> tuple[list[Start], Surplus]:
    """Compare job counts across all hosts. A singleton must end before its replacement starts."""
    staying = [job for job in jobs if job.id not in leaving]
    moving = [job for job in jobs if job.id in leaving]
    is_singleton = any(job.is_singleton for job in jobs)
    lacking = count - len(jobs if is_singleton else staying)
    needed = 0 if is_singleton else count - sum(job.state == "up" for job in staying)
    surplus = sum(job.state in LIVING for job in staying) - count
    stops: Surplus = [
        (job, "surplus" if count else "unwanted") for job in _expendable_first(staying)[: max(0, surplus)]
    ]
    stops += [(job, "moved") for job in _expendable_first(moving)[: max(0, len(moving) - max(0, needed))]]
    return ([Start(group, lacking)] if lacking > 0 else []), stops


def _on_each(group: Group, jobs: list[SeenJob], hosts: Collection[str]) -> tuple[list[Start], Surplus]:
    """Plan exactly one job on each of `hosts`, and none elsewhere."""
    of_host: defaultdict[str, list[SeenJob]] = defaultdict(list)
    for job in jobs:
        of_host[job.host_id].append(job)
    starts = [Start(group, 1, host_id) for host_id in sorted(hosts) if host_id not in of_host]
    stops: Surplus = []
    for host_id in sorted(of_host):
        there = _expendable_first(of_host[host_id])
        stops += [(job, "surplus") for job in (there[:-1] if host_id in hosts else there)]
    return starts, stops


def _expendable_first(jobs: Iterable[SeenJob]) -> list[SeenJob]:
    order = {"pending": 0, "starting": 1, "up": 2}
    return sorted(
        (job for job in jobs if job.state in order), key=lambda job: (order[job.state], -job.created_at, job.id)
    )
