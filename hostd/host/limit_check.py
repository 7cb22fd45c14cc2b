"""Measure the limits of this node and of its jobs, and keep their warnings among the node's conditions."""

from __future__ import annotations

import asyncio
import os
import resource
from collections.abc import Iterator, Sequence
from contextlib import suppress

from discovery.wire.errors import Unavailable
from discovery.wire.http import server
from discovery.wire.tls.services import HTTPS_SERVICES
from hostd.host.history.database import SERIES_PER_SLOT_MAX
from hostd.host.history.recorder import UsageRecorder
from hostd.jobs.context import HostContext
from hostd.jobs.drain import count_connections, count_outgoing_connections
from hostd.limits import Limit, LimitReading, LimitWarnings, relevant_count
from hostd.node.tls_listener import split_address
from hostd.runtime.cgroup.tree import read_file, read_int
from hostd.runtime.descriptors import count_descriptors, daemon_usage
from hostd.types.jobs import Job
from hostd.types.limits import MEMORY_SCALED_APPS, MIB, open_files_limit
from netns.nat import JOB_FLOWS_MAX


class NodeLimitCheck:
    """The limit warnings of one node."""

    def __init__(self, context: HostContext, recorder: UsageRecorder) -> None:
        self._recorder = recorder
        self._context = context
        self._node = context.config.host_id
        self._warnings = LimitWarnings()

    async def check(self) -> None:
        """Update the conditions. Jobs are measured in a thread, because they decide how long that takes."""
        jobs = [record.job for record in self._context.records.active() if record.job.status == "running"]
        readings = [*self._daemon_readings(), *self._node_readings(jobs), *self._memory_readings(jobs)]
        readings += await asyncio.to_thread(lambda: [reading for job in jobs for reading in self._job_readings(job)])
        readings += await asyncio.to_thread(lambda: list(self._api_readings(jobs)))
        with suppress(Unavailable):  # The recorder logs a failing disk.
            series_count = await self._recorder.series_count()
            readings.append(LimitReading(Limit.HISTORY_SERIES, f"Node {self._node}", series_count, SERIES_PER_SLOT_MAX))
        self._context.conditions.set_group("limits", self._warnings.update(readings))

    def _daemon_readings(self) -> Iterator[LimitReading]:
        for name, pid in (("hostd", os.getpid()), ("The spawner", self._context.spawner.pid)):
            with suppress(OSError):
                used_count, limit = daemon_usage(pid)
                yield LimitReading(Limit.DAEMON_FILES, f"{name} on node {self._node}", used_count, limit, pid=pid)

    def _node_readings(self, jobs: Sequence[Job]) -> Iterator[LimitReading]:
        config, holder = self._context.config, f"Node {self._node}"
        yield LimitReading(Limit.JOB_ADDRESSES, holder, *self._context.network.address_usage())
        yield LimitReading(Limit.USER_ID_RANGES, holder, *self._context.launcher.uid_allocator.usage())
        ports = range(config.port_low, config.port_high + 1)
        yield LimitReading(
            Limit.NODE_PORTS, holder, sum(port in ports for job in jobs for port in job.ports), len(ports)
        )
        conntrack = "/proc/sys/net/netfilter/nf_conntrack"
        yield LimitReading(
            Limit.TRACKED_CONNECTIONS, holder, read_int(f"{conntrack}_count"), read_int(f"{conntrack}_max")
        )
        thread_count = int(read_file("/proc/loadavg").partition("/")[2].split()[0])
        threads_max = min(read_int("/proc/sys/kernel/pid_max"), read_int("/proc/sys/kernel/threads-max"))
        yield LimitReading(Limit.THREADS, holder, thread_count, threads_max)

    def _api_readings(self, jobs: Sequence[Job]) -> Iterator[LimitReading]:
        config = self._context.config
        addresses = {"hostd": config.api_listen, "The store": config.discovery_api}
        listeners = [(name, os.getpid(), split_address(address)[1]) for name, address in addresses.items() if address]
        for job in jobs:
            if job.spec.labels.get("app_name") in HTTPS_SERVICES and job.spec.mounts:  # Only system apps have mounts.
                listeners += [(f"The {job.spec.labels['app_name']}", job.pid, port) for port in job.ports]
        for name, pid, port in listeners:
            with suppress(OSError):  # The job has ended.
                if _count_tcp_sockets(pid) >= relevant_count(server.CONNECTIONS_MAX):
                    holder, count = f"{name} on node {self._node}", count_connections(pid, [port])
                    yield LimitReading(Limit.API_CONNECTIONS, holder, count, server.CONNECTIONS_MAX)

    def _memory_readings(self, jobs: Sequence[Job]) -> Iterator[LimitReading]:
        for spec in (job.spec for job in jobs if job.spec.labels.get("app_name") in MEMORY_SCALED_APPS):
            holder = f"The {spec.labels['app_name']} on node {self._node}"
            with suppress(OSError):
                used_mib = self._context.cgroups.usage(spec.id).memory_bytes // MIB
                yield LimitReading(Limit.PLATFORM_MEMORY, holder, used_mib, spec.resources.memory_bytes // MIB)

    def _job_readings(self, job: Job) -> Iterator[LimitReading]:
        app, type = job.spec.labels.get("app_name"), job.spec.labels.get("type")
        if not app or not type or job.spec.has_host_network:
            return
        holder = f"A {type} job of {app} on node {self._node}"
        files_max = min(open_files_limit(job.spec.resources), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
        with suppress(OSError):  # The job has ended.
            for pid in self._context.cgroups.pids(job.spec.id):
                # The kernel assigns the lowest free number, so one lookup rules out most processes.
                if os.path.lexists(f"/proc/{pid}/fd/{relevant_count(files_max) - 1}"):
                    yield LimitReading(Limit.JOB_FILES, holder, count_descriptors(pid), files_max, app, type)
                    break
            if _count_tcp_sockets(job.pid) >= relevant_count(JOB_FLOWS_MAX):
                yield LimitReading(
                    Limit.JOB_CONNECTIONS, holder, count_outgoing_connections(job.pid), JOB_FLOWS_MAX, app
                )


def _count_tcp_sockets(pid: int) -> int:
    """Return the number of TCP sockets in the network namespace of `pid`, without listing them."""
    text = read_file(f"/proc/{pid}/net/sockstat") + "\n" + read_file(f"/proc/{pid}/net/sockstat6")
    return sum(int(line.split()[2]) for line in text.splitlines() if line.startswith("TCP"))
