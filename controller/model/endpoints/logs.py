"""Endpoint for the log of an app."""

from __future__ import annotations

from controller.model.endpoints.base import StreamEndpoint, UrlPath
from controller.model.permissions import Permission
from hostd.types.logs import LogLine

LINES_QUERY = {
    "follow": "keep streaming new lines",
    "lines": "start with at most this many of the most recent lines",
    "since_ms": "show only lines written at or after this time, in milliseconds since the epoch",
    "until_ms": "show only lines written before this time",
}
_LOG_QUERY = LINES_QUERY | {
    "type": "show only this process type",
    "job": "show only this job",
    "search": "show one page of stored lines: a `hostd.types.logs.LogSearch`, as JSON",
}

STREAM_LOG = StreamEndpoint(
    "GET", UrlPath[str]("/apps/{app}/log"), Permission.LOG_READ, event=LogLine, query=_LOG_QUERY
)
