"""Expose the resource usage of the host and its jobs, job counters and the routes' traffic as Prometheus metrics.

The job counters reset when hostd restarts. Values that the kernel counts, such as CPU time and bytes, do not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from discovery.wire import histogram
from discovery.wire.metrics import MetricReading
from discovery.wire.prometheus import to_family
from hostd.types.stats import JobStats, NodeStats, Pressure, RouteStats, Stats

# Name, help text and getter. Names that end in `_total` are counters, and the others are gauges.
_JOB_METRICS: list[tuple[str, str, Callable[[JobStats], float]]] = [
    ("memory_bytes", "Memory in use, excluding reclaimable page cache.", lambda job: job.usage.memory_bytes),
    ("memory_limit_bytes", "Memory limit.", lambda job: job.memory_limit_bytes),
    ("cpu_seconds_total", "CPU time used.", lambda job: job.usage.cpu_s),
    ("cpu_throttled_seconds_total", "Time throttled by the CPU quota.", lambda job: job.usage.cpu_throttled_s),
    ("pids", "Number of processes and threads.", lambda job: job.usage.pids),
    ("pids_limit", "Limit on processes and threads.", lambda job: job.pids_limit),
    ("forks_refused_total", "Forks that failed because of the pids limit.", lambda job: job.usage.refused_fork_count),
    ("oom_kills_total", "Processes killed by the OOM killer.", lambda job: job.usage.oom_kill_count),
    ("io_read_bytes_total", "Bytes read from disk.", lambda job: job.usage.io_read_bytes),
    ("io_write_bytes_total", "Bytes written to disk.", lambda job: job.usage.io_write_bytes),
    ("io_reads_total", "Disk read operations.", lambda job: job.usage.io_read_ops),
    ("io_writes_total", "Disk write operations.", lambda job: job.usage.io_write_ops),
    ("network_receive_bytes_total", "Bytes received by the job.", lambda job: job.network_received_bytes),
    ("network_transmit_bytes_total", "Bytes sent by the job.", lambda job: job.network_sent_bytes),
    ("log_bytes_total", "Bytes written to the log.", lambda job: job.log_bytes),
    ("log_dropped_bytes_total", "Log bytes dropped by rotation.", lambda job: job.log_dropped_bytes),
    ("temp_disk_bytes", "Disk space used outside volumes.", lambda job: job.temp_disk_bytes),
    ("temp_disk_limit_bytes", "Limit on disk space outside volumes.", lambda job: job.temp_disk_limit_bytes),
    ("restarts", "Consecutive quick restarts that led to this job.", lambda job: job.restarts),
    ("start_time_seconds", "Start time in seconds since the epoch.", lambda job: job.started_at),
]
_NODE_METRICS: list[tuple[str, str, Callable[[NodeStats], float]]] = [
    ("cpus", "Number of CPUs.", lambda node: node.cpus),
    ("cpu_seconds_total", "Busy time of all CPUs since boot.", lambda node: node.cpu_s),
    ("memory_bytes", "Total memory.", lambda node: node.memory_bytes),
    ("memory_available_bytes", "Memory available without swapping.", lambda node: node.memory_available_bytes),
    ("disk_bytes", "Size of the state directory's file system.", lambda node: node.disk_bytes),
    ("disk_free_bytes", "Free space on the state directory's file system.", lambda node: node.disk_free_bytes),
    ("network_pool", "Network namespaces that are ready for a job.", lambda node: node.netns_pool_size),
    ("network_pool_target", "Configured size of the network namespace pool.", lambda node: node.netns_pool_target_size),
]
_ROUTE_METRICS: list[tuple[str, str, Callable[[RouteStats], float | None]]] = [
    ("requests_total", "Requests, or connections on a TCP route.", lambda route: route.request_count),
    ("active_requests", "Requests or connections in progress.", lambda route: route.active_count),
    ("receive_bytes_total", "Bytes received from clients.", lambda route: route.received_bytes),
    ("transmit_bytes_total", "Bytes sent to clients.", lambda route: route.sent_bytes),
    ("response_time_seconds", "Mean time to respond, over about 1024 requests.", lambda route: route.response_time_s),
]


def render(stats: Stats, counters: Sequence[MetricReading], routes: Sequence[RouteStats] | None = None) -> bytes:
    """Return all metrics in the Prometheus text format. Safe to call from any thread.

    `routes` is `None` if the router did not report.
    """
    return generate_latest(_HostCollector(stats, counters, routes))


@dataclass(frozen=True)
class _HostCollector:
    """A `prometheus_client` collector for one scrape."""

    stats: Stats
    counters: Sequence[MetricReading]
    routes: Sequence[RouteStats] | None

    def collect(self) -> Iterator[Metric]:
        yield from _node_metrics(self.stats.node)
        yield GaugeMetricFamily("hostd_node_jobs", "Number of active jobs.", len(self.stats.jobs))
        yield from map(to_family, self.counters)
        yield from _job_metrics(self.stats.jobs)
        yield GaugeMetricFamily("hostd_router_up", "Whether the router reported its routes.", self.routes is not None)
        yield from _route_metrics(self.routes or ())


def _metric_family(name: str, documentation: str, *labels: str) -> CounterMetricFamily | GaugeMetricFamily:
    family_type = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    return family_type(f"hostd_{name}", documentation, labels=labels)


def _node_metrics(node: NodeStats) -> Iterator[Metric]:
    for name, documentation, get_value in _NODE_METRICS:
        family = _metric_family(f"node_{name}", documentation)
        family.add_metric([], get_value(node))
        yield family

    memory = _metric_family("process_resident_memory_bytes", "Resident memory of hostd and the spawner.", "process")
    memory.add_metric(["hostd"], node.hostd_memory_bytes)
    memory.add_metric(["spawner"], node.spawner_memory_bytes)
    yield memory

    cpu = _metric_family("process_cpu_seconds_total", "CPU time of hostd and the spawner.", "process")
    cpu.add_metric(["hostd"], node.hostd_cpu_s)
    cpu.add_metric(["spawner"], node.spawner_cpu_s)
    yield cpu

    pressure = _metric_family("node_pressure_waiting_seconds_total", "Pressure stall time (PSI).", "resource", "kind")
    _add_pressure(pressure, node.pressure)
    yield pressure


def _job_metrics(jobs: Sequence[JobStats]) -> Iterator[Metric]:
    for name, documentation, get_value in _JOB_METRICS:
        family = _metric_family(f"job_{name}", documentation, "job_id")
        for job in jobs:
            family.add_metric([job.id], get_value(job))
        yield family

    pressure = _metric_family(
        "job_pressure_waiting_seconds_total", "Pressure stall time (PSI).", "job_id", "resource", "kind"
    )
    for job in jobs:
        _add_pressure(pressure, job.pressure, job.id)
    yield pressure


def _route_metrics(routes: Sequence[RouteStats]) -> Iterator[Metric]:
    for name, documentation, get_value in _ROUTE_METRICS:
        family = _metric_family(f"route_{name}", documentation, "app", "route")
        for route in routes:
            if (value := get_value(route)) is not None:
                family.add_metric([route.app, route.route], value)
        yield family

    responses = _metric_family("route_responses_total", "HTTP responses, by status class.", "app", "route", "code")
    errors = _metric_family("route_errors_total", "Failures to connect or get a response.", "app", "route", "stage")
    for route in routes:
        for family, counts in ((responses, route.response_counts), (errors, route.error_counts)):
            for label, count in counts.items():
                family.add_metric([route.app, route.route, label], count)
    yield from (responses, errors)

    durations = HistogramMetricFamily(
        "hostd_route_response_duration_seconds", "Time until the app's response headers.", labels=["app", "route"]
    )
    for route in routes:
        if route.latency_counts:
            durations.add_metric([route.app, route.route], *histogram.to_prometheus(route.latency_counts))
    yield durations


def _add_pressure(
    family: CounterMetricFamily | GaugeMetricFamily, pressure: Mapping[str, Pressure], *labels: str
) -> None:
    for resource, stall in pressure.items():
        family.add_metric([*labels, resource, "some"], stall.some_s)
        family.add_metric([*labels, resource, "full"], stall.full_s)
