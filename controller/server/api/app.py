"""Assemble the controller's HTTP API, and authenticate and authorize every request in one place."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from functools import cache, partial
from typing import Any

import msgspec
from starlette.responses import PlainTextResponse, Response

from controller.model.api_version import API_VERSION, API_VERSION_HEADER, SERVER_VERSION_HEADER
from controller.model.auth import Principal, PrincipalKind
from controller.model.client_limits import network_of
from controller.model.endpoints.meta import GET_OPENAPI_DOCUMENT, PING
from controller.model.permissions import ANONYMOUS, ROOT_GRANT, Permission, check_permission, has_role
from controller.server.api import auditing, fork_access, locking, push_access, revocation, suspension, tenancy
from controller.server.api.endpoints import (
    app_config,
    apps,
    artifacts,
    catalog,
    changes,
    client,
    cluster,
    compose,
    cron,
    data_rollbacks,
    deployments,
    events,
    forks,
    formations,
    grants,
    jobs,
    logs,
    rehearsals,
    releases,
    resources,
    review_apps,
    shared_variables,
    ssh_keys,
    survival,
    tunnels,
    volumes,
)
from controller.server.api.endpoints.auth import credentials, signin, tokens, users
from controller.server.api.endpoints.ci import attempts, builds, first_deploy, forges, projects, sources
from controller.server.api.endpoints.edge import (
    access_log,
    autoscaling,
    certificates,
    log_drains,
    maintenance,
    network,
    routes,
    sleep,
)
from controller.server.api.endpoints.operations import alerts, deletion, metrics, nodes, quotas
from controller.server.api.endpoints.operations import audit as audit_log
from controller.server.api.fairness import RequestFlow
from controller.server.api.masking import MaskingApplication, call_masked
from controller.server.api.routing import ApiBackend, ApiEndpoint, ApiRequest, EndpointGroup
from controller.server.api.targets import resolve_target
from controller.server.auth.authenticator import Authenticator
from discovery.wire.http.server import (
    Application,
    Endpoint,
    RequestContext,
    decode_request,
    json_response,
    openapi,
    read_body,
    routes_of,
)
from discovery.wire.version import VERSION

PUBLIC_BODY_MAX_BYTES = 64 * 1024
BODY_MAX_BYTES = 1024 * 1024
"""No larger value fits into the store."""

_meta_endpoints = EndpointGroup()


@_meta_endpoints.add(PING)
async def ping(request: ApiRequest[None]) -> Response:
    """Check that the controller is running."""
    return PlainTextResponse("ok\n")


@_meta_endpoints.add(GET_OPENAPI_DOCUMENT)
async def get_openapi_document(request: ApiRequest[None]) -> Response:
    """Get the OpenAPI document."""
    return Response(_openapi_document(), media_type="application/json")


_RESOURCE_ENDPOINTS = (
    *cluster.endpoints,
    *client.endpoints,
    *nodes.endpoints,
    *metrics.endpoints,
    *alerts.endpoints,
    *apps.endpoints,
    *volumes.endpoints,
    *survival.endpoints,
    *resources.endpoints,
    *review_apps.endpoints,
    *forks.endpoints,
    *artifacts.endpoints,
    *releases.endpoints,
    *grants.endpoints,
    *rehearsals.endpoints,
    *data_rollbacks.endpoints,
    *changes.endpoints,
    *app_config.endpoints,
    *formations.endpoints,
    *autoscaling.endpoints,
    *deployments.endpoints,
    *builds.endpoints,
    *catalog.endpoints,
    *compose.endpoints,
    *projects.endpoints,
    *sources.endpoints,
    *first_deploy.endpoints,
    *forges.endpoints,
    *attempts.endpoints,
    *jobs.endpoints,
    *tunnels.endpoints,
    *cron.endpoints,
    *logs.endpoints,
    *access_log.endpoints,
    *log_drains.endpoints,
    *network.endpoints,
    *routes.endpoints,
    *certificates.endpoints,
    *maintenance.endpoints,
    *sleep.endpoints,
    *signin.endpoints,
    *credentials.endpoints,
    *ssh_keys.endpoints,
    *users.endpoints,
    *quotas.endpoints,
    *shared_variables.endpoints,
    *tokens.endpoints,
    *events.endpoints,
    *audit_log.endpoints,
    *deletion.endpoints,
)
ENDPOINTS = (*_meta_endpoints, *_RESOURCE_ENDPOINTS)


def create_application(backend: ApiBackend, authenticator: Authenticator) -> Application:
    """Create the ASGI application. Every route is handled by `_dispatch`."""
    http_routes = []
    for endpoint in ENDPOINTS:
        handler = partial(_dispatch, backend, authenticator, endpoint)
        http_routes += routes_of(
            Endpoint(endpoint.method, endpoint.path, handler, endpoint.summary, kind=endpoint.kind)
        )
    application = MaskingApplication(http_routes)
    application.headers += [(API_VERSION_HEADER, str(API_VERSION)), (SERVER_VERSION_HEADER, VERSION)]
    return application


async def _dispatch(
    backend: ApiBackend, authenticator: Authenticator, endpoint: ApiEndpoint, http: RequestContext
) -> object:
    """Authorize a request, call its handler, and record the outcome in the audit log."""
    audit = auditing.new_draft(endpoint, http, auditing.client_address(http, backend.dashboard_keys))
    async with audit.recorded(backend.audit):
        is_public = endpoint.permission is Permission.PUBLIC
        principal = ANONYMOUS if is_public else await authenticator.authenticate(http.raw.headers)
        audit.actor, audit.credential = principal.name.partition("/")[0], principal.token_id
        request = ApiRequest(principal=principal, target=None, body=None, http=http, backend=backend, audit=audit)
        if name := flow_name(principal):
            with backend.flows.open(name) as flow:
                return await _serve_in_flow(flow, authenticator, endpoint, request)
        raw_body = b""
        if endpoint.body_type:
            await check_target(endpoint, request)
            raw_body = await _read_body(request)
        return await call_endpoint(endpoint, await _authorize(authenticator, endpoint, request, raw_body))


def flow_name(principal: Principal) -> str:
    """Cluster admins and git-receive have no share, so that they can always act. Sign-in has its own limits."""
    has_share = principal.token_id and not has_role(principal, ROOT_GRANT)
    return principal.account if has_share else ""


async def _serve_in_flow(
    flow: RequestFlow, authenticator: Authenticator, endpoint: ApiEndpoint, request: ApiRequest[Any]
) -> object:
    """Serve a request within its caller's share. It holds no seat while its body arrives, or while it streams."""
    raw_body = b""
    if endpoint.body_type:
        headers = request.http.raw.headers
        async with flow.seat():
            size_bytes = BODY_MAX_BYTES if "transfer-encoding" in headers else int(headers.get("content-length", 0))
            prepaid_bytes = min(size_bytes, BODY_MAX_BYTES)
            flow.charge_body(prepaid_bytes)
            await check_target(endpoint, request)
        raw_body = await _read_body(request)
        flow.charge_body(len(raw_body) - prepaid_bytes)
        flow.charge_structure(raw_body)
    async with flow.seat():
        request = await _authorize(authenticator, endpoint, request, raw_body)
        if endpoint.kind == "json":
            response = await call_endpoint(endpoint, request)
            if response is not None and not isinstance(response, Response):
                response = json_response(response)
                flow.charge_message(len(response.body))
            return response
    paced_http = replace(request.http, send=flow.paced(request.http.send))
    return await call_endpoint(endpoint, replace(request, http=paced_http, flow=flow))


