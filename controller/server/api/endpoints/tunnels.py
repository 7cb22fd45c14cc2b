"""Endpoints for tunnels to the jobs and resources of an app."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.responses import Response
from starlette.websockets import WebSocket

from controller.model.endpoints.tunnels import TUNNEL_TO_JOB, TUNNEL_TO_RESOURCE
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.api.tenancy import check_job_entry
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.http.server import RESPONSE_SENT, open_websocket
from discovery.wire.http.tunnel_server import announce_target

endpoints = EndpointGroup()


@endpoints.add(TUNNEL_TO_JOB)
async def tunnel_to_job(request: ApiRequest[None]) -> Response:
    """Connect to a TCP port inside a job. `discovery.wire.attach.tunnel` defines the protocol."""
    tunnels, port = request.backend.tunnels, request.http.path["port"]
    if not re.fullmatch(r"[1-9][0-9]{0,4}", port) or int(port) > 65535:
        raise Invalid(f"invalid port {port[:20]!r}", hint="use a number from 1 to 65535")
    job = await tunnels.select_job(request.app, request.http.query.get("job", ""))
    request.audit.details["job"] = job.spec.id
    check_job_entry(job)
    async with _open_tunnel(request) as websocket:
        await tunnels.relay_to_job(job, None if request.http.query_flag("check") else int(port), websocket)
    return RESPONSE_SENT


@endpoints.add(TUNNEL_TO_RESOURCE)
async def tunnel_to_resource(request: ApiRequest[None]) -> Response:
    """Connect to the current primary of a resource. `discovery.wire.attach.tunnel` defines the protocol."""
    tunnels, name = request.backend.tunnels, request.http.path["resource"]
    login = request.http.query.get("login", "")
    port = await tunnels.resource_port(request.app, name, login)
    async with _open_tunnel(request) as websocket:
        if request.http.query_flag("check"):
            await announce_target(websocket, name)
        else:
            await tunnels.serve_resource(request.app, name, login, port, websocket)
    return RESPONSE_SENT


@asynccontextmanager
async def _open_tunnel(request: ApiRequest[None]) -> AsyncIterator[WebSocket]:
    if request.http.query_flag("check"):
        request.audit.details["check"] = "true"
    with request.backend.tunnels.admit(request.audit.actor):
        async with open_websocket(request.http) as websocket:
            try:
                yield websocket
            except ServiceError as error:
                request.audit.fail(error)  # The error becomes a frame, so the handler returns normally.
                raise
