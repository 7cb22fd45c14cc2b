"""Build the remedies that a page can offer as a button, and turn their requests back into calls of the API.

A remedy's request reaches the dashboard as JSON, and returns from the browser as a form. It is sent with the user's own
session, so it can do nothing that the user may not do. It must also be a call of one of `REMEDY_ENDPOINTS`.
"""

from __future__ import annotations

import re
from typing import Any

import msgspec

from controller.model.endpoints.base import JsonCall, JsonEndpoint
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.releases import ROLL_BACK_DATA
from discovery.wire.errors import Remedy, RemedyRequest

AnyJsonEndpoint = JsonEndpoint[Any, Any, *tuple[Any, ...]]

REMEDY_ENDPOINTS: tuple[AnyJsonEndpoint, ...] = (PATCH_CONFIG, ROLL_BACK_DATA)
"""The endpoints that a remedy may call. The dashboard has a form handler or a page for each."""


def remedy_with_call(purpose: str, command: str, call: JsonCall[Any]) -> Remedy:
    """Return a remedy that a client can run either as the shell command or as the call, which must have one effect."""
    assert call.endpoint in REMEDY_ENDPOINTS
    body = None if call.body is None else msgspec.to_builtins(call.body)
    request = RemedyRequest(method=call.method, path=call.target, body=body)
    return Remedy(purpose=purpose, command=command, request=request)


def endpoint_of(request: RemedyRequest) -> AnyJsonEndpoint | None:
    """Return the endpoint that a remedy calls, or `None` if it is unknown, as that of a newer controller can be."""
    path = request.path.partition("?")[0]
    for endpoint in REMEDY_ENDPOINTS:
        pattern = re.sub(r"\{\w+\}", "[^/]+", endpoint.path.template)
        if endpoint.method == request.method and re.fullmatch(pattern, path):
            return endpoint
    return None
