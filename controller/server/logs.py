"""Merge an app's logs from all hosts into one stream.

Stored lines are merged by time. Followed lines are delivered as they arrive, in order for each host. An unreachable
host is omitted from the stored lines, and is retried while following. Memory does not depend on the size of a log.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import statistics
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager

from controller.state.fleet.hosts import HostTracker, TrackedHost
from discovery import clock
from discovery.wire.errors import ServiceError
from hostd.types.logs import ALL_TIME, LogLine, LogPeriod, LogSearch, LogTail

log = logging.getLogger(__name__)
_QUEUED_LINES_MAX = 4  # A line can have 1 MiB.
_HOST_TIMEOUT_S = 3.0
_FUTURE_TOLERANCE_S = 10.0
_HOST_POLL_INTERVAL_S = 2.0


def missing_node_warning(node: str) -> LogLine:
    """Return a warning that a node's lines are missing. The line has no job ID."""
    text = f"Warning: node {node} is not responding, so its log lines are missing. Run `hostd doctor`."
    return LogLine(job_id="", sequence=0, timestamp=clock.now_s(), stream=0, text=text)


async def merge(sources: Sequence[tuple[float, AsyncIterator[LogLine]]]) -> AsyncGenerator[LogLine, None]:
    """Merge the sorted streams of several hosts, holding one line of each. A source includes its host's current time.

    Timestamps are adjusted to the median clock. A line that is in the future both with and without the adjustment was
    written before its host's clock was changed. It is placed directly after the previous line of its host.
    """
    now_s = statistics.median_low([time_s for time_s, _ in sources] or [0.0])
    heads: list[tuple[float, int, LogLine]] = []

    async def advance(index: int) -> None:
        time_s, lines = sources[index]
        if line := await anext(lines, None):
            skew_s = time_s - now_s if abs(time_s - now_s) > _HOST_TIMEOUT_S else 0.0
            candidates = (line.timestamp - skew_s, line.timestamp)
            timestamp = next((value for value in candidates if value <= now_s + _FUTURE_TOLERANCE_S), 0.0)
            heapq.heappush(heads, (timestamp, index, line))

    for index in range(len(sources)):
        await advance(index)
    while heads:
        _, index, line = heapq.heappop(heads)
        yield line
        await advance(index)


async def history(
    hosts: HostTracker,
    labels: Mapping[str, str],
    lines: int | None,
    prefix: str = "",
    buffer_bytes: int = 0,
    period: LogPeriod = ALL_TIME,
) -> AsyncGenerator[LogLine, None]:
    """Yield a warning for each missing node, then the last `lines` lines (all if `None`), oldest first.

    The warning for a node that fails midway comes last. See `HostClient.logs` for `prefix` and `buffer_bytes`.
    """
    missing_nodes = hosts.down_nodes()
    times_s: dict[str, float] = {}
    tracked_hosts = list(hosts.by_id.values())

    @contextmanager
    def noting_failure(host: TrackedHost) -> Iterator[None]:
        try:
            yield
        except ServiceError as error:
            log.warning("failed to read the log from host %s: %s", host.id, error.message)
            missing_nodes.append(host.id)

    async def read_clock(host: TrackedHost) -> None:
        with noting_failure(host):  # This also detects a dead host before its lease expires.
            times_s[host.id] = await host.client.time_s(timeout_s=_HOST_TIMEOUT_S)

    async def read(host: TrackedHost) -> AsyncGenerator[LogLine, None]:
        with noting_failure(host):
            async with aclosing(
                host.client.logs(labels, lines=lines, prefix=prefix, buffer_bytes=buffer_bytes, period=period)
            ) as stream:
                async for line in stream:
                    yield line

    await asyncio.gather(*map(read_clock, tracked_hosts))
    for node in sorted(missing_nodes):
        yield missing_node_warning(node)
    missing_nodes.clear()
    sources = [(times_s[host.id], read(host)) for host in tracked_hosts if host.id in times_s]
    tail = LogTail(lines or 0)
    async with AsyncExitStack() as stack:
        stack.callback(tail.close)
        for _, source in sources:
            stack.push_async_callback(source.aclose)
        async for line in await stack.enter_async_context(aclosing(merge(sources))):
            if lines is None:
                yield line
            else:
                tail.append(line)
        for line in (*tail, *map(missing_node_warning, missing_nodes)):
            yield line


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
    hosts: HostTracker,
    labels: Mapping[str, str],
    lines: int | None,
    prefix: str = "",
    buffer_bytes: int = 0,
    period: LogPeriod = ALL_TIME,
) -> AsyncIterator[AsyncIterator[LogLine]]:
    """Open an endless stream of stored and new lines, including those of jobs and hosts that appear later."""
    queue: asyncio.Queue[LogLine] = asyncio.Queue(_QUEUED_LINES_MAX)
    async with asyncio.TaskGroup() as group:
        follower = group.create_task(
            _follow_hosts(hosts, labels, lines, prefix, buffer_bytes, period, queue=queue, group=group)
        )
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
    buffer_bytes: int,
    period: LogPeriod,
    *,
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
                    stream = host.client.logs(
                        labels,
                        follow=True,
                        lines=0 if id in tasks else lines,
                        prefix=prefix,
                        buffer_bytes=buffer_bytes,
                        period=period,
                    )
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
