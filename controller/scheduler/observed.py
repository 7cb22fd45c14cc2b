"""What every host is and runs, kept up to date event by event; pure.

So a comparison costs what has changed, not what there is. `hosts` says what it hears of, `loop` adds the jobs that are
on their way, and `place` takes the hosts in the order of their load.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from controller.scheduler.diff import Claim, Group, SeenJob
from hostd.types import Port, Resources, VolumeMount

T = TypeVar("T")
Kind = tuple[str, str]
"""An app and a process type: releases of one type share hosts evenly, too."""
DEFAULT_MEMORY_BYTES = Resources().memory_bytes


def kind_of(group: Group) -> Kind:
    return (group.app_id, group.type)


def fixed_numbers(ports: Iterable[Port]) -> frozenset[int]:
    """Return the port numbers that a job insists on having for itself."""
    return frozenset(port.number for port in ports if port.number and not port.is_shared)


def claim_of(
    ports: Iterable[Port], volumes: Collection[VolumeMount], resources: Resources, *, is_platform: bool = False
) -> Claim:
    """Return what a job takes from the others of its host.

    Memory counts only where somebody chose the limit: the default is a ceiling that few jobs come near. The platform's
    own jobs have to run anyway, and builds take turns by themselves.
    """
    is_asked = resources.memory_bytes != DEFAULT_MEMORY_BYTES and not resources.is_batch and not is_platform
    memory_bytes = resources.memory_bytes if is_asked else 0
    return Claim(fixed_numbers(ports), bool(volumes), memory_bytes, resources.cpu_millis)


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What a host is. `memory_bytes` 0: not known; `is_reachable`: we hear of its jobs."""

    memory_bytes: int = 0
    cpus: int = 1
    tags: Mapping[str, str] = field(default_factory=dict)
    is_draining: bool = False
    is_reachable: bool = True
    is_sick: bool = False
    """It has a condition that blocks placement."""


@dataclass
class Host:
    """A host with the sums of what its jobs take: jobs by kind and by fixed port number, memory, CPU."""

    id: str
    facts: Facts = field(default_factory=Facts)
    by_kind: dict[Kind, int] = field(default_factory=dict)
    numbers: dict[int, int] = field(default_factory=dict)
    memory_bytes: int = 0
    cpu_millis: int = 0
    job_ids: set[str] = field(default_factory=set)

    @property
    def rank(self) -> tuple[float, str]:
        """Its place among all, the least loaded first."""
        return (self.cpu_millis / self.facts.cpus, self.id)

    def count(self, job: SeenJob, sign: int) -> None:
        """Add what a job takes, or with `sign=-1` take it off."""
        _add(self.by_kind, kind_of(job.group), sign)
        for number in job.claim.numbers:
            _add(self.numbers, number, sign)
        self.memory_bytes += sign * job.claim.memory_bytes
        self.cpu_millis += sign * job.claim.cpu_millis
        (self.job_ids.add if sign > 0 else self.job_ids.discard)(job.id)


def _add(counts: dict[T, int], key: T, number: int) -> None:
    counts[key] = counts.get(key, 0) + number
    if not counts[key]:
        del counts[key]


class Fleet:
    """All hosts, and all jobs that have not ended.

    `changed` has the apps whose jobs changed, `has_room` says that a job ended or a host changed, so that what found no
    host may find one now. Whoever compares resets both.
    """

    def __init__(self, hosts: Iterable[Host] = ()) -> None:
        self.hosts = {host.id: host for host in hosts}
        self.jobs: dict[str, SeenJob] = {}
        self.changed: set[str] = set()
        self.has_room = True
        self._of_app: defaultdict[str, set[str]] = defaultdict(set)
        self._order = sorted(host.rank for host in self.hosts.values())

    # asking

    def by_load(self, only: str = "") -> Iterator[Host]:
        """Yield all hosts, the least loaded first, or `only` this one."""
        return (self.hosts[id] for _, id in self._order if only in ("", id))

    def jobs_of(self, app_id: str) -> list[SeenJob]:
        return [self.jobs[id] for id in self._of_app.get(app_id, ())]

    def apps(self) -> set[str]:
        """Return the apps that have jobs."""
        return set(self._of_app)

    def leaving(self, jobs: Iterable[SeenJob]) -> set[str]:
        """Return those that have to move: their host is being drained, and nothing binds them to it."""
        return {job.id for job in jobs if self.hosts[job.host_id].facts.is_draining and not job.claim.is_bound}

    def with_tags(self, tags: Mapping[str, str], *, is_reachable: bool = False) -> list[str]:
        """Return the hosts that have all these tags; with `is_reachable` only those that answer."""
        facts = {host.id: host.facts for host in self.hosts.values()}
        return [
            id for id, each in facts.items() if tags.items() <= each.tags.items() and each.is_reachable >= is_reachable
        ]

    # telling

    def set_host(self, id: str, facts: Facts) -> None:
        """Take note of what a host is; it may be new."""
        host = self.hosts.get(id)
        if host is None:
            host = self.hosts[id] = Host(id, facts)
            insort(self._order, host.rank)
        elif host.facts != facts:
            before, host.facts = host.rank, facts
            self._reorder(before, host)
            self.changed |= {self.jobs[id].group.app_id for id in host.job_ids}
        else:
            return
        self.has_room = True

    def remove_host(self, id: str) -> None:
        """Forget a host with all its jobs."""
        for job_id in list(self.hosts[id].job_ids):
            self.remove(job_id)
        del self._order[bisect_left(self._order, self.hosts.pop(id).rank)]
        self.has_room = True

    def put(self, job: SeenJob) -> None:
        """Take note of a job as it is now; its host has to be known."""
        if job.id not in self.jobs:
            self._of_app[job.group.app_id].add(job.id)
            self._count(job, 1)
        self.jobs[job.id] = job
        self.changed.add(job.group.app_id)

    def remove(self, job_id: str) -> None:
        """Take note that a job has ended; an unknown one is fine."""
        job = self.jobs.pop(job_id, None)
        if job is None:
            return
        self._count(job, -1)
        ids = self._of_app[job.group.app_id]
        ids.discard(job_id)
        if not ids:
            del self._of_app[job.group.app_id]
        self.changed.add(job.group.app_id)
        self.has_room = True

    def _count(self, job: SeenJob, sign: int) -> None:
        host = self.hosts[job.host_id]
        before = host.rank
        host.count(job, sign)
        self._reorder(before, host)

    def _reorder(self, before: tuple[float, str], host: Host) -> None:
        if host.rank != before:
            del self._order[bisect_left(self._order, before)]
            insort(self._order, host.rank)