async def call_endpoint(endpoint: ApiEndpoint, request: ApiRequest[Any]) -> object:
    handler = partial(auditing.call_handler, endpoint)
    if endpoint.takes_app_lock and not request.is_local:
        handler = partial(locking.call_with_app_lock, handler, endpoint)
    if request.is_masked:
        handler = partial(call_masked, handler, is_stream=endpoint.kind != "json")
    if endpoint.kind != "json" and request.principal.token_id:
        return await revocation.call_while_allowed(handler, endpoint.permission, request)
    return await handler(request)


async def check_target(endpoint: ApiEndpoint, request: ApiRequest[Any]) -> ApiRequest[Any]:
    """Check the permission on the object in the path, which needs no body. Return the request with that target."""
    request = replace(request, target=await resolve_target(endpoint, request))
    check_permission(request.principal, endpoint.permission, request.target)
    return request


async def _authorize(
    authenticator: Authenticator, endpoint: ApiEndpoint, request: ApiRequest[Any], raw_body: bytes
) -> ApiRequest[Any]:
    """Authorize and decode a request. Earlier checks are repeated, because a client can delay it past a revocation."""
    if request.principal.token_id:
        request = replace(request, principal=await authenticator.authenticate(request.http.raw.headers))
    return await check_content(endpoint, await check_target(endpoint, request), raw_body)


async def check_content(endpoint: ApiEndpoint, request: ApiRequest[Any], raw_body: bytes) -> ApiRequest[Any]:
    """Decode the body of a request that has passed `check_target`, and check what else it refers to."""
    if endpoint.body_type:
        request = replace(request, body=decode_request(raw_body, endpoint.body_type))
    if request.principal is not ANONYMOUS:  # A user may have typed a password into any field.
        request.audit.describe_body(request.body)
    if request.principal.kind is PrincipalKind.PUSH_KEY:
        await push_access.check_request(endpoint.permission, request)
    elif request.principal.kind is not PrincipalKind.CODE_DEPLOY and not has_role(request.principal, ROOT_GRANT):
        await tenancy.check_request(endpoint.permission, request)
    await suspension.check_request(endpoint, request)
    await fork_access.check_request(endpoint, request)
    return request


async def _read_body(request: ApiRequest[Any]) -> bytes:
    unfinished = request.backend.unfinished_bodies
    if request.principal is ANONYMOUS:
        with unfinished.count(f"network {network_of(request.client_address)}"):
            return await read_body(request.http.raw, PUBLIC_BODY_MAX_BYTES)
    with unfinished.count(request.audit.actor) if request.principal.token_id else nullcontext():
        return await read_body(request.http.raw, BODY_MAX_BYTES)


@cache  # Generating the document takes tens of milliseconds, and unauthenticated clients can request it.
def _openapi_document() -> bytes:
    descriptions = [
        Endpoint(
            endpoint.method,
            endpoint.path,
            _documentation_only_handler,
            endpoint.summary,
            endpoint.response_type,
            request=endpoint.body_type,
            kind=endpoint.kind,
            is_public=endpoint.permission is Permission.PUBLIC,
            query=endpoint.query,
        )
        for endpoint in _RESOURCE_ENDPOINTS
    ]
    return msgspec.json.encode(openapi("controller", VERSION, descriptions))


async def _documentation_only_handler(http: RequestContext) -> None:
    raise AssertionError("this endpoint exists only for the OpenAPI document")
