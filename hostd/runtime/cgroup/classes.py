"""The order of importance of jobs, and the weights and OOM score that follow from it.

A job's class follows from its spec, and its behaviour never changes it. The same order divides CPU time and disk time,
guides the kernel's OOM killer, and chooses the job that hostd evicts. docs/neighbours.md has the table.

No class is idle-only. A fix for an app that uses every core must still be built, and all jobs share the journal of the
host's file system, so a database's commit can wait for a build's write.

Source: Documentation/scheduler/sched-eevdf.rst and Documentation/admin-guide/cgroup-v2.rst in Linux, and
proc_pid_oom_score_adj(5).
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from hostd.types.jobs import CONFINEMENT_LABEL, JobSpec
from hostd.types.limits import Resources


class JobClass(IntEnum):
    """The least important class is first. A fork's jobs are repeatable, because their data is a copy."""

    REPEATABLE = 0
    APP = 1
    DATABASE = 2
    PLATFORM = 3


_CPU_WEIGHT_FACTORS = {JobClass.REPEATABLE: 8, JobClass.APP: 20, JobClass.DATABASE: 40, JobClass.PLATFORM: 40}
_WORKER_WEIGHT_FACTOR = 10
"""Applies to an app's job without a port, for which no visitor waits."""
_ROUTER_WEIGHT_FACTOR = 100
"""The result is the largest weight of cgroup v2."""
SERVER_CPU_WEIGHT = _CPU_WEIGHT_FACTORS[JobClass.APP] * Resources().cpu_weight
IO_WEIGHT_MAX = 1000
"""The largest weight that BFQ accepts."""
_SERVER_IO_WEIGHT_FACTOR = 10
"""Takes the default weight to the maximum, so that no app can outweigh a database or the router."""
_REPEATABLE_IO_WEIGHT_DIVISOR = 2
_OOM_SCORE_ADJS = {JobClass.REPEATABLE: 1000, JobClass.APP: 600, JobClass.DATABASE: 200, JobClass.PLATFORM: 0}
"""The kernel adds a process's share of the memory, in thousandths. A negative value would need CAP_SYS_RESOURCE."""


class JobPriority(msgspec.Struct, frozen=True, kw_only=True):
    """A job's claim under contention. The weights have the same units as in `Resources`."""

    cpu_weight: int
    io_weight: int = Resources().io_weight
    protected_memory_bytes: int = 0


def is_database_server(spec: JobSpec) -> bool:
    """Return whether a job is a member of an appliance. Only the platform's own jobs can have a store grant."""
    return bool(spec.store_prefixes and spec.volumes) and spec.restart == "always" and not spec.mounts


def class_of(spec: JobSpec) -> JobClass:
    """Return a job's class. The classes above `APP` follow from privileges, which an app cannot have."""
    if spec.resources.is_batch or CONFINEMENT_LABEL in spec.labels:
        return JobClass.REPEATABLE
    if spec.mounts or spec.has_host_network:
        return JobClass.PLATFORM
    return JobClass.DATABASE if is_database_server(spec) else JobClass.APP


def oom_score_adj_of(spec: JobSpec) -> int:
    """Return the value of /proc/PID/oom_score_adj for a job's processes."""
    return _OOM_SCORE_ADJS[class_of(spec)]


def priority_of(spec: JobSpec) -> JobPriority:
    """Return a job's weights and memory protection."""
    resources, job_class = spec.resources, class_of(spec)
    factor = _ROUTER_WEIGHT_FACTOR if spec.has_host_network else _CPU_WEIGHT_FACTORS[job_class]
    if job_class is JobClass.REPEATABLE:
        io_weight = max(1, resources.io_weight // _REPEATABLE_IO_WEIGHT_DIVISOR)
        return JobPriority(cpu_weight=factor * resources.cpu_weight, io_weight=io_weight)
    if not spec.ports:
        return JobPriority(cpu_weight=_WORKER_WEIGHT_FACTOR * resources.cpu_weight, io_weight=resources.io_weight)
    return JobPriority(
        cpu_weight=factor * resources.cpu_weight,
        io_weight=min(IO_WEIGHT_MAX, _SERVER_IO_WEIGHT_FACTOR * resources.io_weight),
        protected_memory_bytes=resources.memory_bytes,
    )
