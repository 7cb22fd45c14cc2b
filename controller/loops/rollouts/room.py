"""Decide whether a rollout may start new jobs before it stops old ones."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping

from controller import tables
from controller.model.apps import is_system
from controller.model.releases import Release
from controller.state.fleet import memory
from controller.state.fleet.diff import ObservedJob
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.memory import MemoryShortfall
from controller.state.fleet.observed import claim_of
from controller.state.fleet.ports import SMALL_APP_PORTS_MAX, port_count
from controller.state.fleet.translate import ports_of
from controller.state.store import ControllerStore
from hostd.types.limits import MIB, memory_reserve_bytes

AVAILABLE_MEMORY_SHARE = 0.5
"""The part of a node's available memory that the additional jobs may take."""


async def has_room_for_copy(
    store: ControllerStore, hosts: HostTracker, new: Release, counts: Mapping[str, int]
) -> bool:
    """Return whether each node of an app could run a job of the release `new` beside each of its current jobs."""
    app = await store.app(new.app_id)
    if is_system(app) or (app.team_id and await store.raw.get(tables.QUOTAS.key(app.team_id))):
        return False  # A quota does not count the overlap, so that must stay small.
    needed_ports = (port_count(ports_of(app.name, type, new.processes[type]), 2 * n) for type, n in counts.items())
    if sum(needed_ports) > SMALL_APP_PORTS_MAX:
        return False
    jobs_by_host: defaultdict[str, list[ObservedJob]] = defaultdict(list)
    for job in hosts.fleet.jobs_of(app.id):
        if job.group.type in counts:
            jobs_by_host[job.host_id].append(job)
    return all(await asyncio.gather(*(_has_memory(hosts, id, jobs, new) for id, jobs in jobs_by_host.items())))


async def _has_memory(hosts: HostTracker, host_id: str, jobs: list[ObservedJob], new: Release) -> bool:
    """Check both reserved and used memory, because a job with the default limit reserves none."""
    load = hosts.fleet.hosts.get(host_id)
    if load is None or load.info.is_draining or load.info.is_unhealthy:
        return False
    claimed_bytes = sum(claim_of((), (), new.processes[job.group.type].resources).memory_bytes for job in jobs)
    if claimed_bytes and 0 < load.info.memory_bytes < load.memory_bytes + claimed_bytes:
        return False
    if (stats := (await memory.read_stats(hosts, [host_id])).get(host_id)) is None:
        return False
    job_ids = {job.id for job in jobs}
    used_bytes = sum(job.usage.memory_bytes for job in stats.jobs if job.id in job_ids)
    unclaimed_bytes = memory.unclaimed_bytes(hosts, host_id, stats)
    return used_bytes <= min(AVAILABLE_MEMORY_SHARE * stats.node.memory_available_bytes, unclaimed_bytes)


async def find_shortfall(hosts: HostTracker, app_id: str, type: str) -> MemoryShortfall | None:
    """Return why no node has room for one more job like the running ones of a type. An unknown node may have room.

    The job may take half of a node's reserve, because the old one stops soon afterwards.
    """
    jobs = [job for job in hosts.fleet.jobs_of(app_id) if job.group.type == type]
    is_pinned = any(job.claim.has_volumes for job in jobs)
    host_ids = sorted({job.host_id for job in jobs} if is_pinned else hosts.by_id)
    samples, job_ids = await memory.read_stats(hosts, host_ids), {job.id for job in jobs}
    uses_bytes = [job.anon_memory_bytes or 0 for stats in samples.values() for job in stats.jobs if job.id in job_ids]
    if not any(uses_bytes) or len(samples) < len(host_ids):
        return None
    room_bytes, host_id = max(
        (memory.unclaimed_bytes(hosts, id, stats) + memory_reserve_bytes(stats.node.memory_bytes) // 2, id)
        for id, stats in samples.items()
    )
    if min(filter(None, uses_bytes)) <= room_bytes:
        return None
    needed_mib, room_mib = min(filter(None, uses_bytes)) // MIB, max(0, room_bytes) // MIB
    reason = f"one more job needs about {needed_mib} MiB of memory, and node {host_id} can spare {room_mib} MiB"
    return MemoryShortfall(reason, any(memory.batch_job_ids(hosts, id) for id in host_ids))
