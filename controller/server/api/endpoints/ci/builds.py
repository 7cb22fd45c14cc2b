"""Handlers that build and deploy code without `git push`. Closing the response cancels the build."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from functools import partial
from typing import Any

import msgspec

from controller.model.builds import (
    CODE_KIND,
    SOURCE_KIND,
    BuildEvent,
    NewBuild,
    NewCodeDeploy,
    SourceRequest,
    UploadInfo,
    UploadReceipt,
)
from controller.model.changes import Change
from controller.model.endpoints.builds import (
    CREATE_BUILD,
    DEPLOY_CODE,
    DEPLOY_SOURCE,
    PLAN_RUNTIMES,
    STORE_UPLOAD,
    UPLOAD_BUILD,
)
from controller.model.projects import check_single_deploy
from controller.server.api.endpoints.changes import submit
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from controller.server.changes.kinds.code import prepare_code
from controller.server.changes.kinds.source import prepare_source
from controller.server.uploads import add_upload, find_upload
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.fields import convert_query
from discovery.wire.http.server import iter_body

endpoints = EndpointGroup()


@endpoints.add(CREATE_BUILD)
async def create_build(request: ApiRequest[NewBuild]) -> SentEvents[BuildEvent]:
    """Deploy an image, or build and deploy a stored upload or a branch of a git repository."""
    new, builds, requester = request.body, request.backend.builds, request.principal.name
    deploys = not request.is_local  # git-receive's change would wait for the one that makes this request.
    if deploys:
        check_single_deploy(request.app)
    if not new.upload_id:
        return await _relay(request, builds.build(request.app, new, requester, deploys=deploys))
    if new.image_reference or new.git:
        raise Invalid("a build of an upload cannot also have an image reference or a git branch")
    upload = await find_upload(request.backend.store.raw, request.principal, new.upload_id)
    info = msgspec.structs.replace(
        upload.info,
        staged_release_id=new.staged_release_id,
        is_rehearsed=new.is_rehearsed,
        discards_files=new.discards_files,
    )
    return await _relay(request, builds.build_stored(request.app, info, upload.blob_digest, requester, deploys=deploys))


@endpoints.add(UPLOAD_BUILD)
async def upload_build(request: ApiRequest[None]) -> SentEvents[BuildEvent]:
    """Build and deploy the request body, a tar archive that may be compressed with gzip."""
    check_single_deploy(request.app)
    info, archive = _upload_info(request), iter_body(request.http)
    return await _relay(request, request.backend.builds.upload(request.app, info, archive, request.principal.name))


@endpoints.add(DEPLOY_SOURCE)
async def deploy_source(request: ApiRequest[SourceRequest]) -> Change:
    """Start a change that deploys an image, a branch or a stored upload. It continues without the client."""
    prepare = partial(prepare_source, request.app, request.body)
    discards_files = bool(request.body.build.discards_files)
    return await submit(request, SOURCE_KIND, request.body.request_id, prepare, discards_files=discards_files)


@endpoints.add(DEPLOY_CODE)
async def deploy_code(request: ApiRequest[NewCodeDeploy]) -> Change:
    """Start a change that deploys the result of a build."""
    return await submit(request, CODE_KIND, request.body.request_id, partial(prepare_code, request.app, request.body))


@endpoints.add(PLAN_RUNTIMES)
async def plan_runtimes(request: ApiRequest[None]) -> SentEvents[BuildEvent]:
    """Find the newer runtimes on which the current release can run without a build. This deploys nothing."""
    return await _relay(request, request.backend.builds.plan_runtimes(request.app, request.principal.name))


@endpoints.add(STORE_UPLOAD)
async def store_upload(request: ApiRequest[None]) -> SentEvents[UploadReceipt]:
    """Store the request body, a tar archive, for a later build.

    The response is a stream of one event, because a slow upload must hold no seat and must end at a revocation.
    """
    backend, info = request.backend, msgspec.structs.replace(_upload_info(request), staged_release_id="")
    id = await add_upload(backend.store.raw, backend.builds, request.principal, info, iter_body(request.http))
    request.audit.outcome = "ok"

    async def receipt() -> AsyncIterator[UploadReceipt]:
        yield UploadReceipt(id=id)

    return await request.send_events(receipt())


def _upload_info(request: ApiRequest[None]) -> UploadInfo:
    try:
        return convert_query(request.http.query, UploadInfo)
    except msgspec.ValidationError as error:
        raise Invalid(f"query parameters: {error}", hint="see /openapi.json", is_unknown_request=True) from error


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
