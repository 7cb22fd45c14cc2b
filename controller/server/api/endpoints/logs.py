"""Handler for the log of an app."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractContextManager, aclosing, asynccontextmanager, nullcontext

from controller.model.endpoints.logs import LINES_QUERY, STREAM_LOG
from controller.server import logs
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from discovery.wire.errors import Invalid
from hostd import cluster_version
from hostd.types.logs import LogLine, LogPeriod, LogSearch

_JOBS_PER_SLOT = 50
_SLOTS_PER_LOG_MAX = 8
_SLOTS_PER_SEARCH = 4  # A page can take 16 MB.

endpoints = EndpointGroup()


@endpoints.add(STREAM_LOG)
async def stream_log(request: ApiRequest[None]) -> SentEvents[LogLine]:
    """Stream an app's log."""
    http, max_lines = request.http, _max_lines(request)
    if "search" in http.query and http.query.keys() & {"job", *LINES_QUERY}:
        raise Invalid("search can be combined only with type", hint="use its fields, such as job_id and limit")
    if job_id := http.query.get("job"):
        job = await request.backend.jobs.find(request.app, job_id)
        client, period = request.backend.hosts.host_of(job.spec.id).client, await _period(request)
        with _log_buffer(request) as buffer_bytes:
            lines = client.log(
                job.spec.id, follow=http.query_flag("follow"), lines=max_lines, buffer_bytes=buffer_bytes, period=period
            )
            return await request.send_events(_within(period, lines))
    labels = {"app": request.app.id}
    if "type" in http.query:
        labels["type"] = http.query["type"]
    if "search" in http.query:
        search = LogSearch.from_json(http.query["search"])
        with _log_buffer(request, _SLOTS_PER_SEARCH):
            pages = logs.search_page(request.backend.hosts, labels, search)
            return await request.send_events(line async for page in pages for line in page)
    async with open_log(request, labels) as lines:
        return await request.send_events(lines)


@asynccontextmanager
async def open_log(
    request: ApiRequest[None], labels: Mapping[str, str], *, prefix: str = ""
) -> AsyncIterator[AsyncIterator[LogLine]]:
    """Open the merged log of the jobs with these labels, as the request's `LINES_QUERY` parameters select."""
    hosts, max_lines, period = request.backend.hosts, _max_lines(request), await _period(request)
    slot_count = min(1 + len(hosts.jobs_of(labels["app"])) // _JOBS_PER_SLOT, _SLOTS_PER_LOG_MAX)
    with _log_buffer(request, slot_count) as buffer_bytes:
        if request.http.query_flag("follow"):
            async with logs.follow(hosts, labels, max_lines, prefix, buffer_bytes, period) as stream:
                yield _within(period, stream)
        else:
            async with aclosing(logs.history(hosts, labels, max_lines, prefix, buffer_bytes, period)) as stream:
                yield _within(period, stream)


async def _period(request: ApiRequest[None]) -> LogPeriod:
    http = request.http
    period = LogPeriod(http.query_int("since_ms", 0), http.query_int("until_ms", 0))
    if period.until_ms and http.query_flag("follow"):
        raise Invalid("a log that is followed cannot have an end time", hint="omit one of the two")
    if period.until_ms and _max_lines(request) is not None:  # An older node would count from the end of its log.
        await cluster_version.require(
            request.backend.store.raw, cluster_version.RELEASE_1_1, "a line count with an end time"
        )
    return period


def _within(period: LogPeriod, lines: AsyncIterator[LogLine]) -> AsyncIterator[LogLine]:
    """Filter the lines again, because a node of release 1.0.0 ignores the period."""
    return (line async for line in lines if period.includes(line)) if any(period) else lines


def _log_buffer(request: ApiRequest[None], slot_count: int = 1) -> AbstractContextManager[int]:
    return request.flow.log_buffer(slot_count) if request.flow else nullcontext(0)


def _max_lines(request: ApiRequest[None]) -> int | None:
    line_count = request.http.query_int("lines", -1, low=-1, high=1_000_000)
    return None if line_count < 0 else line_count
