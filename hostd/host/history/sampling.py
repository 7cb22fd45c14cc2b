"""Turn the kernel's and the router's counters into each app's usage since the previous sample."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from discovery.wire import histogram
from discovery.wire.histogram import LatencyCounts
from hostd.runtime.cgroup.tree import CgroupStep
from hostd.types.stats import RouteStats, UsageSums

IDLE_CPU_S = 0.005
IDLE_MEMORY_SAMPLES = 12
"""Memory is the costly reading. For a job that used less than `IDLE_CPU_S`, it is reused for this many samples."""


class _JobReading(NamedTuple):
    cpu_s: float
    memory_bytes: int


class JobSampler:
    """Measures CPU and memory. The first sample includes all earlier CPU time, so it only serves as a baseline."""

    def __init__(self, cgroups: CgroupStep) -> None:
        self._cgroups = cgroups
        self._readings: dict[str, _JobReading] = {}
        self._sample_count = 0

    def sample(self, app_ids: Mapping[str, str], duration_ms: int) -> list[tuple[str, UsageSums]]:
        """Return the app ID and the usage of each job. `app_ids` is keyed by job ID."""
        self._sample_count += 1
        is_memory_due = self._sample_count % IDLE_MEMORY_SAMPLES == 0
        readings, usages = {}, []
        for job_id, app_id in app_ids.items():
            previous_cpu_s, memory_bytes = self._readings.get(job_id, (0.0, 0))
            cpu_s = max(previous_cpu_s, self._cgroups.cpu_s(job_id))  # A cgroup that cannot be read reports 0.
            if is_memory_due or not memory_bytes or cpu_s - previous_cpu_s >= IDLE_CPU_S:
                memory_bytes = self._cgroups.usage(job_id, has_quota=False).memory_bytes
            readings[job_id] = _JobReading(cpu_s, memory_bytes)
            cpu_us = round((cpu_s - previous_cpu_s) * 1e6)
            usages.append((app_id, UsageSums(cpu_us=cpu_us, memory_byte_s=memory_bytes * duration_ms // 1000)))
        self._readings = readings
        return usages


class TrafficSampler:
    """Measures requests. A report whose counters have an unknown age only serves as a baseline."""

    def __init__(self) -> None:
        self._router_started_at = math.inf
        self._counts: dict[str, tuple[int, int, LatencyCounts]] = {}

    def sample(self, router_started_at: float, routes: Iterable[RouteStats] | None) -> list[tuple[str, UsageSums]]:
        """Return the app ID and the usage of each route with traffic. `routes` is `None` without a report."""
        if router_started_at > self._router_started_at:  # It took over since the last report, and counts from zero.
            self._counts = {}
        counts, usages = {}, []
        for route in routes or ():
            if not route.app_id:
                continue
            totals = (route.request_count, route.response_counts.get("5xx", 0), route.latency_counts)
            counts[route.route_id] = totals
            previous = self._counts.get(route.route_id, (0, 0, ()))
            if router_started_at >= self._router_started_at and totals != previous:
                request_count = max(0, totals[0] - previous[0])
                sums = UsageSums(
                    request_count=request_count,
                    error_count=max(0, totals[1] - previous[1]),
                    timed_request_count=0 if route.response_time_s is None else request_count,
                    latency_ms=round(1000 * (route.response_time_s or 0) * request_count),
                    latency_counts=histogram.increase(previous[2], totals[2]),
                )
                usages.append((route.app_id, sums))
        self._router_started_at = math.inf if routes is None else router_started_at
        self._counts = counts
        return usages
