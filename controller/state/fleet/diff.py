"""Compare desired with observed jobs and decide which to start and stop. Uses no clock, randomness or I/O.

Jobs are compared by group, which is one process type of one release of one app. Two kinds of job are exempt. One-off
jobs are stopped only when their app is deleted. Jobs that bootstrap started are not stopped until their app has a
formation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from controller.model.jobs import JobState

ACTIVE_STATES: frozenset[str] = frozenset({"pending", "starting", "up"})
"""States that count toward the desired number of jobs. A stopping job counts only if it is a singleton."""


class JobGroup(NamedTuple):
    """One process type of one release of one app. `type` is empty for one-off jobs."""

    app_id: str
    release_id: str
    type: str


class ResourceClaim(NamedTuple):
    """The host resources that a job occupies: fixed ports, volumes, memory and CPU."""

    ports: frozenset[int] = frozenset()
    has_volumes: bool = False
    memory_bytes: int = 0
    cpu_weight: int = 1000

    @property
    def is_pinned(self) -> bool:
        """Whether a volume or a fixed port ties the job to its host."""
        return self.has_volumes or bool(self.ports)


class ObservedJob(NamedTuple):
    """A job that has not ended. `is_adoptable` is set if bootstrap started it before its app was registered."""

    id: str
    group: JobGroup
    host_id: str
    state: JobState
    created_at: float = 0
    is_adoptable: bool = False
    is_singleton: bool = False
    claim: ResourceClaim = ResourceClaim()
    health_problem: str = ""

    @property
    def is_serving(self) -> bool:
        """Whether the job is up, and does not fail its visitors."""
        return self.state == "up" and not self.health_problem

    @property
    def is_unhealthy(self) -> bool:
        """Whether the job was up, and no longer is."""
        return self.state == "starting" and bool(self.health_problem)


@dataclass(frozen=True)
class StartAction:
    """An instruction to start `count` jobs. `host_id` is set only for a global process type."""

    group: JobGroup
    count: int
    host_id: str = ""


StopReason = Literal["surplus", "unwanted", "moved", "app deleted or suspended"]


@dataclass(frozen=True)
class StopAction:
    job_id: str
    host_id: str
    reason: StopReason


SurplusJobs = list[tuple[ObservedJob, StopReason]]


@dataclass(frozen=True)
class ReconcilePlan:
    """The actions of one reconciliation. `missing` also counts the jobs of groups that are backing off."""

    starts: tuple[StartAction, ...]
    stops: tuple[StopAction, ...]
    missing: Mapping[JobGroup, int]


def diff(
    desired: Mapping[JobGroup, int],
    observed: Iterable[ObservedJob],
    *,
    deleted_apps: Collection[str] = (),
    backing_off: Collection[JobGroup] = (),
    evicted: Collection[str] = (),
    global_hosts: Mapping[JobGroup, Collection[str]] | None = None,
) -> ReconcilePlan:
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
    active_jobs: defaultdict[JobGroup, list[ObservedJob]] = defaultdict(list)
    for job in observed:
        if job.state in ACTIVE_STATES or (job.is_singleton and job.state == "stopping"):
            active_jobs[job.group].append(job)
    apps_with_formation = {group.app_id for group in desired}
    starts: list[StartAction] = []
    stops: list[StopAction] = []
    missing: dict[JobGroup, int] = {}
    for group in sorted(desired.keys() | active_jobs.keys()):
        jobs = active_jobs[group]
        if group.app_id in deleted_apps:
            stops.extend(
                StopAction(job.id, job.host_id, "app deleted or suspended") for job in _sort_for_stopping(jobs)
            )
            continue
        if not group.type:
            continue
        count = desired.get(group, 0)
        if count and global_hosts and group in global_hosts:
            group_starts, surplus = _diff_global(group, jobs, global_hosts[group])
        else:
            group_starts, surplus = _diff_replicated(group, jobs, count, evicted)
        if group_starts:
            missing[group] = sum(start.count for start in group_starts)
            starts.extend(() if group in backing_off else group_starts)
        has_formation = group.app_id in apps_with_formation
        stops.extend(
            StopAction(job.id, job.host_id, reason) for job, reason in surplus if has_formation or not job.is_adoptable
        )
    return ReconcilePlan(tuple(starts), tuple(stops), missing)


def _diff_replicated(
    group: JobGroup, jobs: list[ObservedJob], count: int, evicted: Collection[str]
) -> tuple[list[StartAction], SurplusJobs]:
    """Compare job counts across all hosts. A singleton must end before its replacement starts."""
    retained_jobs = [job for job in jobs if job.id not in evicted]
    evicted_jobs = [job for job in jobs if job.id in evicted]
    is_singleton = any(job.is_singleton for job in jobs)
    shortfall = count - len(jobs if is_singleton else retained_jobs)
    needed_count = 0 if is_singleton else count - sum(job.state == "up" for job in retained_jobs)
    surplus_count = sum(job.state in ACTIVE_STATES for job in retained_jobs) - count
    stops: SurplusJobs = [
        (job, "surplus" if count else "unwanted") for job in _sort_for_stopping(retained_jobs)[: max(0, surplus_count)]
    ]
    stops += [
        (job, "moved") for job in _sort_for_stopping(evicted_jobs)[: max(0, len(evicted_jobs) - max(0, needed_count))]
    ]
    return ([StartAction(group, shortfall)] if shortfall > 0 else []), stops


def _diff_global(
    group: JobGroup, jobs: list[ObservedJob], hosts: Collection[str]
) -> tuple[list[StartAction], SurplusJobs]:
    """Plan exactly one job on each of `hosts`, and none elsewhere."""
    by_host: defaultdict[str, list[ObservedJob]] = defaultdict(list)
    for job in jobs:
        by_host[job.host_id].append(job)
    starts = [StartAction(group, 1, host_id) for host_id in sorted(hosts) if host_id not in by_host]
    stops: SurplusJobs = []
    for host_id in sorted(by_host):
        host_jobs = _sort_for_stopping(by_host[host_id])
        stops += [(job, "surplus") for job in (host_jobs[:-1] if host_id in hosts else host_jobs)]
    return starts, stops


def _sort_for_stopping(jobs: Iterable[ObservedJob]) -> list[ObservedJob]:
    order = {"pending": 0, "starting": 1, "up": 2}
    return sorted(
        (job for job in jobs if job.state in order), key=lambda job: (order[job.state], -job.created_at, job.id)
    )
