"""Measure the load of autoscaled process types: CPU use from the hosts, and concurrent requests from the routers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from controller.model.apps import App
from controller.model.formations import AutoscaleRule, Formation, LoadSample
from controller.model.names import is_web
from controller.model.releases import Release
from controller.state.autoscaling.records import services_of, unscalable_reason
from controller.state.fleet.diff import JobGroup, ObservedJob
from controller.state.fleet.hosts import HostTracker
from discovery import clock
from discovery.wire.errors import ServiceError
from router.types import LoadReport

ASLEEP_REASON = "the app is asleep"

log = logging.getLogger(__name__)
STATS_TIMEOUT_S = 3.0


@dataclass(frozen=True)
class AutoscaledType:
    """A process type that is being autoscaled, with the app's current release and formation."""

    rule: AutoscaleRule
    app: App
    release: Release
    formation: Formation


class _CpuReading(NamedTuple):
    time_s: float
    cpu_s: float


class LoadSampler:
    """Take load samples. CPU use is a rate, so a job counts as serving from its second reading while it is up.

    The CPU time that a job spends on starting is therefore never counted.
    """

    def __init__(self, hosts: HostTracker) -> None:
        self._hosts = hosts
        self._readings: dict[str, _CpuReading] = {}
        self._cores: dict[str, float] = {}
        """The CPU use of each job between its last two readings."""

    def _up_jobs(self, target: AutoscaledType) -> list[ObservedJob]:
        group = JobGroup(target.app.id, target.release.id, target.rule.type)
        return [job for job in self._hosts.fleet.jobs_of(group.app_id) if job.group == group and job.state == "up"]

    async def read_cpu(self, targets: Iterable[AutoscaledType]) -> None:
        """Read the CPU time of the jobs that follow CPU use. Only the hosts of those jobs are queried."""
        jobs = [job for target in targets if target.rule.metric == "cpu" for job in self._up_jobs(target)]
        job_ids = {job.id for job in jobs}
        readings: dict[str, _CpuReading] = {}
        for host_readings in await asyncio.gather(*map(self._read_host, {job.host_id for job in jobs})):
            readings |= {id: reading for id, reading in host_readings.items() if id in job_ids}
        self._cores = {
            id: max(0.0, reading.cpu_s - previous.cpu_s) / (reading.time_s - previous.time_s)
            for id, reading in readings.items()
            if (previous := self._readings.get(id))
        }
        self._readings = readings

    async def _read_host(self, host_id: str) -> dict[str, _CpuReading]:
        if (host := self._hosts.by_id.get(host_id)) is None:
            return {}
        sent_s = clock.monotonic_s()
        try:
            stats = await host.client.stats(timeout_s=STATS_TIMEOUT_S)
        except ServiceError as error:
            log.warning("failed to read the job statistics of host %s: %s", host_id, error.message)
            return {}
        time_s = (sent_s + clock.monotonic_s()) / 2  # The host's own timestamp is wall-clock time.
        return {job.id: _CpuReading(time_s, job.usage.cpu_s) for job in stats.jobs}

    def sample(self, target: AutoscaledType, reports: Collection[LoadReport]) -> LoadSample:
        """Return a process type's load, from the last `read_cpu` or from the routers' `reports`."""
        jobs, type = self._up_jobs(target), target.rule.type
        if target.rule.metric == "cpu":
            # A job cannot exceed its quota, so a share of a whole core could be out of its reach.
            full_cores = min(1.0, target.release.processes[type].resources.cpu_quota_millicores / 1000 or 1.0)
            cores = [self._cores[job.id] for job in jobs if job.id in self._cores]
            load, serving_count = 100 * sum(cores) / full_cores, len(cores)
            is_complete = all(job.id in self._readings for job in jobs)
        else:
            services = services_of(target.app, target.release, type)
            loads = [(r.host_ip, r.services[name]) for r in reports for name in services if name in r.services]
            load, serving_count = sum(each.concurrent_requests for _, each in loads), len(jobs)
            is_complete = {host.target.host_ip for host in self._hosts.by_id.values()} <= {ip for ip, _ in loads}
        return LoadSample(
            time_s=clock.monotonic_s(),
            count=target.formation.processes[type],
            serving_count=serving_count,
            load=load,
            is_complete=is_complete,
        )


def pause_reason(target: AutoscaledType, *, is_deploying: bool, is_asleep: bool) -> str:
    """Return why a rule is not being applied, or an empty string if it is."""
    type = target.rule.type
    if is_deploying:
        return "a deployment is in progress"
    if reason := unscalable_reason(target.release, type):
        return reason
    if not target.formation.processes.get(type):
        return f"it is scaled to 0; resume with `flynn scale {type}={target.rule.min_count}`"
    return ASLEEP_REASON if is_asleep and is_web(type) else ""
