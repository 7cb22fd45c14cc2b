"""Run the remedy of a problem or an error, for which `templates/remedies.html` shows a button.

Each endpoint that a remedy may call has its own form handler, with the endpoint's permission. The handler for
`PATCH /apps/shop/config` is `POST /remedies/patch/apps/shop/config`.

The path of a resource names no app, so that handler would admit only a role on the cluster. It therefore also exists
below `/apps/APP`, where a role on that app is enough to reach the controller's own check.

A rollback with data has no such handler, because it loses writes. Its button leads to the page with its plan.
"""

from __future__ import annotations

from functools import partial

import msgspec
from starlette.responses import Response

from controller.model.changes import Change
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.releases import ROLL_BACK_DATA
from controller.model.remedies import REMEDY_ENDPOINTS, AnyJsonEndpoint, concerns_resource
from controller.model.sources import DeployAttempt
from controller.web.changes import follow_change
from controller.web.pages import PageGroup, PageRequest, WebPage, fill_path
from discovery.wire.errors import Invalid


async def run_remedy(endpoint: AnyJsonEndpoint, request: PageRequest) -> Response:
    """Send the remedy's request, whose JSON document is the form's field `body`. Then show its change, if it is one."""
    segments = tuple(request.http.path[name] for name in endpoint.path.placeholders)
    query = {name: value for name, value in request.http.query.items() if name in endpoint.query}
    result: object = await request.api.send(JsonCall(endpoint, segments, query, _decode_body(endpoint, request)))
    if isinstance(result, Change) and request.target_app:
        return follow_change(request, result)
    if isinstance(result, DeployAttempt):
        return request.redirect(fill_path("/apps/{}/attempts/{}", request.app.name, result.number))
    return request.redirect(request.text("next"), "The request was accepted.")


def _decode_body(endpoint: AnyJsonEndpoint, request: PageRequest) -> object:
    if endpoint.body_type is None:
        return None
    try:
        body = msgspec.json.decode(request.text("body"), type=endpoint.body_type)
    except msgspec.DecodeError:
        raise Invalid("this remedy is not valid", hint="reload the page") from None
    if hasattr(body, "request_id"):
        return msgspec.structs.replace(body, request_id=request.request_id)
    return body


def _page(endpoint: AnyJsonEndpoint, prefix: str = "") -> WebPage:
    path = f"{prefix}/remedies/{endpoint.method.lower()}{endpoint.path.template}"
    return WebPage("POST", path, endpoint.permission, partial(run_remedy, endpoint))


pages = PageGroup(_page(endpoint) for endpoint in REMEDY_ENDPOINTS if endpoint is not ROLL_BACK_DATA)
pages += [_page(endpoint, "/apps/{app}") for endpoint in REMEDY_ENDPOINTS if concerns_resource(endpoint)]
