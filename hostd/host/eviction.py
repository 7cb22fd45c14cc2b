"""End the least important job when the node stalls on memory or runs out of disk space.

Without swap, the kernel answers a shortage by dropping and re-reading the pages of running programs. It calls its OOM
killer only when that fails too, which can take minutes. Like systemd-oomd, this module acts on the stall itself.

The node *stalls* while less than its reserve is available and some job waits for memory. A job at its own limit does
not count, because it suffers only from itself. Databases and the platform's jobs are never evicted.
An app can feign a stall. Its stall therefore costs another app a job only once half of the reserve is really in use.

An app that grows fast would reach the OOM killer before a stall can be measured, and the kernel takes the largest app.
Such a *runaway* is therefore evicted once it has used up half of the reserve.

Source: Documentation/accounting/psi.rst in Linux.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass

from discovery import clock
from hostd.errors import JobEvicted, JobEvictedForDisk
from hostd.jobs.context import HostContext
from hostd.jobs.jobs import JobManager
from hostd.jobs.lifecycle import JobRun
from hostd.runtime.cgroup.classes import JobClass, class_of
from hostd.runtime.cgroup.tree import MemoryCapacity
from hostd.types.limits import MIB
from hostd.types.stats import Pressure

log = logging.getLogger(__name__)

STALL_WINDOW_S = 1.0
STALLED_SHARE = 0.25
"""The part of the window for which a job must have waited."""
MILD_STALL_S = 3.0
"""How long a stall is tolerated while half of the reserve is left. A program that starts from disk causes one."""
PERSISTENT_STALL_S = 5.0
"""How long a stall must last before it costs a migration, or an app that has not grown."""
GROWTH_MIN_BYTES = 24 * MIB
BASELINE_AGE_S = 20.0
"""An app's growth is measured from its memory at this age. All the memory of a younger job is growth."""
RUNAWAY_GROWTH_BYTES, RUNAWAY_HORIZON_S = 48 * MIB, 2.0
"""A runaway has grown by this much, and would take the rest of the memory within this time."""
THRASH_WINDOW_S, THRASHING_SHARE = 15.0, 0.5
"""A batch job without swap cannot fit if all its processes wait for memory for this part of the window."""
TEMP_DISK_MIN_BYTES = 128 * MIB
_MIGRATION_LABELS = frozenset({"purpose", "task", "volume_backup"})
"""They mark the jobs that the platform runs to change an app's data, such as a release command or a restore."""
_AT_LIMIT_SHARE = 0.9
_INTERVAL_MIN_S, _INTERVAL_MAX_S = 0.25, 5.0
_FILL_RATE_BYTES_PER_S = 1024 * MIB
_EXIT_TIMEOUT_S = 5.0


@dataclass(frozen=True, kw_only=True)
class EvictionCandidate:
    id: str
    app_id: str
    started_s: float
    job_class: JobClass
    anon_bytes: int
    growth_bytes: int
    is_migration: bool = False
    is_young: bool = False


def choose_victim(jobs: Sequence[EvictionCandidate], stall_s: float) -> EvictionCandidate | None:
    """Return the job to evict after the node has stalled for `stall_s`.

    An app's jobs count together, and an app that would free little is spared. If none has grown, the newest job is the
    one that overfilled the node.
    """
    used_bytes, grown_bytes = Counter[str](), Counter[str]()
    for job in jobs:
        used_bytes[job.app_id] += job.anon_bytes
        grown_bytes[job.app_id] += job.growth_bytes
    repeatable = [job for job in jobs if job.job_class is JobClass.REPEATABLE and job.anon_bytes >= GROWTH_MIN_BYTES]
    if repeatable:
        return max(repeatable, key=lambda job: job.anon_bytes)
    apps = [job for job in jobs if job.job_class is JobClass.APP and used_bytes[job.app_id] >= GROWTH_MIN_BYTES]
    if stall_s < PERSISTENT_STALL_S:
        apps = [job for job in apps if job.growth_bytes >= GROWTH_MIN_BYTES and not job.is_migration]

    def rank(job: EvictionCandidate) -> tuple[int, int, float]:
        return grown_bytes[job.app_id] // GROWTH_MIN_BYTES, job.growth_bytes // GROWTH_MIN_BYTES, job.started_s

    return max(apps, key=rank, default=None)


