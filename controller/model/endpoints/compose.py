"""Endpoints for compose projects. A client resolves a project, adds its mounted files, plans it and deploys it."""

from __future__ import annotations

from controller.model.changes import Change
from controller.model.compose import ComposeDownRequest, ComposeInputs, ComposePlan, ComposeRequest, ComposeResolution
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.endpoints.changes import DISCARD_QUERY
from controller.model.permissions import Permission

COMPOSE_TIMEOUT_S = 180.0
"""How long a client waits for a resolution or a plan. Each needs a job."""

RESOLVE_PROJECT = JsonEndpoint(
    "POST", UrlPath[()]("/compose/resolve"), Permission.SOURCE_UPLOAD, body=ComposeInputs, response=ComposeResolution
)
PLAN_PROJECT = JsonEndpoint(
    "POST", UrlPath[()]("/compose/plan"), Permission.SOURCE_UPLOAD, body=ComposeRequest, response=ComposePlan
)
DEPLOY_PROJECT = JsonEndpoint(
    "POST",
    UrlPath[()]("/compose/up"),
    Permission.SOURCE_UPLOAD,
    body=ComposeRequest,
    response=Change,
    query=DISCARD_QUERY,
)
STOP_PROJECT = JsonEndpoint(
    "POST", UrlPath[()]("/compose/down"), Permission.SOURCE_UPLOAD, body=ComposeDownRequest, response=Change
)
