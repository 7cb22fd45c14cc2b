"""Handler for the log of an app."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractContextManager, aclosing, asynccontextmanager, nullcontext

from controller.model.endpoints.logs import LINES_QUERY, STREAM_LOG
from controller.server import logs
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from discovery.wire.errors import Invalid
from hostd.types import LogLine, LogSearch

_JOBS_PER_SLOT = 50
_SLOTS_PER_LOG_MAX = 8
_SLOTS_PER_SEARCH = 4  # A page can take 16 MB.

endpoints = EndpointGroup()


@endpoints.add(STREAM_LOG)
async def stream_log(request: ApiRequest[None]) -> SentEvents[LogLine]:
    """Stream an app's log."""
    http, max_lines = request.http, _max_lines(request)
    if "search" in http.query and http.query.keys() & {"job", *LINES_QUERY}:
        raise Invalid("search cannot be combined with job, lines or follow", hint="use its fields job_id and limit")
    if job_id := http.query.get("job"):
        job = await request.backend.jobs.find(request.app, job_id)
        client = request.backend.hosts.host_of(job.spec.id).client
        with _log_buffer(request) as buffer_bytes:
            lines = client.log(
                job.spec.id, follow=http.query_flag("follow"), lines=max_lines, buffer_bytes=buffer_bytes
            )
            return await request.send_events(lines)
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
    hosts, max_lines = request.backend.hosts, _max_lines(request)
    slot_count = min(1 + len(hosts.jobs_of(labels["app"])) // _JOBS_PER_SLOT, _SLOTS_PER_LOG_MAX)
    with _log_buffer(request, slot_count) as buffer_bytes:
        if request.http.query_flag("follow"):
            async with logs.follow(hosts, labels, max_lines, prefix, buffer_bytes) as stream:
                yield stream
        else:
            async with aclosing(logs.history(hosts, labels, max_lines, prefix, buffer_bytes)) as stream:
                yield stream


def _log_buffer(request: ApiRequest[None], slot_count: int = 1) -> AbstractContextManager[int]:
    return request.flow.log_buffer(slot_count) if request.flow else nullcontext(0)


def _max_lines(request: ApiRequest[None]) -> int | None:
    line_count = request.http.query_int("lines", -1, low=-1, high=1_000_000)
    return None if line_count < 0 else line_count
