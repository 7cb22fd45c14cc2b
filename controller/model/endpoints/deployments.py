"""Endpoints for deployments."""

from __future__ import annotations

from controller.model.deployments import Deployment, DeploymentEvent, NewDeployment, NewRestart, ReleaseDiagnosis
from controller.model.endpoints.base import JsonEndpoint, StreamEndpoint, UrlPath
from controller.model.permissions import Permission

LIST_DEPLOYMENTS = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/deployments"),
    Permission.DEPLOYMENT_READ,
    response=list[Deployment],
    query={"cached": "answer faster, but possibly without the changes of the last moment"},
)
CREATE_DEPLOYMENT = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/deployments"),
    Permission.DEPLOYMENT_CREATE,
    body=NewDeployment,
    response=Deployment,
)
RESTART_JOBS = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/restart"), Permission.JOB_RESTART, body=NewRestart, response=Deployment
)
GET_DEPLOYMENT = JsonEndpoint(
    "GET", UrlPath[str]("/deployments/{deployment}"), Permission.DEPLOYMENT_READ, response=Deployment
)
WATCH_DEPLOYMENT = StreamEndpoint(
    "GET", UrlPath[str]("/deployments/{deployment}/events"), Permission.DEPLOYMENT_WATCH, event=DeploymentEvent
)
DIAGNOSE_RELEASE = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/diagnosis"),
    Permission.DEPLOYMENT_WATCH,
    response=ReleaseDiagnosis,
    query={
        "release": "The release's ID. The default is the current one.",
        "status": "The HTTP status of its probe.",
        "has_schema": "Whether something other than a release command creates its tables.",
    },
)