def is_runaway(job: EvictionCandidate, growth_bytes_per_s: float, memory: MemoryCapacity) -> bool:
    """Return whether an app's job is about to exhaust the node. Every job grows fast while it starts."""
    growth_min_bytes = 2 * memory.reserve_bytes if job.is_young else RUNAWAY_GROWTH_BYTES
    return (
        job.job_class is JobClass.APP
        and not job.is_migration
        and job.growth_bytes >= growth_min_bytes
        and memory.available_bytes < min(memory.reserve_bytes / 2, growth_bytes_per_s * RUNAWAY_HORIZON_S)
    )


class RateWindow:
    """The recent values of one counter for each job."""

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._samples: deque[tuple[float, dict[str, float]]] = deque()

    def add(self, now_s: float, totals: dict[str, float]) -> dict[str, float]:
        """Add each job's value, and return its mean increase per second over the window."""
        self._samples.append((now_s, totals))
        while len(self._samples) > 1 and now_s - self._samples[1][0] >= self._length_s:
            self._samples.popleft()
        length_s = max(self._length_s, now_s - self._samples[0][0])
        first_totals = {id: total for _, sample in reversed(self._samples) for id, total in sample.items()}
        return {id: (total - first_totals[id]) / length_s for id, total in totals.items()}

    def clear(self) -> None:
        self._samples.clear()


