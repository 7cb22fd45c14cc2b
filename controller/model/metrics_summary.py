"""Summarize a series in words and units. All functions are pure."""

from __future__ import annotations

from statistics import fmean
from typing import NamedTuple

from controller.model.metrics import MetricSeries

_METRICS = (
    ("Requests", "requests_per_s", 1, "/s"),
    ("Errors", "errors_per_s", 1, "/s"),
    ("Latency", "latency_ms", 1, " ms"),
    ("CPU", "cpu_cores", 100, "%"),
    ("Memory", "memory_bytes", 2**-20, " MiB"),
)


class MetricSummary(NamedTuple):
    """One metric for display. `values` are in `unit`."""

    title: str
    unit: str
    values: list[float | None]
    latest: str
    average: str
    peak: str


def summarize(series: MetricSeries) -> list[MetricSummary]:
    """Summarize each metric. The average latency is weighted by requests."""
    summaries = []
    for title, field, factor, unit in _METRICS:
        values = [None if value is None else round(value * factor, 4) for value in getattr(series, field)]
        known = {index: value for index, value in enumerate(values) if value is not None}
        weights = [series.requests_per_s[index] or 0 if field == "latency_ms" else 1 for index in known]
        average = fmean(known.values(), weights) if any(weights) else None
        figures = (values[-1], average, max(known.values(), default=None))
        summaries.append(MetricSummary(title, unit, values, *(_format(figure, unit) for figure in figures)))
    return summaries


def _format(value: float | None, unit: str) -> str:
    if value is None:
        return "-"
    if 0 < value < 0.01:
        return f"<0.01{unit}"
    return f"{value:,.0f}{unit}" if value >= 100 else f"{round(value, 2):.3g}{unit}"
