"""Merges an app's logs from all hosts into one stream.

History is sorted by time; followed lines come as they arrive, in order for each host. A host that cannot be reached is
missing from history; while following, it is asked again. Called by `api`.
"""

from __future__ import annotations

import asyncio
import logging
import statistics
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from controller.scheduler.hosts import Host, Hosts
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.types import LogLine

log = logging.getLogger(__name__)
_QUEUE_MAX = 1000
_ANSWER_S = 3.0
_FUTURE_S = 10.0
_LOOK_FOR_HOSTS_S = 2.0


def missing_notice(node: str) -> LogLine:
    """Return the notice that a node's lines are missing. A notice belongs to no job."""
    text = f"Warning: node {node} does not answer, so its log lines are missing. See `hostd doctor`."
    return LogLine(job_id="", sequence=0, at=clock.now_s(), stream=0, text=text)


def merge(sources: Sequence[tuple[float, Sequence[LogLine]]]) -> list[LogLine]:
    """Order the lines of several hosts, each given with that host's wall clock at about the same moment.

    Times are shifted to the median clock. A line that would be in the future either way was written under a clock that
    has since been changed. It stays directly behind the previous line of its job.
    """
    now_s = statistics.median_low([time_s for time_s, _ in sources] or [0.0])
    keyed: list[tuple[float, LogLine]] = []
    for time_s, lines in sources:
        skew_s = time_s - now_s if abs(time_s - now_s) > _ANSWER_S else 0.0
        latest: dict[str, float] = {}
        for line in lines:
            at = next((at for at in (line.at - skew_s, line.at) if at <= now_s + _FUTURE_S), 0.0)
            latest[line.job_id] = max(at, latest.get(line.job_id, 0.0))
            keyed.append((latest[line.job_id], line))
    return [line for _, line in sorted(keyed, key=lambda pair: pair[0])]


async def history(hosts: Hosts, labels: Mapping[str, str], lines: int | None) -> list[LogLine]:
    """Return a notice for each missing node, then the last `lines` (all if `None`) of the jobs, oldest first."""
    missing = hosts.down_nodes()

    async def read(host: Host) -> tuple[float, list[LogLine]] | None:
        try:
            time_s = await host.client.time_s(timeout_s=_ANSWER_S)  # also finds a dead host before its lease expires
            return time_s, [line async for line in host.client.logs(labels, lines=lines)]
        except ServiceError as error:
            log.warning("no log from host %s: %s", host.id, error.message)
            missing.append(host.id)
            return None

    found = merge([each for each in await asyncio.gather(*map(read, list(hosts.all.values()))) if each])
    tail = found if lines is None else found[len(found) - min(lines, len(found)) :]
    return [*map(missing_notice, sorted(missing)), *tail]


@asynccontextmanager
async def following(
    hosts: Hosts, labels: Mapping[str, str], lines: int | None
) -> AsyncIterator[AsyncIterator[LogLine]]:
    """Open a stream of history and new lines, also from later jobs and hosts; it never ends."""
    queue: asyncio.Queue[LogLine] = asyncio.Queue(_QUEUE_MAX)
    async with asyncio.TaskGroup() as group:
        joiner = group.create_task(_join(hosts, labels, lines, queue, group))
        try:
            yield _drain(queue)
        finally:
            joiner.cancel()


async def _drain(queue: asyncio.Queue[LogLine]) -> AsyncIterator[LogLine]:
    while True:
        yield await queue.get()


async def _join(
    hosts: Hosts,
    labels: Mapping[str, str],
    lines: int | None,
    queue: asyncio.Queue[LogLine],
    group: asyncio.TaskGroup,
) -> None:
    """Follow every host, the ones that are there with history, later ones without."""
    tasks: dict[str, asyncio.Task[None]] = {}
    down: list[str] = []
    try:
        while True:
            seen = hosts.bell.count
            reported, down = down, hosts.down_nodes()
            for id in down:
                if id not in reported:
                    await queue.put(missing_notice(id))
            for id, host in hosts.all.items():
                if id not in tasks or tasks[id].done():
                    tasks[id] = group.create_task(_pour(host, labels, lines if id not in tasks else 0, queue))
            await hosts.bell.wait(seen, _LOOK_FOR_HOSTS_S)
            await asyncio.sleep(0.5)
    finally:
        for task in tasks.values():
            task.cancel()


async def _pour(host: Host, labels: Mapping[str, str], lines: int | None, queue: asyncio.Queue[LogLine]) -> None:
    try:
        async for line in host.client.logs(labels, is_following=True, lines=lines):
            await queue.put(line)
    except ServiceError as error:
        log.warning("log of host %s: %s", host.id, error.message)