class Evictor:
    """Watches one node. It samples jobs' stall times only while memory is short, or while a batch job runs."""

    def __init__(self, context: HostContext, jobs: JobManager) -> None:
        self._context = context
        self._jobs = jobs
        self._node = context.config.host_id
        self._stalls, self._thrashing = RateWindow(STALL_WINDOW_S), RateWindow(THRASH_WINDOW_S)
        self._growth = RateWindow(STALL_WINDOW_S)
        self._stalled_since_s = math.inf
        self._started_s: dict[str, float] = {}
        self._baselines_bytes: dict[str, int] = {}

    async def check(self) -> float:
        """Evict what is due, and return the time until the reserve could be used up."""
        runs, memory = self._jobs.running(), self._context.checks.memory()
        self._record_baselines(runs)
        if memory.spare_bytes < 0:
            await self._relieve_shortage(runs, memory)
        else:
            self._forget_shortage()
        batch_runs = [run for run in runs if run.spec.resources.is_batch]
        self._limit_protection(batch_runs, memory)
        await self._end_thrashing(batch_runs)
        await self._free_disk(batch_runs)
        delay_s = memory.spare_bytes / _FILL_RATE_BYTES_PER_S
        return clock.until_tick_s(_INTERVAL_MAX_S) if delay_s > _INTERVAL_MAX_S else max(delay_s, _INTERVAL_MIN_S)

    def _limit_protection(self, batch_runs: Sequence[JobRun], memory: MemoryCapacity) -> None:
        """Keep the servers' cold page cache from taking the memory that was granted, or that other processes need."""
        granted_bytes = sum(run.spec.resources.memory_bytes for run in batch_runs)
        cache_bytes = max(memory.reserve_bytes, (memory.available_bytes - granted_bytes) // 2)
        self._context.cgroups.limit_protection(cache_bytes, memory.size_bytes // 2, [run.spec.id for run in batch_runs])

    def _record_baselines(self, runs: Sequence[JobRun]) -> None:
        """Note the memory of each job that has reached `BASELINE_AGE_S`, or was older when hostd started."""
        now_s, now_at = clock.monotonic_s(), clock.now_s()
        self._started_s = {
            run.spec.id: self._started_s.get(run.spec.id) or now_s - max(0, now_at - self._started_at(run))
            for run in runs
        }
        self._baselines_bytes = {
            id: self._baselines_bytes.get(id) or self._context.cgroups.memory(id).anon_bytes
            for id, started_s in self._started_s.items()
            if now_s - started_s >= BASELINE_AGE_S
        }

    def _started_at(self, run: JobRun) -> float:
        return self._context.records.get(run.spec.id).job.started_at or clock.now_s()

    def _pressures(self, runs: Sequence[JobRun]) -> dict[str, Pressure]:
        return {run.spec.id: self._context.cgroups.memory_pressure(run.spec.id) for run in runs}

    def _stalled_classes(self, runs: Sequence[JobRun]) -> set[JobClass]:
        runs = [run for run in runs if not run.spec.resources.is_batch]  # They may be waiting for their swap.
        shares = self._stalls.add(clock.monotonic_s(), {id: item.some_s for id, item in self._pressures(runs).items()})
        stalled_runs = [run for run in runs if shares[run.spec.id] >= STALLED_SHARE and not self._is_at_limit(run)]
        return {class_of(run.spec) for run in stalled_runs}

    def _is_at_limit(self, run: JobRun) -> bool:
        charged_bytes = self._context.cgroups.memory(run.spec.id).charged_bytes
        return charged_bytes >= _AT_LIMIT_SHARE * run.spec.resources.memory_bytes

    async def _relieve_shortage(self, runs: Sequence[JobRun], memory: MemoryCapacity) -> None:
        now_s, jobs = clock.monotonic_s(), [self._candidate(run) for run in runs]
        rates = self._growth.add(now_s, {job.id: job.anon_bytes for job in jobs})
        if stalled_classes := self._stalled_classes(runs):
            self._context.checks.record_stall()
            self._stalled_since_s = min(self._stalled_since_s, now_s)
        elif not self._context.checks.has_stalled(now_s - STALL_WINDOW_S):  # A short pause does not end a stall.
            self._stalled_since_s = math.inf
        stall_s, is_mild = now_s - self._stalled_since_s, memory.available_bytes > memory.reserve_bytes / 2
        repeatable = [job for job in jobs if job.job_class is JobClass.REPEATABLE]
        if runaways := [job for job in jobs if is_runaway(job, rates[job.id], memory)]:
            victim = choose_victim([*runaways, *repeatable], 0)
        elif not stalled_classes or (is_mild and stall_s < MILD_STALL_S):
            victim = None
        else:
            victim = choose_victim(repeatable if is_mild and max(stalled_classes) <= JobClass.APP else jobs, stall_s)
        if victim is None:
            return
        use = f"the job used {victim.anon_bytes // MIB} MiB"
        if victim.job_class is JobClass.APP and GROWTH_MIN_BYTES <= victim.growth_bytes < victim.anon_bytes:
            use += f", and had grown by {victim.growth_bytes // MIB} MiB"
        state = "stalled" if stalled_classes else "was about to stall"
        cause = f"node {self._node} {state} with {memory.available_bytes // MIB} MiB of memory available; {use}"
        if victim.job_class is not JobClass.REPEATABLE:  # Repeatable work reports its own eviction.
            self._context.checks.record_shortage(f"job {victim.id} was evicted")
        await self._evict(next(run for run in runs if run.spec.id == victim.id), cause)
        self._forget_shortage()  # The next eviction needs new evidence.

    def _forget_shortage(self) -> None:
        self._stalls.clear()
        self._growth.clear()
        self._stalled_since_s = math.inf

    def _candidate(self, run: JobRun) -> EvictionCandidate:
        anon_bytes = self._context.cgroups.memory(run.spec.id).anon_bytes
        return EvictionCandidate(
            id=run.spec.id,
            app_id=run.spec.labels.get("app", run.spec.id),
            started_s=self._started_s[run.spec.id],
            job_class=class_of(run.spec),
            anon_bytes=anon_bytes,
            growth_bytes=max(0, anon_bytes - self._baselines_bytes.get(run.spec.id, 0)),
            is_migration=not _MIGRATION_LABELS.isdisjoint(run.spec.labels),
            is_young=run.spec.id not in self._baselines_bytes,
        )

    async def _end_thrashing(self, runs: Sequence[JobRun]) -> None:
        runs = [run for run in runs if not run.spec.resources.swap_bytes]
        totals_s = {id: item.full_s for id, item in self._pressures(runs).items()}
        shares = self._thrashing.add(clock.monotonic_s(), totals_s)
        for run in runs:
            if shares[run.spec.id] >= THRASHING_SHARE and self._is_at_limit(run):
                limit_mib = run.spec.resources.memory_bytes // MIB
                await self._evict(run, f"it stalled at its memory limit of {limit_mib} MiB on node {self._node}")

    async def _free_disk(self, runs: Sequence[JobRun]) -> None:
        condition = self._context.conditions.get("disk")
        for run in runs if condition and condition.blocks_placement else ():
            disk = self._context.storage.usage(run.spec.id)
            if disk is not None and disk.used_bytes >= TEMP_DISK_MIN_BYTES:
                use = f"the job had written {disk.used_bytes // MIB} MiB"
                await self._evict(run, f"the disk of node {self._node} is nearly full; {use}", JobEvictedForDisk)

    async def _evict(self, run: JobRun, cause: str, error_class: type[JobEvicted] = JobEvicted) -> None:
        log.warning("evicting job %s: %s", run.spec.id, cause)
        run.evict(error_class(f"evicted because {cause}"))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(run.ended.wait(), _EXIT_TIMEOUT_S)
