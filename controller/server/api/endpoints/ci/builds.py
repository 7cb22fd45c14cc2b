"""Endpoints that build and deploy code without `git push`. Closing the response cancels the build."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any

import msgspec
from starlette.responses import Response

from controller.model.builds import BuildEvent, NewBuild, UploadInfo
from controller.model.permissions import Permission
from controller.server.api.routing import ApiRequest, EndpointGroup
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.fields import convert_query
from discovery.wire.http.server import iter_body, send_events

_UPLOAD_QUERY = {
    "commit": "the commit that the files come from",
    "digest": "a SHA-256 digest of the files in hex, to record in the release",
    "has_dockerfile": "false if the archive has no Dockerfile, so that the build needs no mounts",
    "staged_release_id": "a release whose configuration is deployed together with the code",
}

endpoints = EndpointGroup()


@endpoints.add("POST", "/apps/{app}/builds", Permission.BUILD_CREATE, event_type=BuildEvent)
async def create_build(request: ApiRequest[NewBuild]) -> Response:
    """Deploy an image, or build and deploy a branch of a git repository."""
    return await _relay(request, request.backend.builds.build(request.app, request.body, request.principal.name))


@endpoints.add("POST", "/apps/{app}/builds/upload", Permission.BUILD_CREATE, query=_UPLOAD_QUERY, event_type=BuildEvent)
async def upload_build(request: ApiRequest[None]) -> Response:
    """Build and deploy the request body, a tar archive that may be compressed with gzip."""
    http = request.http
    try:
        info = convert_query(http.query, UploadInfo)
    except msgspec.ValidationError as error:
        raise Invalid(f"query parameters: {error}", hint="see /openapi.json") from error
    return await _relay(
        request, request.backend.builds.upload(request.app, info, iter_body(http), request.principal.name)
    )


async def _relay(request: ApiRequest[Any], events: AsyncGenerator[BuildEvent, None]) -> Response:
    """Start the response only with the first event, so that a refused request gets an error status."""

    async def all_events(first: BuildEvent) -> AsyncIterator[BuildEvent]:
        yield first
        try:
            async for event in events:
                if outcome := event.outcome:
                    release = f"v{outcome.release_number}" if outcome.release_number else ""
                    request.audit.details |= {"commit": outcome.commit[:12], "release": release}
                    request.audit.outcome = "ok"
                yield event
        except ServiceError as error:
            request.audit.fail(error)
            raise

    async with aclosing(events):
        return await send_events(request.http, all_events(await anext(events)))
