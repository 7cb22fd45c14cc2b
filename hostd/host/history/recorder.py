"""Record the usage of this node and its apps at a fixed interval."""

from __future__ import annotations

import asyncio
import logging

from msgspec.structs import replace

from discovery import clock
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Invalid, Unavailable
from hostd.host.history.database import HistoryDatabase
from hostd.host.history.sampling import JobSampler, TrafficSampler
from hostd.host.route_stats import fetch_route_stats, find_router
from hostd.host.usage import node_stats
from hostd.jobs.context import HostContext
from hostd.types.stats import (
    HISTORY_DELAY_S,
    HISTORY_POINT_COUNTS,
    NODE_SERIES,
    SAMPLE_INTERVAL_S,
    UsageReport,
    UsageSums,
)

log = logging.getLogger(__name__)
CLOCK_TOLERANCE_S = 1.0
_NOTHING = UsageSums()


class UsageRecorder:
    """Samples usage and keeps its history. The latest sample remains available while the disk fails."""

    def __init__(self, context: HostContext) -> None:
        self._context = context
        self._database = HistoryDatabase(context.config.state_dir / "metrics.db")
        self._jobs = JobSampler(context.cgroups)
        self._traffic = TrafficSampler()
        self._sampled_s = clock.monotonic_s()
        self._node_cpu_s = 0.0
        self._routed_app_ids: set[str] = set()
        self._latest: dict[str, UsageSums] = {}
        self._totals: dict[str, UsageSums] = {}
        self._is_failing = False
        self._has_baseline = False

    def report(self) -> UsageReport:
        """Return the latest sample and the running totals."""
        return UsageReport(node=node_stats(self._context), latest=self._latest, totals=self._totals)

    async def history(self, series: str, step_s: int, count: int, caller_now_s: float) -> list[UsageSums | None]:
        """Return the `count` periods up to `HISTORY_DELAY_S` ago. Raises `Invalid` or `Unavailable`.

        The caller's time makes all nodes agree on the last period. If this node's clock differs, it uses its own time,
        so that the nodes' points still line up by age.
        """
        if not 0 < count <= HISTORY_POINT_COUNTS.get(step_s, 0):
            limits = ", ".join(f"{limit} of {step} s" for step, limit in HISTORY_POINT_COUNTS.items())
            raise Invalid(f"the history does not have {count} periods of {step_s} s", hint=f"ask for up to {limits}")
        now_s = caller_now_s if abs(caller_now_s - clock.now_s()) < CLOCK_TOLERANCE_S else clock.now_s()
        return await asyncio.to_thread(self._database.read, series, step_s, count, now_s - HISTORY_DELAY_S)

    async def series_count(self) -> int:
        """Return how many series a recent period of the history holds. Raises `Unavailable`."""
        if not self._latest:  # The file need not exist yet.
            return 0
        return await asyncio.to_thread(self._database.series_count, clock.now_s())

    def start(self, supervisor: Supervisor) -> None:
        """Take a sample at the end of each period."""
        supervisor.on_cancel(self._database.close)
        supervisor.loop("usage history", self._record)

    async def _record(self) -> float:
        timestamp = clock.now_s() - SAMPLE_INTERVAL_S / 2
        sample = await self._sample()
        if self._has_baseline:
            self._latest = sample
            self._totals = {
                series: self._totals.get(series, _NOTHING) + sample.get(series, _NOTHING)
                for series in sample.keys() | self._routed_app_ids
            }
            await self._store(timestamp)
        self._has_baseline = True
        # Wait for at least a second, because a rate over a shorter time is mostly noise.
        return 1 + -(clock.now_s() + 1) % SAMPLE_INTERVAL_S

    async def _store(self, timestamp: float) -> None:
        try:
            await asyncio.to_thread(self._database.add, timestamp, self._latest)
            self._is_failing = False
        except Unavailable as error:
            if not self._is_failing:
                log.warning("failed to record metrics: %s", error.message)
            self._is_failing = True

    async def _sample(self) -> dict[str, UsageSums]:
        """Return the usage since the last call, of the node and of each app with jobs or traffic."""
        jobs = [record.job for record in self._context.records.active()]
        router, routes = find_router(jobs), await fetch_route_stats(jobs)
        self._routed_app_ids = {route.app_id for route in routes or ()}
        traffic = self._traffic.sample(router.started_at if router else 0, routes)

        now_s, node = clock.monotonic_s(), node_stats(self._context)
        empty = UsageSums(duration_ms=round(1000 * (now_s - self._sampled_s)))
        node_sums = replace(
            sum((sums for _, sums in traffic), empty),
            cpu_us=max(0, round(1e6 * (node.cpu_s - self._node_cpu_s))),
            memory_byte_s=(node.memory_bytes - node.memory_available_bytes) * empty.duration_ms // 1000,
        )
        self._sampled_s, self._node_cpu_s = now_s, node.cpu_s

        sample = {NODE_SERIES: node_sums}
        app_ids = {job.spec.id: app_id for job in jobs if (app_id := job.spec.labels.get("app"))}
        for app_id, sums in traffic + self._jobs.sample(app_ids, empty.duration_ms):
            sample[app_id] = sample.get(app_id, empty) + sums
        return sample
