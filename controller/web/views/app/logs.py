"""The merged log of an app. The nodes search the stored lines, and the browser gets one page at a time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest
from discovery import clock
from discovery.wire.errors import Invalid
from hostd.types.logs import LogKey, LogLine, LogSearch

STREAMS = {"stdout": 1, "stderr": 2, "platform": 0}
LINES_PER_S_MAX = 500
BURST_LINES_MAX = 3000
TYPICAL_LINE_LENGTH = 1000
FLOOD_PAUSE_S = 3.0

pages = PageGroup()


class LogUpdate(msgspec.Struct, omit_defaults=True):
    """Lines for the browser, oldest first. A line without a job ID is a warning."""

    lines: list[LogLine]
    has_more: bool = False
    replaces_all: bool = False
    is_flooded: bool = False


@pages.add("GET", "/apps/{app}/logs", Permission.LOG_READ)
async def show_logs(request: PageRequest) -> Response:
    search, moment = _search_of(request), _key_of(request, "at")
    jobs = await request.api.send(LIST_JOBS(request.app.id, query={"all": "1"}))
    processes = {job.type or "run" for job in jobs} | {request.http.query.get("process", "")}
    job_labels = {job.id: f"{job.type or 'run'}.{job.id[-10:]} ({job.shown_state})" for job in reversed(jobs)}
    return request.render(
        "app/logs.html",
        processes=sorted(processes - {""}),
        jobs={search.job_id: search.job_id} | job_labels if search.job_id else job_labels,
        streams=STREAMS,
        moment=moment,
    )


@pages.add("GET", "/apps/{app}/logs/page", Permission.LOG_READ)
async def get_log_page(request: PageRequest) -> Response:
    search = replace(_search_of(request), since=_key_of(request, "since"), before=_key_of(request, "before"))
    return Response(msgspec.json.encode(await _read_page(request, search)), media_type="application/json")


@pages.add("GET", "/apps/{app}/logs/follow", Permission.LOG_READ, kind="stream")
async def follow_log(request: PageRequest) -> Response:
    return await request.stream(_follow(request, _search_of(request)))


def _search_of(request: PageRequest) -> LogSearch:
    query = request.http.query
    if (stream := query.get("stream", "")) and stream not in STREAMS:
        raise Invalid(f"there is no stream {stream[:40]!r}", hint=f"use one of {', '.join(STREAMS)}")
    search = LogSearch(text=query.get("q", ""), job_id=query.get("job", ""), stream=STREAMS.get(stream))
    return LogSearch.from_json(search.to_json())  # Only decoding checks the lengths.


def _key_of(request: PageRequest, name: str) -> LogKey | None:
    """Parse the query parameter `UNIX_TIME` or `UNIX_TIME_JOB_SEQUENCE`. Raises `Invalid`."""
    if not (text := request.http.query.get(name)):
        return None
    try:
        return msgspec.convert(text.split("_"), LogKey, strict=False)
    except msgspec.ValidationError:
        raise Invalid(f"{name}={text[:60]!r} is not a moment in the log", hint="use seconds since 1970") from None


def _read_lines(request: PageRequest, **query: str) -> AsyncGenerator[LogLine, None]:
    if process := request.http.query.get("process"):
        query["type"] = "" if process == "run" else process  # One-off jobs have no type.
    return request.api.stream(STREAM_LOG(request.app.id, query=query))


def _for_browser(line: LogLine) -> LogLine:
    return replace(line, labels={"type": line.labels.get("type") or "run"})


async def _read_page(request: PageRequest, search: LogSearch) -> LogUpdate:
    lines = [_for_browser(line) async for line in _read_lines(request, search=search.to_json())]
    return LogUpdate(lines, has_more=len(lines) >= search.limit)


async def _follow(request: PageRequest, search: LogSearch) -> AsyncIterator[LogUpdate]:
    """Yield the newest page and then new lines. If they exceed a token bucket, pause and skip to the newest page."""
    while True:
        started_s = clock.monotonic_s()
        page = await _read_page(request, search)
        search_duration_s = clock.monotonic_s() - started_s
        yield replace(page, replaces_all=True)
        sent_keys = {line.key for line in page.lines if line.job_id}
        wanted = replace(search, since=min(sent_keys) if page.has_more else None)
        allowance, refilled_s = float(BURST_LINES_MAX), clock.monotonic_s()
        # The stream starts with stored lines, to cover those that were written since the search.
        async with aclosing(_read_lines(request, follow="1", lines=str(search.limit))) as lines:
            async for line in lines:
                if not line.job_id or (line.key not in sent_keys and wanted.matches(line)):
                    yield LogUpdate([_for_browser(line.shortened())])
                previous_s, refilled_s = refilled_s, clock.monotonic_s()
                allowance = min(BURST_LINES_MAX, allowance + (refilled_s - previous_s) * LINES_PER_S_MAX)
                allowance -= max(1, len(line.text) / TYPICAL_LINE_LENGTH)
                if allowance < 0:
                    break
            else:
                return
        yield LogUpdate([], is_flooded=True)
        await asyncio.sleep(FLOOD_PAUSE_S + 4 * search_duration_s)  # Repeated searches must not keep a node busy.
