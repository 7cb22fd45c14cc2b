"""Describe API requests for the audit log. An action is named after its handler."""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Any

from controller.model.apps import App
from controller.model.auth import TokenInfo, UserInfo
from controller.model.ci import Delivery
from controller.model.formations import Formation
from controller.model.jobs import AppJob
from controller.model.releases import Release
from controller.model.resources import ResourceInfo
from controller.model.ssh_keys import SshKey
from controller.server.api.routing import ApiEndpoint, ApiRequest
from controller.state.audit.draft import AuditDraft
from discovery.wire.http import forwarded
from discovery.wire.http.server import RequestContext


def client_address(http: RequestContext, dashboard_keys: Sequence[str]) -> str:
    """Return the IP address of a request's client. The dashboard states that of its browser."""
    key = http.raw.headers.get("X-Dashboard-Key", "").encode()
    is_dashboard = any(hmac.compare_digest(key, valid_key.encode()) for valid_key in dashboard_keys)
    stated_address = forwarded.normalize_address(http.raw.headers.get("X-Client-Address", "")) if is_dashboard else ""
    return stated_address or forwarded.client_address(http.raw)


def new_draft(endpoint: ApiEndpoint, http: RequestContext, address: str) -> AuditDraft:
    """Describe a request that has not been authenticated yet."""
    return AuditDraft(
        action=endpoint.handler.__name__,
        kind="read" if endpoint.method == "GET" and endpoint.kind != "websocket" else "change",
        address=address,
        details={name.removeprefix("deleted_"): value for name, value in http.path.items()},
    )


async def call_handler(endpoint: ApiEndpoint, request: ApiRequest[Any]) -> object:
    """Call the handler of an authorized request, and add its result to the audit entry."""
    audit = request.audit
    if audit.kind == "change" and endpoint.kind != "json":  # A terminal or a build can outlast the controller.
        await request.backend.audit.record(audit.entry("started"))
    result = await endpoint.handler(request)
    if audit.kind == "change":
        _describe_result(audit, result)
        if audit.discloses_secrets:
            audit.details["secrets"] = "read"
    elif audit.discloses_secrets:
        audit.kind = "secret_read"
        audit.action, audit.details = "read_secrets", {"request": audit.action}
    return result


def _describe_result(audit: AuditDraft, result: object) -> None:
    match result:
        case App():
            audit.app = result
        case Release():
            audit.details["release"] = f"v{result.number}"
        case Formation():
            audit.details["scale"] = ",".join(f"{type}={count}" for type, count in result.processes.items()) or "0"
        case AppJob():
            audit.details["job"] = result.id
        case ResourceInfo():
            audit.details["resource"] = result.name
        case TokenInfo():
            audit.details["token_id"] = result.id
        case UserInfo() if result.grants:
            audit.details["role"] = str(result.grants[0])
        case SshKey():
            audit.details["fingerprint"] = result.sha256
        case Delivery():
            audit.details |= {"delivery": str(result.number), "event": result.event, "branch": result.branch}
