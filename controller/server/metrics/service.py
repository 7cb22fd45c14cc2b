"""Merge the usage that each node records. The controller stores nothing, and asks only when a client does."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass
from typing import TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.errors import ReleaseNotFound
from controller.model.metrics import PERCENTILES, RANGES_S, CurrentUsage, DeployMark, MetricSeries, PercentileSeries
from controller.server.deployment_cache import DeploymentCache
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire import histogram
from discovery.wire.errors import Invalid, NotFound, ServiceError
from hostd.client import HostClient, NodeRecords
from hostd.types.stats import HISTORY_DELAY_S, HISTORY_POINT_COUNTS, NODE_SERIES, UsageReport, UsageSums

log = logging.getLogger(__name__)
T = TypeVar("T")

NODE_TIMEOUT_S = 1.5
CACHE_TTL_S = 4.0


def merge(node_sums: Iterable[UsageSums | None]) -> CurrentUsage | None:
    """Add up the nodes' usage in one period. Returns `None` if no node recorded it."""
    parts = [(sums, sums.duration_ms / 1000) for sums in node_sums if sums and sums.duration_ms]
    if not parts:
        return None
    timed_count = sum(sums.timed_request_count for sums, _ in parts)
    counts = histogram.add(sums.latency_counts for sums, _ in parts)
    percentiles_ms = {name: histogram.percentile_ms(counts, percent) for name, percent in PERCENTILES.items()}
    return CurrentUsage(
        requests_per_s=round(sum(sums.request_count / duration_s for sums, duration_s in parts), 5),
        errors_per_s=round(sum(sums.error_count / duration_s for sums, duration_s in parts), 5),
        latency_ms=round(sum(sums.latency_ms for sums, _ in parts) / timed_count, 1) if timed_count else None,
        cpu_cores=round(sum(sums.cpu_us / duration_s for sums, duration_s in parts) / 1e6, 5),
        memory_bytes=round(sum(sums.memory_byte_s / duration_s for sums, duration_s in parts)),
        latency_percentiles_ms=percentiles_ms if counts else UNSET,
    )


def _percentile_series(periods: Iterable[Iterable[UsageSums | None]]) -> dict[str, PercentileSeries]:
    """`periods` has each node's sums. Percentiles cannot be averaged, so the histograms are added first."""
    histograms = [histogram.add(sums.latency_counts for sums in period if sums) for period in periods]
    overall = histogram.add(histograms)
    return {
        name: PercentileSeries(
            values_ms=[histogram.percentile_ms(counts, percent) for counts in histograms],
            overall_ms=histogram.percentile_ms(overall, percent),
        )
        for name, percent in PERCENTILES.items()
    }


@dataclass(frozen=True)
class UsageSnapshot:
    """The report of each node that responded, all apps, and their merged usage by app ID."""

    reports: dict[str, UsageReport]
    missing_nodes: tuple[str, ...]
    apps: list[App]
    app_usage: dict[str, CurrentUsage]


