"""Summarize a series in words and units. All functions are pure."""

from __future__ import annotations

from statistics import fmean
from typing import NamedTuple

from controller.model.metrics import MetricSeries


class MetricSummary(NamedTuple):
    """One line of a chart. `values` are in `unit`. `label` tells apart the lines that share a `title`."""

    title: str
    label: str
    unit: str
    values: list[float | None]
    latest: str
    overall: str
    peak: str


def summarize(series: MetricSeries) -> list[MetricSummary]:
    """Summarize each metric. The overall figure is the average, or the percentile of all responses in the range."""
    return [
        _averaged("Requests", "/s", series.requests_per_s),
        _averaged("Errors", "/s", series.errors_per_s),
        *_latencies(series),
        _averaged("CPU", "%", series.cpu_cores, 100),
        _averaged("Memory", " MiB", series.memory_bytes, 2**-20),
    ]


def _latencies(series: MetricSeries) -> list[MetricSummary]:
    return [
        _summary("Latency", name, " ms", percentile.values_ms, percentile.overall_ms)
        for name, percentile in series.latency_percentiles.items()
    ]


def _averaged(title: str, unit: str, values: list[float | None], factor: float = 1) -> MetricSummary:
    scaled = [None if value is None else round(value * factor, 4) for value in values]
    known = [value for value in scaled if value is not None]
    return _summary(title, "", unit, scaled, fmean(known) if known else None)


def _summary(title: str, label: str, unit: str, values: list[float | None], overall: float | None) -> MetricSummary:
    # A percentile is estimated within its bucket, so the overall one can exceed that of every period.
    peak = max((value for value in (*values, overall) if value is not None), default=None)
    return MetricSummary(title, label, unit, values, *(_format(figure, unit) for figure in (values[-1], overall, peak)))


def _format(value: float | None, unit: str) -> str:
    if value is None:
        return "-"
    if 0 < value < 0.01:
        return f"<0.01{unit}"
    return f"{value:,.0f}{unit}" if value >= 100 else f"{round(value, 2):.3g}{unit}"
