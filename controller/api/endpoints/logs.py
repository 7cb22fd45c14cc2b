"""Endpoint for the log of an app."""

from __future__ import annotations

from collections.abc import AsyncIterator

from starlette.responses import Response

from controller.api.routing import ApiRequest, EndpointGroup
from controller.apps import logs
from controller.auth.permissions import Permission
from discovery.wire.http.server import send_events
from hostd.types import LogLine

_LOG_QUERY = {
    "follow": "keep streaming new lines",
    "lines": "start with at most this many of the most recent lines",
    "type": "show only this process type",
    "job": "show only this job",
}

endpoints = EndpointGroup()


@endpoints.add("GET", "/apps/{app}/log", Permission.LOG_READ, query=_LOG_QUERY, event_type=LogLine)
async def stream_log(request: ApiRequest[None]) -> Response:
    """Stream an app's log."""
    http, hosts = request.http, request.backend.hosts
    is_following = http.query_flag("follow")
    line_count = http.query_int("lines", -1, low=-1, high=1_000_000)
    max_lines = None if line_count < 0 else line_count
    if job_id := http.query.get("job"):
        job = await request.backend.jobs.find(request.app, job_id)
        client = hosts.host_of(job.spec.id).client
        return await send_events(http, client.log(job.spec.id, follow=is_following, lines=max_lines))
    labels = {"app": request.app.id}
    if "type" in http.query:
        labels["type"] = http.query["type"]
    if is_following:
        async with logs.follow(hosts, labels, max_lines) as stream:
            return await send_events(http, stream)
    return await send_events(http, _iterate(await logs.history(hosts, labels, max_lines)))


async def _iterate(lines: list[LogLine]) -> AsyncIterator[LogLine]:
    for line in lines:
        yield line
