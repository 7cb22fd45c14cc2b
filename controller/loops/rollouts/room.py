"""Decide whether a rollout may start several new jobs before it stops an old one."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping

from controller import tables
from controller.model.apps import is_system
from controller.model.releases import Release
from controller.state.fleet.diff import ObservedJob
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.observed import claim_of
from controller.state.fleet.ports import SMALL_APP_PORTS_MAX, port_count
from controller.state.fleet.translate import ports_of
from controller.state.store import ControllerStore
from discovery.wire.errors import ServiceError

STATS_TIMEOUT_S = 1.0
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
    host, load = hosts.by_id.get(host_id), hosts.fleet.hosts.get(host_id)
    if host is None or load is None or load.info.is_draining or load.info.is_unhealthy:
        return False
    claimed_bytes = sum(claim_of((), (), new.processes[job.group.type].resources).memory_bytes for job in jobs)
    if claimed_bytes and 0 < load.info.memory_bytes < load.memory_bytes + claimed_bytes:
        return False
    try:
        stats = await host.client.stats(timeout_s=STATS_TIMEOUT_S)
    except ServiceError:
        return False
    job_ids = {job.id for job in jobs}
    used_bytes = sum(job.usage.memory_bytes for job in stats.jobs if job.id in job_ids)
    return used_bytes <= AVAILABLE_MEMORY_SHARE * stats.node.memory_available_bytes
