"""Endpoint for the log of an app."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager

from starlette.responses import Response

from controller.api.routing import ApiRequest, EndpointGroup
from controller.apps import logs
from controller.auth.permissions import Permission
from discovery.wire.errors import Invalid
from discovery.wire.http.server import send_events
from hostd.types import LogLine, LogSearch

LINES_QUERY = {"follow": "keep streaming new lines", "lines": "start with at most this many of the most recent lines"}
_LOG_QUERY = LINES_QUERY | {
    "type": "show only this process type",
    "job": "show only this job",
    "search": "show one page of stored lines: a `hostd.types.LogSearch`, as JSON",
}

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
        return await send_events(http, client.log(job.spec.id, follow=http.query_flag("follow"), lines=max_lines))
    labels = {"app": request.app.id}
    if "type" in http.query:
        labels["type"] = http.query["type"]
    if "search" in http.query:
        search = LogSearch.from_json(http.query["search"])
        return await send_events(http, logs.search_page(request.backend.hosts, labels, search))
    async with open_log(request, labels) as lines:
        return await send_events(http, lines)


@asynccontextmanager
async def open_log(
    request: ApiRequest[None], labels: Mapping[str, str], *, prefix: str = ""
) -> AsyncIterator[AsyncIterator[LogLine]]:
    """Open the merged log of the jobs with these labels, as the request's `LINES_QUERY` parameters select."""
    hosts, max_lines = request.backend.hosts, _max_lines(request)
    if request.http.query_flag("follow"):
        async with logs.follow(hosts, labels, max_lines, prefix) as stream:
            yield stream
    else:
        async with aclosing(logs.history(hosts, labels, max_lines, prefix)) as stream:
            yield stream


def _max_lines(request: ApiRequest[None]) -> int | None:
    line_count = request.http.query_int("lines", -1, low=-1, high=1_000_000)
    return None if line_count < 0 else line_count
