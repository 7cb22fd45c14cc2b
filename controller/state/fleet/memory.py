"""Ask the nodes how much memory they can spare. Reservations do not show that, because most jobs have none."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from controller.state.fleet.hosts import HostTracker
from discovery import clock
from discovery.wire.errors import ServiceError
from hostd.types.jobs import TERMINAL_JOB_STATUSES
from hostd.types.limits import GRANT_MIN_BYTES
from hostd.types.stats import Stats

STATS_TIMEOUT_S = 1.0
_POLL_INTERVAL_S = 1.0


@dataclass(frozen=True)
class MemoryShortfall:
    """Why something may not fit. It `is_temporary` while batch jobs hold memory."""

    reason: str
    is_temporary: bool


async def wait_for_memory(
    find_shortfall: Callable[[], Awaitable[MemoryShortfall | None]],
    report: Callable[[str], Awaitable[None]],
    timeout_s: float,
) -> MemoryShortfall | None:
    """Wait while a shortfall is temporary, and return the one that remains. `report` gets the reason of a wait."""
    deadline_s, shortfall = clock.monotonic_s() + timeout_s, await find_shortfall()
    if shortfall and shortfall.is_temporary:
        await report(shortfall.reason)
    while shortfall and shortfall.is_temporary and clock.monotonic_s() < deadline_s:
        await asyncio.sleep(_POLL_INTERVAL_S)
        shortfall = await find_shortfall()
    return shortfall


async def read_stats(hosts: HostTracker, host_ids: Collection[str]) -> dict[str, Stats]:
    """Return the samples of those nodes that respond in time."""

    async def read(host_id: str) -> Stats | None:
        try:
            return (
                await hosts.by_id[host_id].client.stats(timeout_s=STATS_TIMEOUT_S) if host_id in hosts.by_id else None
            )
        except ServiceError:
            return None

    samples = await asyncio.gather(*map(read, host_ids))
    return {host_id: stats for host_id, stats in zip(host_ids, samples, strict=True) if stats is not None}


def batch_job_ids(hosts: HostTracker, host_id: str) -> set[str]:
    """Return the batch jobs that run or wait on a node."""
    jobs = hosts.by_id[host_id].jobs.values() if host_id in hosts.by_id else ()
    return {job.spec.id for job in jobs if job.spec.resources.is_batch and job.status not in TERMINAL_JOB_STATUSES}


def unclaimed_bytes(hosts: HostTracker, host_id: str, stats: Stats) -> int:
    """Return a node's spare memory, less what its batch jobs need to reach the smallest grant. It can be negative.

    A build that has just started uses almost nothing, so a job that took its memory would get it evicted. Its whole
    grant does not count, because that is often all the spare memory, and every deploy would wait for it.
    """
    job_ids = batch_job_ids(hosts, host_id)
    used_bytes = sum(job.anon_memory_bytes or 0 for job in stats.jobs if job.id in job_ids)
    return stats.node.memory_spare_bytes - (max(0, GRANT_MIN_BYTES - used_bytes) if job_ids else 0)
