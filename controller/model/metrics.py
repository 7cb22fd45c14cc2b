"""The API's types for current usage and its history."""

from __future__ import annotations

import msgspec

RANGES_S = {"15m": 900, "1h": 3600, "6h": 6 * 3600, "24h": 86400, "7d": 7 * 86400, "30d": 30 * 86400}
DEFAULT_RANGE = "1h"
PERCENTILES = {"p50": 50, "p95": 95, "p99": 99}


class CurrentUsage(msgspec.Struct, frozen=True, kw_only=True):
    """Averages over one period. Errors are 5xx responses.

    `latency_percentiles_ms` has `p50`, `p95` and `p99`, and is absent without HTTP responses. `latency_ms` is a moving
    average for older clients.
    """

    requests_per_s: float = 0.0
    errors_per_s: float = 0.0
    latency_ms: float | None = None
    cpu_cores: float = 0.0
    memory_bytes: int = 0
    latency_percentiles_ms: dict[str, float | None] | msgspec.UnsetType = msgspec.UNSET


class ClusterUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The latest sample, by app ID and by node. Apps without jobs or traffic are absent."""

    apps: dict[str, CurrentUsage] = {}
    nodes: dict[str, CurrentUsage] = {}
    missing_nodes: tuple[str, ...] = ()


class DeployMark(msgspec.Struct, frozen=True, kw_only=True):
    """The start of a deployment. `release_number` is 0 if the release has been deleted."""

    timestamp: float
    release_number: int
    reason: str
    status: str


class PercentileSeries(msgspec.Struct, frozen=True, kw_only=True):
    """One latency percentile of each period's responses, and of all responses in the range."""

    values_ms: list[float | None]
    overall_ms: float | None


class MetricSeries(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of `CurrentUsage` over time. Value `i` is for the `step_s` seconds from `start_at + i * step_s`.

    A value is `None` if no node recorded the period, or the app did not exist yet. The share of `missing_nodes`
    is absent from all values. `latency_percentiles` has `p50`, `p95` and `p99`.
    """

    start_at: int
    step_s: int
    requests_per_s: list[float | None]
    errors_per_s: list[float | None]
    latency_ms: list[float | None]
    cpu_cores: list[float | None]
    memory_bytes: list[float | None]
    latency_percentiles: dict[str, PercentileSeries] = {}
    deploys: tuple[DeployMark, ...] = ()
    missing_nodes: tuple[str, ...] = ()
