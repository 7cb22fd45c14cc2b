"""Render the cluster's usage in the Prometheus text format.

Counters keep a `node` label, because each node's counters restart with its hostd. A sum over the nodes would fall
whenever one of them is missing, which Prometheus would take for a reset.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from controller.model.alerts import Problem
from controller.model.apps import App
from controller.server.metrics.service import UsageSnapshot, merge
from controller.state.fleet.diff import ObservedJob
from discovery.kit.health import TaskHealth
from discovery.kit.metrics import task_metrics
from discovery.wire import histogram
from discovery.wire.prometheus import to_family
from hostd.types.stats import NODE_SERIES, NodeStats, UsageSums

_COUNTERS: list[tuple[str, str, Callable[[UsageSums], float]]] = [
    ("requests", "HTTP requests and TCP connections.", lambda sums: sums.request_count),
    ("errors", "Responses with a 5xx status.", lambda sums: sums.error_count),
    ("timed_requests", "Requests whose latency is known.", lambda sums: sums.timed_request_count),
    ("latency_seconds", "The router's moving average, summed over requests.", lambda sums: sums.latency_ms / 1e3),
    ("cpu_seconds", "CPU time used.", lambda sums: sums.cpu_us / 1e6),
]
_NODE_GAUGES: list[tuple[str, str, Callable[[NodeStats], float]]] = [
    ("cpus", "Number of CPUs.", lambda node: node.cpus),
    ("memory_capacity_bytes", "Total memory.", lambda node: node.memory_bytes),
    ("disk_capacity_bytes", "Size of the state directory's file system.", lambda node: node.disk_bytes),
    ("disk_free_bytes", "Free space on the state directory's file system.", lambda node: node.disk_free_bytes),
]


def controller_task_metrics(health: TaskHealth, controller_id: str) -> list[Metric]:
    """Return the counts of this controller's tasks. They name it, because any controller may answer the next scrape."""
    metrics = [to_family(reading) for reading in task_metrics("flynn_controller", health)]
    for metric in metrics:
        for sample in metric.samples:
            sample.labels["controller"] = controller_id
    return metrics


@dataclass(frozen=True, kw_only=True)
class ClusterCollector:
    """A `prometheus_client` collector for one scrape. It reveals only what concerns `apps`, and optionally nodes."""

    snapshot: UsageSnapshot
    apps: Sequence[App]
    jobs: Sequence[ObservedJob]
    problems: Sequence[Problem]
    includes_nodes: bool
    tasks: Sequence[Metric] = ()

    def render(self) -> bytes:
        """Return the text format, version 0.0.4. Safe to call from any thread."""
        return generate_latest(self)

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily("flynn_missing_nodes", "Nodes that did not report.", len(self.snapshot.missing_nodes))
        yield from self._state_metrics()
        yield from self._usage_metrics("app", ["node", "app"], {app.id: [app.name] for app in self.apps})
        if self.includes_nodes:
            yield from self._usage_metrics("node", ["node"], {NODE_SERIES: []})
            yield from self._node_metrics()
            yield from self.tasks

    def _state_metrics(self) -> Iterator[Metric]:
        app_ids = {app.id for app in self.apps}
        severities = [each.severity for each in self.problems if self.includes_nodes or each.app_id in app_ids]
        problems = GaugeMetricFamily("flynn_problems", "Entries of `flynn problems`.", labels=["severity"])
        for severity in ("critical", "warning"):
            problems.add_metric([severity], severities.count(severity))
        up_counts = Counter(job.group.app_id for job in self.jobs if job.state == "up")
        jobs = GaugeMetricFamily("flynn_app_jobs_up", "Jobs that are running and healthy.", labels=["app"])
        for app in self.apps:
            jobs.add_metric([app.name], up_counts[app.id])
        yield from (problems, jobs)

    def _usage_metrics(self, subject: str, names: list[str], values: dict[str, list[str]]) -> Iterator[Metric]:
        """`names` are the labels. `values` has their values other than the node, for each series to include."""
        rows = [
            ([node_id, *values[series]], totals, report.latest.get(series))
            for node_id, report in self.snapshot.reports.items()
            for series, totals in report.totals.items()
            if series in values
        ]
        for name, documentation, get_value in _COUNTERS:
            counter = CounterMetricFamily(f"flynn_{subject}_{name}_total", documentation, labels=names)
            for labels, totals, _ in rows:
                counter.add_metric(labels, get_value(totals))
            yield counter
        memory = GaugeMetricFamily(f"flynn_{subject}_memory_bytes", "Memory without reclaimable cache.", labels=names)
        for labels, _, latest in rows:
            memory.add_metric(labels, usage.memory_bytes if (usage := merge([latest])) else 0)
        yield memory
        durations = HistogramMetricFamily(
            f"flynn_{subject}_response_duration_seconds", "Time until the app's response headers.", labels=names
        )
        for labels, totals, _ in rows:
            if totals.latency_counts:
                durations.add_metric(labels, *histogram.to_prometheus(totals.latency_counts))
        yield durations

    def _node_metrics(self) -> Iterator[Metric]:
        up = GaugeMetricFamily("flynn_node_up", "Whether the node reported.", labels=["node"])
        for node_id in (*self.snapshot.reports, *self.snapshot.missing_nodes):
            up.add_metric([node_id], node_id in self.snapshot.reports)
        yield up
        for name, documentation, get_value in _NODE_GAUGES:
            gauge = GaugeMetricFamily(f"flynn_node_{name}", documentation, labels=["node"])
            for node_id, report in self.snapshot.reports.items():
                gauge.add_metric([node_id], get_value(report.node))
            yield gauge
