"""Merge an app's logs from all hosts into one stream.

Stored lines are sorted by time. Followed lines are delivered as they arrive, in order for each host. An unreachable
host is omitted from the stored lines, and is retried while following.
"""

from __future__ import annotations

import asyncio
import logging
import statistics
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from controller.scheduler.hosts import HostTracker, TrackedHost
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.types import LogLine, LogSearch

log = logging.getLogger(__name__)
_QUEUED_LINES_MAX = 1000
_HOST_TIMEOUT_S = 3.0
_FUTURE_TOLERANCE_S = 10.0
_HOST_POLL_INTERVAL_S = 2.0


def missing_node_warning(node: str) -> LogLine:
    """Return a warning that a node's lines are missing. The line has no job ID."""
    text = f"Warning: node {node} is not responding, so its log lines are missing. Run `hostd doctor`."
    return LogLine(job_id="", sequence=0, timestamp=clock.now_s(), stream=0, text=text)


def merge(sources: Sequence[tuple[float, Sequence[LogLine]]]) -> list[LogLine]:
    """Sort the lines of several hosts by time. Each source includes the current wall clock time of its host.

    Timestamps are adjusted to the median clock. A line that is in the future both with and without the adjustment was
    written before its host's clock was changed. It is placed directly after the previous line of its job.
    """
    now_s = statistics.median_low([time_s for time_s, _ in sources] or [0.0])
    sortable_lines: list[tuple[float, LogLine]] = []
    for time_s, lines in sources:
        skew_s = time_s - now_s if abs(time_s - now_s) > _HOST_TIMEOUT_S else 0.0
        latest_timestamps: dict[str, float] = {}
        for line in lines:
            candidates = (line.timestamp - skew_s, line.timestamp)
            timestamp = next((value for value in candidates if value <= now_s + _FUTURE_TOLERANCE_S), 0.0)
            latest_timestamps[line.job_id] = max(timestamp, latest_timestamps.get(line.job_id, 0.0))
            sortable_lines.append((latest_timestamps[line.job_id], line))
    return [line for _, line in sorted(sortable_lines, key=lambda pair: pair[0])]


async def history(hosts: HostTracker, labels: Mapping[str, str], lines: int | None, prefix: str = "") -> list[LogLine]:
    """Return a warning for each missing node, then the last `lines` lines (all if `None`), oldest first.

    `prefix` is that of `hostd.client.HostClient.logs`.
    """
    missing_nodes = hosts.down_nodes()

    async def read(host: TrackedHost) -> tuple[float, list[LogLine]] | None:
        try:
            # This also detects a dead host before its lease expires.
            time_s = await host.client.time_s(timeout_s=_HOST_TIMEOUT_S)
            return time_s, [line async for line in host.client.logs(labels, lines=lines, prefix=prefix)]
        except ServiceError as error:
            log.warning("failed to read the log from host %s: %s", host.id, error.message)
            missing_nodes.append(host.id)
            return None

    merged_lines = merge([source for source in await asyncio.gather(*map(read, list(hosts.by_id.values()))) if source])
    tail = merged_lines if lines is None else merged_lines[len(merged_lines) - min(lines, len(merged_lines)) :]
    return [*map(missing_node_warning, sorted(missing_nodes)), *tail]


async def search_page(hosts: HostTracker, labels: Mapping[str, str], search: LogSearch) -> AsyncIterator[list[LogLine]]:
    """Yield one batch: a warning for each missing node, then the page that `search` selects, oldest first."""
    missing_nodes = hosts.down_nodes()
    matches: list[LogLine] = []

    async def read(host: TrackedHost) -> None:
        try:
            await host.client.time_s(timeout_s=_HOST_TIMEOUT_S)  # Detect a dead host before its lease expires.
            matches.extend([line async for line in host.client.search_logs(labels, search)])
        except ServiceError as error:
            log.warning("failed to search the log on host %s: %s", host.id, error.message)
            missing_nodes.append(host.id)

    await asyncio.gather(*map(read, list(hosts.by_id.values())))
    yield [*map(missing_node_warning, sorted(missing_nodes)), *search.page_of(matches)]


@asynccontextmanager
async def follow(
    hosts: HostTracker, labels: Mapping[str, str], lines: int | None, prefix: str = ""
) -> AsyncIterator[AsyncIterator[LogLine]]:
    """Open an endless stream of stored and new lines, including those of jobs and hosts that appear later."""
    queue: asyncio.Queue[LogLine] = asyncio.Queue(_QUEUED_LINES_MAX)
    async with asyncio.TaskGroup() as group:
        follower = group.create_task(_follow_hosts(hosts, labels, lines, prefix, queue, group))
        try:
            yield _drain(queue)
        finally:
            follower.cancel()


async def _drain(queue: asyncio.Queue[LogLine]) -> AsyncIterator[LogLine]:
    while True:
        yield await queue.get()


async def _follow_hosts(
    hosts: HostTracker,
    labels: Mapping[str, str],
    lines: int | None,
    prefix: str,
    queue: asyncio.Queue[LogLine],
    group: asyncio.TaskGroup,
) -> None:
    """Follow the log of every host. Request stored lines only on the first connection to each host."""
    tasks: dict[str, asyncio.Task[None]] = {}
    down_nodes: list[str] = []
    try:
        while True:
            version = hosts.notifier.version
            reported_nodes, down_nodes = down_nodes, hosts.down_nodes()
            for id in down_nodes:
                if id not in reported_nodes:
                    await queue.put(missing_node_warning(id))
            for id, host in hosts.by_id.items():
                if id not in tasks or tasks[id].done():
                    stream = host.client.logs(labels, follow=True, lines=0 if id in tasks else lines, prefix=prefix)
                    tasks[id] = group.create_task(_follow_host(host, stream, queue))
            await hosts.notifier.wait(version, _HOST_POLL_INTERVAL_S)
            await asyncio.sleep(0.5)
    finally:
        for task in tasks.values():
            task.cancel()


async def _follow_host(host: TrackedHost, stream: AsyncIterator[LogLine], queue: asyncio.Queue[LogLine]) -> None:
    try:
        async for line in stream:
            await queue.put(line)
    except ServiceError as error:
        log.warning("failed to follow the log of host %s: %s", host.id, error.message)
