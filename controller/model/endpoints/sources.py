"""Endpoints for sources, attempts to deploy, and the settings of projects. Any app of a project stands for it."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, StreamEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.projects import ProjectEdit, ProjectInfo
from controller.model.sources import (
    ApprovalRequest,
    AttemptEvent,
    AttemptReport,
    DeployAttempt,
    FirstDeploy,
    FirstDeployPlan,
    NewAttempt,
    NewSource,
    PushedAttempt,
    SourceInfo,
    StartedDeploy,
)

GET_SOURCE = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/source"), Permission.WEBHOOK_READ, response=SourceInfo)
SET_SOURCE = JsonEndpoint(
    "PUT", UrlPath[str]("/apps/{app}/source"), Permission.WEBHOOK_WRITE, body=NewSource, response=SourceInfo
)
REMOVE_SOURCE = JsonEndpoint(
    "DELETE", UrlPath[str]("/apps/{app}/source"), Permission.WEBHOOK_WRITE, response=SourceInfo
)
PLAN_FIRST_DEPLOY = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/first-deploy/plan"),
    Permission.WEBHOOK_WRITE,
    body=FirstDeploy,
    response=FirstDeployPlan,
)
START_FIRST_DEPLOY = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/first-deploy"), Permission.WEBHOOK_WRITE, body=FirstDeploy, response=StartedDeploy
)

GET_PROJECT = JsonEndpoint("GET", UrlPath[str]("/apps/{app}/project"), Permission.APP_READ, response=ProjectInfo)
EDIT_PROJECT = JsonEndpoint(
    "PATCH", UrlPath[str]("/apps/{app}/project"), Permission.DEPLOYMENT_CREATE, body=ProjectEdit, response=ProjectInfo
)

LIST_ATTEMPTS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/attempts"), Permission.ATTEMPT_READ, response=list[DeployAttempt]
)
START_ATTEMPT = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/attempts"), Permission.BUILD_CREATE, body=NewAttempt, response=DeployAttempt
)
GET_ATTEMPT = JsonEndpoint(
    "GET", UrlPath[str, int]("/apps/{app}/attempts/{number}"), Permission.ATTEMPT_READ, response=AttemptEvent
)
WATCH_ATTEMPT = StreamEndpoint(
    "GET",
    UrlPath[str, int]("/apps/{app}/attempts/{number}/events"),
    Permission.ATTEMPT_READ,
    event=AttemptEvent,
    query={"position": "the number of lines of the log to omit"},
)
RETRY_ATTEMPT = JsonEndpoint(
    "POST",
    UrlPath[str, int]("/apps/{app}/attempts/{number}/retry"),
    Permission.BUILD_CREATE,
    response=DeployAttempt,
    query={
        "discards_files": "true to deploy although the old jobs have data outside their volumes",
        "request_id": "repeating it returns the attempt of the first request",
    },
)
CANCEL_ATTEMPT = JsonEndpoint(
    "POST", UrlPath[str, int]("/apps/{app}/attempts/{number}/cancel"), Permission.BUILD_CREATE, response=DeployAttempt
)
APPROVE_ATTEMPT = JsonEndpoint(
    "POST",
    UrlPath[str, int]("/apps/{app}/attempts/{number}/approve"),
    Permission.DEPLOYMENT_CREATE,
    body=ApprovalRequest,
    response=DeployAttempt,
)
ADD_PUSHED_ATTEMPT = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/pushes"), Permission.CODE_DEPLOY, body=PushedAttempt, response=DeployAttempt
)
REPORT_ATTEMPT = JsonEndpoint(
    "PUT",
    UrlPath[str, int]("/apps/{app}/pushes/{number}"),
    Permission.CODE_DEPLOY,
    body=AttemptReport,
    response=DeployAttempt,
)
LIST_AWAITED_ARCHIVES = JsonEndpoint(
    "GET", UrlPath[()]("/uploads/awaited"), Permission.ARTIFACT_LIST, response=list[str]
)
