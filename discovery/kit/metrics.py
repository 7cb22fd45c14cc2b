"""The outcomes of background tasks as Prometheus metrics."""

from __future__ import annotations

from prometheus_client.core import CounterMetricFamily, Metric

from discovery.kit.health import TaskHealth


def task_metrics(prefix: str, health: TaskHealth) -> list[Metric]:
    """Return the current counts of every task. Call this on the event loop."""
    passes = CounterMetricFamily(f"{prefix}_task_passes_total", "Passes of a background task.", labels=["task"])
    failures = CounterMetricFamily(f"{prefix}_task_failures_total", "Passes that raised an error.", labels=["task"])
    for task, pass_count in sorted(health.pass_counts.items()):
        passes.add_metric([task], pass_count)
        failures.add_metric([task], health.failure_counts[task])
    return [passes, failures]
