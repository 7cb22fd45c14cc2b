"""Measure the resource usage of the host and its jobs from the kernel's files.

Measuring 500 jobs takes about 30 ms of CPU, so the task yields to the event loop between batches. Clients
compute rates from two samples. Values that the kernel does not provide are 0.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import msgspec

from discovery import clock
from hostd.jobs.context import HostContext
from hostd.jobs.store import JobRecord
from hostd.runtime.cgroup.tree import LimitEvents, read_file, read_meminfo_bytes, read_pressure
from hostd.types.stats import JobStats, NodeStats, Stats

_JOBS_PER_BATCH = 25
_CLOCK_TICK_S = 1 / os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


async def collect_stats(
    context: HostContext, limit_events: Callable[[str], LimitEvents], *, include_pressure: bool
) -> Stats:
    """Measure the host and its active jobs. `include_pressure` adds per-job PSI, which costs about 50 % more."""
    links = link_bytes(_read_whole_file("/proc/self/net/dev"))
    jobs = []
    for job_count, record in enumerate(context.records.active(), 1):
        jobs.append(
            _job_stats(context, record, limit_events(record.job.spec.id), links, include_pressure=include_pressure)
        )
        if job_count % _JOBS_PER_BATCH == 0:
            await asyncio.sleep(0)
    return Stats(timestamp=clock.now_s(), node=node_stats(context), jobs=tuple(jobs))


def _job_stats(
    context: HostContext,
    record: JobRecord,
    limit_events: LimitEvents,
    links: dict[str, tuple[int, int]],
    *,
    include_pressure: bool,
) -> JobStats:
    spec = record.job.spec
    netns_name = record.network.netns_name if record.network is not None else None
    sent_bytes, received_bytes = links.get(netns_name or "", (0, 0))  # The host's end receives the job's traffic.
    log, disk = context.logs.get_open(spec.id), context.storage.usage(spec.id)
    usage = context.cgroups.usage(spec.id, has_quota=spec.resources.cpu_quota_millicores > 0)
    return JobStats(
        id=spec.id,
        usage=msgspec.structs.replace(
            usage, oom_kill_count=limit_events.oom_kill_count, refused_fork_count=limit_events.refused_fork_count
        ),
        memory_limit_bytes=(record.job.memory_grant or spec.resources).memory_bytes,
        anon_memory_bytes=context.cgroups.memory(spec.id).anon_bytes,
        pids_limit=spec.resources.pids_max,
        started_at=record.job.started_at,
        restarts=record.restart_count,
        network_received_bytes=received_bytes,
        network_sent_bytes=sent_bytes,
        log_bytes=0 if log is None else log.position,
        log_dropped_bytes=0 if log is None else log.dropped_bytes,
        temp_disk_bytes=0 if disk is None else disk.used_bytes,
        temp_disk_limit_bytes=0 if disk is None else spec.resources.temp_disk_bytes,
        pressure=context.cgroups.pressure(spec.id) if include_pressure else {},
    )


def node_stats(context: HostContext) -> NodeStats:
    """Measure the host as a whole."""
    memory = context.checks.memory()
    disk = os.statvfs(context.config.state_dir)
    hostd_memory_bytes, hostd_cpu_s = process_usage(os.getpid())
    spawner_memory_bytes, spawner_cpu_s = process_usage(context.spawner.pid)
    return NodeStats(
        cpus=os.cpu_count() or 1,
        cpu_s=cpu_busy_s(read_file("/proc/stat")),
        memory_bytes=memory.size_bytes,
        memory_available_bytes=memory.available_bytes,
        disk_bytes=disk.f_blocks * disk.f_frsize,
        disk_free_bytes=disk.f_bavail * disk.f_frsize,
        netns_pool_size=context.network.pool_size,
        netns_pool_target_size=context.config.netns_pool_count,
        hostd_memory_bytes=hostd_memory_bytes,
        hostd_cpu_s=hostd_cpu_s,
        spawner_memory_bytes=spawner_memory_bytes,
        spawner_cpu_s=spawner_cpu_s,
        pressure=read_pressure("/proc/pressure"),
        swap_bytes=read_meminfo_bytes("SwapTotal")[0],
    )


def _read_whole_file(file: str) -> str:
    """Return the contents of a file of any length, or an empty string if it cannot be read."""
    try:
        return Path(file).read_text()
    except OSError:
        return ""


def link_bytes(text: str) -> dict[str, tuple[int, int]]:
    """Parse /proc/net/dev into (received bytes, sent bytes) per link."""
    links = {}
    for line in text.splitlines()[2:]:
        name, _, numbers = line.partition(":")
        fields = numbers.split(None, 9)
        links[name.strip()] = (int(fields[0]), int(fields[8]))
    return links


def cpu_busy_s(text: str) -> float:
    """Parse /proc/stat into the total user, nice, system, irq, softirq and steal time. User includes guest time."""
    fields = text.partition("\n")[0].split()[1:]
    ticks = [int(field) for field in fields]
    return (sum(ticks[:3]) + sum(ticks[5:8])) * _CLOCK_TICK_S


def process_usage(pid: int) -> tuple[int, float]:
    """Return a process's resident memory in bytes and CPU time in seconds, or zeros if it has exited."""
    fields = read_file(f"/proc/{pid}/stat").rpartition(")")[2].split()
    if len(fields) < 22:
        return 0, 0.0
    return int(fields[21]) * _PAGE_BYTES, (int(fields[11]) + int(fields[12])) * _CLOCK_TICK_S
