"""Endpoint for the log of an app."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractContextManager, aclosing, asynccontextmanager, nullcontext

from starlette.responses import Response

from controller.model.permissions import Permission
from controller.server import logs
from controller.server.api.routing import ApiRequest, EndpointGroup
from discovery.wire.errors import Invalid
from discovery.wire.http.server import send_events
from hostd.types import LogLine, LogSearch

LINES_QUERY = {"follow": "keep streaming new lines", "lines": "start with at most this many of the most recent lines"}
_LOG_QUERY = LINES_QUERY | {
    "type": "show only this process type",
    "job": "show only this job",
    "search": "show one page of stored lines: a `hostd.types.LogSearch`, as JSON",
}
_JOBS_PER_SLOT = 50
_SLOTS_PER_LOG_MAX = 8
_SLOTS_PER_SEARCH = 4  # A page can take 16 MB.

endpoints = EndpointGroup()


@endpoints.add("GET", "/apps/{app}/log", Permission.LOG_READ, query=_LOG_QUERY, event_type=LogLine)
async def stream_log(request: ApiRequest[None]) -> Response:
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
            return await send_events(http, lines)
    labels = {"app": request.app.id}
    if "type" in http.query:
        labels["type"] = http.query["type"]
    if "search" in http.query:
        search = LogSearch.from_json(http.query["search"])
        with _log_buffer(request, _SLOTS_PER_SEARCH):
            pages = logs.search_page(request.backend.hosts, labels, search)
            return await send_events(http, (line async for page in pages for line in page))
    async with open_log(request, labels) as lines:
        return await send_events(http, lines)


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
