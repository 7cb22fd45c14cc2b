"""The resource usage of jobs, routes and nodes."""

from __future__ import annotations

import operator

import msgspec

from discovery.wire import histogram
from discovery.wire.histogram import LatencyCounts
from hostd.types.limits import memory_reserve_bytes


class Pressure(msgspec.Struct, frozen=True, kw_only=True):
    """Total time during which some tasks, or all tasks, were stalled (the kernel's pressure stall information, PSI)."""

    some_s: float
    full_s: float


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """A job's current and cumulative resource usage. A value is 0 if the kernel does not report it.

    `memory_bytes` excludes page cache that can be reclaimed immediately. `refused_fork_count` counts the processes and
    threads that the PID limit prevented.
    """

    memory_bytes: int = 0
    cpu_s: float = 0.0
    cpu_throttled_s: float = 0.0
    pids: int = 0
    io_read_bytes: int = 0
    io_write_bytes: int = 0
    io_read_ops: int = 0
    io_write_ops: int = 0
    oom_kill_count: int = msgspec.field(default=0, name="oom_kills")
    refused_fork_count: int = msgspec.field(default=0, name="forks_refused")


class JobStats(msgspec.Struct, frozen=True, kw_only=True):
    """A sample of one running job. `network_*` are its veth's counters, and `log_bytes` is its total output.

    `anon_memory_bytes` is its memory without any page cache, which a second such job would need too.
    """

    id: str
    usage: Usage
    memory_limit_bytes: int
    pids_limit: int
    started_at: float = 0.0
    restarts: int = 0
    network_received_bytes: int = 0
    network_sent_bytes: int = 0
    log_bytes: int = 0
    log_dropped_bytes: int = 0
    temp_disk_bytes: int = 0
    temp_disk_limit_bytes: int = 0
    anon_memory_bytes: int | msgspec.UnsetType = msgspec.UNSET
    pressure: dict[str, Pressure] = {}


class NodeStats(msgspec.Struct, frozen=True, kw_only=True):
    """A sample of the node. `cpu_s` is the busy time of all cores since boot."""

    cpus: int
    cpu_s: float
    memory_bytes: int
    memory_available_bytes: int
    disk_bytes: int
    disk_free_bytes: int
    netns_pool_size: int
    netns_pool_target_size: int
    hostd_memory_bytes: int
    hostd_cpu_s: float
    spawner_memory_bytes: int
    spawner_cpu_s: float
    pressure: dict[str, Pressure] = {}
    swap_bytes: int | msgspec.UnsetType = msgspec.UNSET

    @property
    def memory_spare_bytes(self) -> int:
        """The available memory beyond the node's reserve. It can be negative."""
        return self.memory_available_bytes - memory_reserve_bytes(self.memory_bytes)


class RouteStats(msgspec.Struct, frozen=True, kw_only=True):
    """One route's traffic through a host's router, since that router started. `app` is the app's name.

    A connection on a TCP route counts as a request. `response_counts` are by status class, such as `5xx`.
    `error_counts` are by the stage that failed, `connect` or `response`. `response_time_s` is the moving average of the
    time until the response's headers, over about 1024 requests.
    """

    app: str
    route: str
    request_count: int
    active_count: int
    response_counts: dict[str, int]
    error_counts: dict[str, int]
    received_bytes: int
    sent_bytes: int
    response_time_s: float | None
    app_id: str = ""
    route_id: str = ""
    latency_counts: LatencyCounts = ()


SAMPLE_INTERVAL_S = 10
HISTORY_POINT_COUNTS = {SAMPLE_INTERVAL_S: 366, 300: 289, 3600: 721}
"""The periods that a node keeps, by their length in seconds: a little more than an hour, a day and 30 days."""
HISTORY_DELAY_S = SAMPLE_INTERVAL_S + 2
"""The time until a moment has been sampled and stored."""
NODE_SERIES = ""
"""The series of the node as a whole. Every other series is named by an app's ID."""


class UsageSums(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an app or a node used during `duration_ms`. The sums of consecutive periods can be added.

    `error_count` counts 5xx responses. `latency_ms` is the total of `timed_request_count` requests, estimated from
    `RouteStats.response_time_s`. `memory_byte_s` is memory multiplied by time.
    """

    duration_ms: int = 0
    request_count: int = 0
    error_count: int = 0
    timed_request_count: int = 0
    latency_ms: int = 0
    cpu_us: int = 0
    memory_byte_s: int = 0
    latency_counts: LatencyCounts = ()

    def __add__(self, other: UsageSums) -> UsageSums:
        sums = UsageSums(*map(operator.add, self.scalars(), other.scalars()))
        return msgspec.structs.replace(sums, latency_counts=histogram.add((self.latency_counts, other.latency_counts)))

    def scalars(self) -> tuple[int, ...]:
        """Return all fields but the histogram."""
        return msgspec.structs.astuple(self)[:-1]


class UsageReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's last sample and running totals, by series. A total lasts while hostd runs the app's jobs or routes."""

    node: NodeStats
    latest: dict[str, UsageSums]
    totals: dict[str, UsageSums]


class Stats(msgspec.Struct, frozen=True, kw_only=True):
    """A sample of the node and its jobs, taken at `timestamp` (Unix time). Rates are computed from two samples."""

    timestamp: float
    node: NodeStats
    jobs: tuple[JobStats, ...]
