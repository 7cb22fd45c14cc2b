"""Admit batch jobs by the memory that the node can spare, in the order of their arrival.

The node's *spare* memory is what is available beyond its reserve. A running batch job has a *claim* on a part of that:
the memory that it may still take. A new job gets what is not claimed. It waits if it would get much more once the
others have ended, because a build with too little memory fails.

A claim starts as the job's whole limit. Later it shrinks to what the job's use suggests, so that a long backup does not
hold up every build. If that guess is wrong, `hostd.host.eviction` ends one of the jobs.

A single job may borrow from the reserve, because a full node must still be backed up, and get the fix that empties it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from discovery import clock
from hostd.errors import SHORTAGE_HINT, MemoryShortage
from hostd.node.checks import NodeChecks
from hostd.runtime.cgroup.tree import CgroupStep, MemoryCapacity, read_meminfo_bytes
from hostd.types.jobs import SHORT_JOB_LABEL, JobSpec, MemoryGrant
from hostd.types.limits import GRANT_MIN_BYTES, MIB

SWAPPING_GRANT_MIN_BYTES = 80 * MIB
FAIR_SHARE = 0.75
"""A job starts at once if it gets this much of what it would get alone."""
FULL_CLAIM_S = 30.0
QUEUE_TIMEOUT_S = 600.0
"""How long a job waits for other batch jobs. It then ignores their claims, and fails if too little is available."""
SHORTAGE_TIMEOUT_S = 20.0
"""How long it waits if no batch job holds the memory. The old processes of a deploy may be about to end."""
SHORT_JOB_HEAD_START_S = 300.0
_CLAIM_GROWTH_BYTES = 128 * MIB
_POLL_INTERVAL_S = 0.5


@dataclass(frozen=True, kw_only=True)
class RunningBatchJob:
    limit_bytes: int
    anon_bytes: int
    age_s: float

    @property
    def claim_bytes(self) -> int:
        """The memory that the job may still take."""
        remaining_bytes = max(0, self.limit_bytes - self.anon_bytes)
        if self.age_s < FULL_CLAIM_S:
            return remaining_bytes
        return min(remaining_bytes, self.anon_bytes + _CLAIM_GROWTH_BYTES)


def plan_grant(
    requested_bytes: int, memory: MemoryCapacity, swap_bytes: int, others: list[RunningBatchJob], *, is_overdue: bool
) -> MemoryGrant | None:
    """Return the limits of a new job, or `None` if it must wait. `swap_bytes` is the node's free swap."""
    others = [] if is_overdue else others  # A build that only sleeps must not keep its claim against a backup.
    minimum_bytes = min(requested_bytes, SWAPPING_GRANT_MIN_BYTES if swap_bytes >= GRANT_MIN_BYTES else GRANT_MIN_BYTES)
    limit_bytes = memory.spare_bytes - sum(job.claim_bytes for job in others)
    if not others and memory.available_bytes >= minimum_bytes * 3 // 4:
        limit_bytes = max(limit_bytes, memory.available_bytes // 2, minimum_bytes)
    limit_bytes = min(requested_bytes, limit_bytes)
    alone_bytes = min(requested_bytes, memory.spare_bytes + sum(job.anon_bytes for job in others))
    if limit_bytes < minimum_bytes or limit_bytes < FAIR_SHARE * alone_bytes:
        return None
    limit_bytes = limit_bytes // MIB * MIB
    return MemoryGrant(memory_bytes=limit_bytes, swap_bytes=min(requested_bytes - limit_bytes, swap_bytes) // MIB * MIB)


def with_grant(spec: JobSpec, grant: MemoryGrant) -> JobSpec:
    """Return the spec that a batch job is launched with."""
    swap_bytes = spec.resources.swap_bytes + grant.swap_bytes
    return replace(
        spec,
        resources=replace(spec.resources, memory_bytes=grant.memory_bytes, swap_bytes=swap_bytes),
        env=spec.env | {"MEMORY_LIMIT_BYTES": str(grant.memory_bytes), "SWAP_LIMIT_BYTES": str(swap_bytes)},
    )


class BatchQueue:
    """The batch jobs of this node that wait for memory or hold some."""

    def __init__(self, node: str, checks: NodeChecks, cgroups: CgroupStep) -> None:
        self._node = node
        self._checks = checks
        self._cgroups = cgroups
        self._positions: dict[str, float] = {}
        self._grants: dict[str, tuple[MemoryGrant, float]] = {}
        """By job ID, each with its time on the monotonic clock."""

    async def admit(self, spec: JobSpec, report: Callable[[str], None]) -> MemoryGrant | MemoryShortage:
        """Wait for memory, and hold it until `release`. `report` receives lines for the job's log."""
        arrived_s = blocked_s = clock.monotonic_s()
        self._positions[spec.id] = arrived_s - (SHORT_JOB_HEAD_START_S if SHORT_JOB_LABEL in spec.labels else 0)
        reported_reason = ""
        try:
            while True:
                now_s, others = clock.monotonic_s(), self._running_jobs()
                is_overdue = now_s - arrived_s >= QUEUE_TIMEOUT_S
                is_next = is_overdue or min(self._positions, key=self._positions.__getitem__) == spec.id
                requested_bytes, memory = spec.resources.memory_bytes, self._checks.memory()
                (swap_bytes,) = read_meminfo_bytes("SwapFree")
                grant = plan_grant(requested_bytes, memory, swap_bytes, others, is_overdue=is_overdue)
                if grant and is_next:
                    break
                blocked_s = now_s if others else blocked_s
                if is_overdue or (not grant and now_s - blocked_s >= SHORTAGE_TIMEOUT_S):
                    return self._shortage(memory.available_bytes, others)
                reason = "other builds or backups hold it" if others or grant else "its apps and databases use it"
                if reason != reported_reason:
                    report(f"waiting for memory on node {self._node}, because {reason}")
                    reported_reason = reason
                await asyncio.sleep(_POLL_INTERVAL_S)
        finally:
            del self._positions[spec.id]
        self._grants[spec.id] = (grant, clock.monotonic_s())
        if grant.memory_bytes < requested_bytes // MIB * MIB:
            swap_text = f" and {grant.swap_bytes // MIB} MiB of swap" if grant.swap_bytes else ""
            report(f"node {self._node} can spare {grant.memory_bytes // MIB} MiB of memory{swap_text} for this job")
        return grant

    def adopt(self, job_id: str, grant: MemoryGrant) -> None:
        """Count a job that an earlier hostd has admitted."""
        self._grants[job_id] = (grant, -math.inf)

    def release(self, job_id: str) -> None:
        """End a job's claim, if it has one."""
        self._grants.pop(job_id, None)

    def _running_jobs(self) -> list[RunningBatchJob]:
        return [
            RunningBatchJob(
                limit_bytes=grant.memory_bytes,
                anon_bytes=self._cgroups.memory(job_id).anon_bytes,
                age_s=clock.monotonic_s() - granted_s,
            )
            for job_id, (grant, granted_s) in self._grants.items()
        ]

    def _shortage(self, available_bytes: int, others: list[RunningBatchJob]) -> MemoryShortage:
        if others:
            cause = f"other builds or backups have held its memory for {QUEUE_TIMEOUT_S:g} s"
        else:
            cause = f"only {available_bytes // MIB} MiB are available"
        return MemoryShortage(f"node {self._node} has too little free memory: {cause}", hint=SHORTAGE_HINT)
