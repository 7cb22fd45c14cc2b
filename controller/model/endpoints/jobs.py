"""Endpoints for the jobs of an app."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, StreamEndpoint, UrlPath, WebSocketEndpoint
from controller.model.jobs import AppJob, NewJob
from controller.model.permissions import Permission
from hostd.types.files import RetainedFiles

_ATTACH_QUERY = {"logs": "first replay the output that the job has written so far"}
_EXEC_QUERY = {"profile": "load the environment that the app's buildpack prepared"}

LIST_JOBS = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/jobs"),
    Permission.JOB_LIST,
    response=list[AppJob],
    query={"all": "include jobs that have ended"},
)
RUN_JOB = JsonEndpoint("POST", UrlPath[str]("/apps/{app}/jobs"), Permission.JOB_RUN, body=NewJob, response=AppJob)
GET_JOB = JsonEndpoint("GET", UrlPath[str, str]("/apps/{app}/jobs/{job}"), Permission.JOB_READ, response=AppJob)
STOP_JOB = JsonEndpoint("DELETE", UrlPath[str, str]("/apps/{app}/jobs/{job}"), Permission.JOB_STOP)
ATTACH_JOB = WebSocketEndpoint(
    UrlPath[str, str]("/apps/{app}/jobs/{job}/attach"), Permission.JOB_ATTACH, query=_ATTACH_QUERY
)
EXEC_IN_JOB = WebSocketEndpoint(
    UrlPath[str, str]("/apps/{app}/jobs/{job}/exec"), Permission.JOB_EXEC, query=_EXEC_QUERY
)
WATCH_JOB = StreamEndpoint("GET", UrlPath[str, str]("/apps/{app}/jobs/{job}/wait"), Permission.JOB_WATCH, event=AppJob)
LIST_RETAINED_FILES = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/retained-files"), Permission.JOB_EXEC, response=list[RetainedFiles]
)
DOWNLOAD_RETAINED_FILES = WebSocketEndpoint(
    UrlPath[str, str]("/apps/{app}/retained-files/{ended_job}"),
    Permission.JOB_EXEC,
    query={"path": "the absolute path of a file or a directory in the job"},
)
