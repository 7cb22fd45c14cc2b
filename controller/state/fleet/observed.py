"""The observed state: hosts, their load and their jobs. Performs no I/O.

The state is updated incrementally, so the cost of a reconciliation depends on the size of the change, not on the size
of the cluster. It includes jobs that were requested but not yet confirmed by their host.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from controller.state.fleet.diff import JobGroup, ObservedJob, ResourceClaim
from discovery.kit.notifier import Subscribers
from hostd.types.limits import Resources
from hostd.types.network import Port
from hostd.types.volumes import DATABASE_MEMBER_PREFIX, VolumeMount

T = TypeVar("T")
Workload = tuple[str, str]
"""An app ID and a process type. Jobs are spread across hosts by workload, regardless of their release."""
DEFAULT_MEMORY_BYTES = Resources().memory_bytes


def workload_of(group: JobGroup) -> Workload:
    return (group.app_id, group.type)


def is_lasting(job: ObservedJob) -> bool:
    """Return whether a job belongs to a formation and is not stopping."""
    return bool(job.group.type) and job.state != "stopping"


def fixed_ports(ports: Iterable[Port]) -> frozenset[int]:
    """Return the fixed port numbers that a job needs exclusively."""
    return frozenset(port.number for port in ports if port.number and not port.is_shared)


def claim_of(
    ports: Iterable[Port], volumes: Collection[VolumeMount], resources: Resources, *, is_platform: bool = False
) -> ResourceClaim:
    """Return the host resources that a job occupies.

    Memory counts only if the limit was set explicitly, because few jobs come near the default limit. A database's
    default is lower on a small node. It does not count for platform jobs, which must run regardless, or for batch
    jobs, which hostd admits.
    """
    is_database = any(f".{DATABASE_MEMBER_PREFIX}" in volume.name for volume in volumes)
    is_default = resources.memory_bytes == DEFAULT_MEMORY_BYTES or (
        is_database and resources.memory_bytes < DEFAULT_MEMORY_BYTES
    )
    is_explicit = not is_default and not resources.is_batch and not is_platform
    memory_bytes = resources.memory_bytes if is_explicit else 0
    return ResourceClaim(fixed_ports(ports), bool(volumes), memory_bytes, resources.cpu_weight)


@dataclass(frozen=True, kw_only=True)
class HostInfo:
    """A host's scheduling attributes. `memory_bytes` is 0 if unknown. `is_reachable` reflects its event stream."""

    memory_bytes: int = 0
    cpus: int = 1
    tags: Mapping[str, str] = field(default_factory=dict)
    is_draining: bool = False
    is_reachable: bool = True
    is_unhealthy: bool = False
    """Set if the host reports a condition that blocks placement."""
    has_unknown_tags: bool = False
    """Set if the node's record is unreadable, and no earlier version of it is known."""


@dataclass
class HostLoad:
    """A host and the totals of its jobs' claims: job counts by workload and by fixed port, memory and CPU."""

    id: str
    info: HostInfo = field(default_factory=HostInfo)
    jobs_by_workload: dict[Workload, int] = field(default_factory=dict)
    ports: dict[int, int] = field(default_factory=dict)
    memory_bytes: int = 0
    cpu_weight: int = 0
    job_ids: set[str] = field(default_factory=set)
    repeated_workloads: set[Workload] = field(default_factory=set)
    """The workloads with several jobs on this host."""
    lasting_weights: dict[int, int] = field(default_factory=dict)
    """By CPU weight, the number of jobs that belong to a formation and are not stopping."""

    @property
    def rank(self) -> tuple[float, str]:
        """The sort key that puts the least loaded host first."""
        return (self.cpu_weight / self.info.cpus, self.id)

    def account(self, job: ObservedJob, sign: int) -> None:
        """Add a job's claim to the totals (`sign=1`) or subtract it (`sign=-1`)."""
        workload = workload_of(job.group)
        _add_count(self.jobs_by_workload, workload, sign)
        self.repeated_workloads.discard(workload)
        if self.jobs_by_workload.get(workload, 0) > 1:
            self.repeated_workloads.add(workload)
        if is_lasting(job):
            _add_count(self.lasting_weights, job.claim.cpu_weight, sign)
        for number in job.claim.ports:
            _add_count(self.ports, number, sign)
        self.memory_bytes += sign * job.claim.memory_bytes
        self.cpu_weight += sign * job.claim.cpu_weight
        (self.job_ids.add if sign > 0 else self.job_ids.discard)(job.id)


