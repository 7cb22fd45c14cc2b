"""Handlers that build and deploy code without `git push`. Closing the response cancels the build."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any

import msgspec

from controller.model.builds import BuildEvent, NewBuild, UploadInfo
from controller.model.endpoints.builds import CREATE_BUILD, UPLOAD_BUILD
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.fields import convert_query
from discovery.wire.http.server import iter_body

endpoints = EndpointGroup()


@endpoints.add(CREATE_BUILD)
async def create_build(request: ApiRequest[NewBuild]) -> SentEvents[BuildEvent]:
    """Deploy an image, or build and deploy a branch of a git repository."""
    return await _relay(request, request.backend.builds.build(request.app, request.body, request.principal.name))


@endpoints.add(UPLOAD_BUILD)
async def upload_build(request: ApiRequest[None]) -> SentEvents[BuildEvent]:
    """Build and deploy the request body, a tar archive that may be compressed with gzip."""
    http = request.http
    try:
        info = convert_query(http.query, UploadInfo)
    except msgspec.ValidationError as error:
        raise Invalid(f"query parameters: {error}", hint="see /openapi.json") from error
    return await _relay(
        request, request.backend.builds.upload(request.app, info, iter_body(http), request.principal.name)
    )


async def _relay(request: ApiRequest[Any], events: AsyncGenerator[BuildEvent, None]) -> SentEvents[BuildEvent]:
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
        return await request.send_events(all_events(await anext(events)))