class MetricsService:
    """Reads usage from all nodes in parallel. A node that is down, slow or outdated is reported as missing."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, deployments: DeploymentCache) -> None:
        self._store = store
        self._deployments = deployments
        self._hosts = hosts
        self._lock = asyncio.Lock()
        self._snapshot: UsageSnapshot | None = None
        self._expiry_s = 0.0

    async def snapshot(self) -> UsageSnapshot:
        """Return the current usage. All callers within `CACHE_TTL_S` share one request to each node."""
        async with self._lock:
            if self._snapshot is None or clock.monotonic_s() >= self._expiry_s:
                reports, missing_nodes = await self._ask(await self._node_ids(), HostClient.usage)
                apps = await self._store.apps()
                app_usage = {
                    app.id: usage
                    for app in apps
                    if (usage := merge(report.latest.get(app.id) for report in reports.values()))
                }
                self._snapshot = UsageSnapshot(reports, missing_nodes, apps, app_usage)
                self._expiry_s = clock.monotonic_s() + CACHE_TTL_S
            return self._snapshot

    async def app_series(self, app: App, range_name: str) -> MetricSeries:
        """Return an app's history with its deployments. Raises `Invalid` for an unknown range."""
        series = await self._series(await self._node_ids(), app.id, range_name, app.created_at)
        return replace(series, deploys=await self._deploy_marks(app.id, series.start_at))

    async def node_series(self, node_id: str, range_name: str) -> MetricSeries:
        """Return a node's history. Raises `NotFound`, or `Invalid` for an unknown range."""
        if node_id not in await self._node_ids():
            raise NotFound(f"node {node_id[:80]!r} not found", hint="run `flynn node list` to list the nodes")
        return await self._series([node_id], NODE_SERIES, range_name)

    async def _node_ids(self) -> set[str]:
        return {node.id for node in await NodeRecords(self._store.raw).list()} | self._hosts.by_id.keys()

    async def _series(
        self, node_ids: Collection[str], series: str, range_name: str, created_at: float = 0
    ) -> MetricSeries:
        if (range_s := RANGES_S.get(range_name)) is None:
            raise Invalid(f"unknown range {range_name[:20]!r}", hint=f"use one of {', '.join(RANGES_S)}")
        step_s = min(step_s for step_s, count in HISTORY_POINT_COUNTS.items() if step_s * count >= range_s)
        count, now_s = range_s // step_s, clock.now_s()
        histories, missing_nodes = await self._ask(
            node_ids, lambda client: client.usage_history(series, step_s=step_s, count=count, now_s=now_s)
        )
        periods = [[history[index] for history in histories.values()] for index in range(count)]
        points = [merge(period) for period in periods]
        start_at = (int((now_s - HISTORY_DELAY_S) // step_s) - count + 1) * step_s
        for index in range(min(count, int((created_at - start_at) // step_s))):
            if points[index] == CurrentUsage():  # Zeros from before the app existed would lower its averages.
                points[index] = None
        return MetricSeries(
            start_at=start_at,
            step_s=step_s,
            requests_per_s=[point.requests_per_s if point else None for point in points],
            errors_per_s=[point.errors_per_s if point else None for point in points],
            latency_ms=[point.latency_ms if point else None for point in points],
            cpu_cores=[point.cpu_cores if point else None for point in points],
            memory_bytes=[point.memory_bytes if point else None for point in points],
            latency_percentiles=_percentile_series(periods),
            missing_nodes=missing_nodes,
        )

    async def _ask(
        self, node_ids: Collection[str], request: Callable[[HostClient], Awaitable[T]]
    ) -> tuple[dict[str, T], tuple[str, ...]]:
        """Return the responses by node, and the nodes without one."""
        responses: dict[str, T] = {}

        async def ask_node(node_id: str) -> None:
            if (host := self._hosts.by_id.get(node_id)) and host.is_current:
                try:
                    async with asyncio.timeout(NODE_TIMEOUT_S):
                        responses[node_id] = await request(host.client)
                except (ServiceError, TimeoutError) as error:
                    log.warning("failed to read the metrics of node %s: %s", node_id, str(error) or "timed out")

        await asyncio.gather(*map(ask_node, node_ids))
        return responses, tuple(sorted(set(node_ids) - responses.keys()))

    async def _deploy_marks(self, app_id: str, start_at: float) -> tuple[DeployMark, ...]:
        deployments = await self._deployments.list_deployments(app_id)
        marks = []
        for deployment in sorted(deployments, key=lambda deployment: deployment.created_at):
            if deployment.created_at >= start_at:
                try:
                    release = await self._store.release(app_id, deployment.new_release_id)
                except ReleaseNotFound:
                    release = None
                reason = release.reason if release else ""
                mark = DeployMark(
                    timestamp=deployment.created_at,
                    release_number=release.number if release else 0,
                    reason="rename" if deployment.rename else "restart" if deployment.restart else reason,
                    status=deployment.status,
                )
                marks.append(mark)
        return tuple(marks)