def _add_count(counts: dict[T, int], key: T, number: int) -> None:
    counts[key] = counts.get(key, 0) + number
    if not counts[key]:
        del counts[key]


class Fleet:
    """All hosts, and all jobs that have not ended.

    `app_changes` reports the ID of an app whose jobs changed. `capacity_changes` reports that a job ended or a host
    changed, because a waiting job may then fit.
    """

    def __init__(self, hosts: Iterable[HostLoad] = ()) -> None:
        self.hosts = {host.id: host for host in hosts}
        self.jobs: dict[str, ObservedJob] = {}
        self.capacity_changes: Subscribers[[]] = Subscribers()
        self.app_changes: Subscribers[[str]] = Subscribers()
        self._job_ids_by_app: defaultdict[str, set[str]] = defaultdict(set)
        self._sorted_ranks = sorted(host.rank for host in self.hosts.values())

    # Queries

    def hosts_by_load(self, only_id: str = "") -> Iterator[HostLoad]:
        """Yield the hosts by ascending load. If `only_id` is set, yield only the host with that ID."""
        if only_id:
            return iter([self.hosts[only_id]] if only_id in self.hosts else [])
        return (self.hosts[id] for _, id in self._sorted_ranks)

    def jobs_of(self, app_id: str) -> list[ObservedJob]:
        return [self.jobs[id] for id in sorted(self._job_ids_by_app.get(app_id, ()))]

    def app_ids(self) -> set[str]:
        """Return the IDs of the apps that have jobs."""
        return set(self._job_ids_by_app)

    def evicted_job_ids(self, jobs: Iterable[ObservedJob]) -> set[str]:
        """Return the IDs of the jobs that are on a draining host and are not pinned to it."""
        return {job.id for job in jobs if self.hosts[job.host_id].info.is_draining and not job.claim.is_pinned}

    def with_tags(self, tags: Mapping[str, str], *, only_reachable: bool = False) -> list[str]:
        """Return the IDs of the hosts that have all `tags`. With `only_reachable`, omit unreachable hosts."""
        infos = {host.id: host.info for host in self.hosts.values()}
        return [
            id
            for id, info in infos.items()
            if tags.items() <= info.tags.items() and info.is_reachable >= only_reachable
        ]

    # Updates

    def set_host(self, id: str, info: HostInfo) -> None:
        """Add a host or update its attributes."""
        host = self.hosts.get(id)
        if host is None:
            host = self.hosts[id] = HostLoad(id, info)
            insort(self._sorted_ranks, host.rank)
        elif host.info != info:
            before, host.info = host.rank, info
            self._reorder(before, host)
            for app_id in sorted({self.jobs[id].group.app_id for id in host.job_ids}):
                self.app_changes.notify(app_id)
        else:
            return
        self.capacity_changes.notify()

    def remove_host(self, id: str) -> None:
        """Remove a host and all its jobs."""
        for job_id in sorted(self.hosts[id].job_ids):
            self.remove(job_id)
        del self._sorted_ranks[bisect_left(self._sorted_ranks, self.hosts.pop(id).rank)]
        self.capacity_changes.notify()

    def put(self, job: ObservedJob) -> None:
        """Add or update a job. Its host must have been added."""
        if job.id in self.jobs:
            self._account(self.jobs[job.id], -1)
        else:
            self._job_ids_by_app[job.group.app_id].add(job.id)
        self._account(job, 1)
        self.jobs[job.id] = job
        self.app_changes.notify(job.group.app_id)

    def remove(self, job_id: str) -> None:
        """Remove a job that has ended. An unknown ID is ignored."""
        job = self.jobs.pop(job_id, None)
        if job is None:
            return
        self._account(job, -1)
        ids = self._job_ids_by_app[job.group.app_id]
        ids.discard(job_id)
        if not ids:
            del self._job_ids_by_app[job.group.app_id]
        self.app_changes.notify(job.group.app_id)
        self.capacity_changes.notify()

    def _account(self, job: ObservedJob, sign: int) -> None:
        host = self.hosts[job.host_id]
        before = host.rank
        host.account(job, sign)
        self._reorder(before, host)

    def _reorder(self, before: tuple[float, str], host: HostLoad) -> None:
        if host.rank != before:
            del self._sorted_ranks[bisect_left(self._sorted_ranks, before)]
            insort(self._sorted_ranks, host.rank)
