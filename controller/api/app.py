"""Assemble the controller's HTTP API, and authenticate and authorize every request in one place."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from functools import cache, partial
from typing import Any

import msgspec
from starlette.responses import PlainTextResponse, Response

from controller.api import auditing, push_access, revocation, tenancy
from controller.api.endpoints import (
    apps,
    artifacts,
    cluster,
    deployments,
    events,
    formations,
    jobs,
    logs,
    releases,
    resources,
    review_apps,
    schedules,
    ssh_keys,
    volumes,
)
from controller.api.endpoints.auth import credentials, signin, tokens, users
from controller.api.endpoints.ci import builds, webhooks
from controller.api.endpoints.edge import (
    access_log,
    autoscaling,
    certificates,
    log_drains,
    maintenance,
    network,
    routes,
    sleep,
)
from controller.api.endpoints.operations import alerts, deletion, metrics, nodes
from controller.api.endpoints.operations import audit as audit_log
from controller.api.routing import ApiBackend, ApiEndpoint, ApiRequest, EndpointGroup
from controller.api.targets import resolve_target
from controller.audit.draft import AuditDraft
from controller.auth.authenticator import Authenticator
from controller.auth.permissions import ANONYMOUS, ROOT_GRANT, Permission, check_permission, has_role
from controller.auth.signin.throttle import network_of
from controller.model.auth import Principal, PrincipalKind
from discovery.wire.http.server import Application, Endpoint, RequestContext, decode_body, openapi, routes_of
from discovery.wire.version import VERSION

PUBLIC_BODY_MAX_BYTES = 64 * 1024

_meta_endpoints = EndpointGroup()


@_meta_endpoints.add("GET", "/ping", Permission.PUBLIC)
async def ping(request: ApiRequest[None]) -> Response:
    """Check that the controller is running."""
    return PlainTextResponse("ok\n")


@_meta_endpoints.add("GET", "/openapi.json", Permission.PUBLIC)
async def get_openapi_document(request: ApiRequest[None]) -> Response:
    """Get the OpenAPI document."""
    return Response(_openapi_document(), media_type="application/json")


_RESOURCE_ENDPOINTS = (
    *cluster.endpoints,
    *nodes.endpoints,
    *metrics.endpoints,
    *alerts.endpoints,
    *apps.endpoints,
    *volumes.endpoints,
    *resources.endpoints,
    *review_apps.endpoints,
    *artifacts.endpoints,
    *releases.endpoints,
    *formations.endpoints,
    *autoscaling.endpoints,
    *deployments.endpoints,
    *builds.endpoints,
    *webhooks.endpoints,
    *jobs.endpoints,
    *schedules.endpoints,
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
    return Application(http_routes)


async def _dispatch(
    backend: ApiBackend, authenticator: Authenticator, endpoint: ApiEndpoint, http: RequestContext
) -> object:
    """Authorize a request, call its handler, and record the outcome in the audit log."""
    audit = auditing.new_draft(endpoint, http, backend.dashboard_keys)
    async with audit.recorded(backend.audit):
        request = await _authorize(backend, authenticator, endpoint, http, audit)
        handler = partial(auditing.call_handler, endpoint)
        if endpoint.kind != "json" and request.principal.token_id:
            return await revocation.call_while_allowed(handler, endpoint.permission, request)
        return await handler(request)


async def _authorize(
    backend: ApiBackend, authenticator: Authenticator, endpoint: ApiEndpoint, http: RequestContext, audit: AuditDraft
) -> ApiRequest[Any]:
    """Authenticate, decode and authorize a request."""
    # Authenticate first, so that an unauthenticated client cannot make the controller read a body or look up an app.
    is_public = endpoint.permission is Permission.PUBLIC
    principal = ANONYMOUS if is_public else await authenticator.authenticate(http.raw.headers)
    audit.actor, audit.credential = principal.name.partition("/")[0], principal.token_id
    body = None
    if endpoint.body_type:
        body = await _read_body(backend, http, endpoint.body_type, principal, audit)
        if principal.token_id:  # The client can delay its body until after a revocation.
            principal = await authenticator.authenticate(http.raw.headers)
    if not is_public:  # A user may have typed a password into any field.
        audit.describe_body(body)
    request = ApiRequest(principal=principal, target=None, body=body, http=http, backend=backend, audit=audit)
    request = replace(request, target=await resolve_target(endpoint, request))

    check_permission(principal, endpoint.permission, request.target)
    if principal.kind is PrincipalKind.PUSH_KEY:
        await push_access.check_request(endpoint.permission, request)
    elif not has_role(principal, ROOT_GRANT):
        await tenancy.check_request(endpoint.permission, request)
    return request


async def _read_body(
    backend: ApiBackend, http: RequestContext, into: type[msgspec.Struct], principal: Principal, audit: AuditDraft
) -> msgspec.Struct:
    if principal is ANONYMOUS:
        with backend.unfinished_bodies.count(f"network {network_of(audit.address)}"):
            return await decode_body(http.raw, into, PUBLIC_BODY_MAX_BYTES)
    with backend.unfinished_bodies.count(audit.actor) if principal.token_id else nullcontext():
        return await decode_body(http.raw, into)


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
