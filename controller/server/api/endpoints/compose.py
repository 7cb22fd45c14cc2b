"""Handlers for compose projects. They import their implementation on first use, to save memory."""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec.structs import replace

from controller.model.changes import Change
from controller.model.compose import (
    DOWN_KIND,
    UP_KIND,
    ComposeDownRequest,
    ComposeInputs,
    ComposePlan,
    ComposeRequest,
    ComposeResolution,
)
from controller.model.endpoints.compose import DEPLOY_PROJECT, PLAN_PROJECT, RESOLVE_PROJECT, STOP_PROJECT
from controller.model.errors import AppSuspended, LimitExceeded
from controller.model.permissions import Permission
from controller.server.api.endpoints.catalog import public_origin
from controller.server.api.endpoints.changes import submit
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.uploads import find_upload
from discovery.wire.errors import Forbidden, Invalid

endpoints = EndpointGroup()


@endpoints.add(RESOLVE_PROJECT)
async def resolve_project(request: ApiRequest[ComposeInputs]) -> ComposeResolution:
    """Run Compose on a project's files, in a job without keys."""
    from controller.compose.types import ResolveOrder

    await _check_may_run_compose(request)
    _, scheme, domain = await public_origin(request, "app", "")  # The result is the same for any app's name.
    return await request.backend.compose.resolve(request.principal.name, ResolveOrder(request.body, scheme, domain))


@endpoints.add(PLAN_PROJECT)
async def plan_project(request: ApiRequest[ComposeRequest]) -> ComposePlan:
    """Validate a project and list its differences from the deployed apps, without changing anything."""
    from controller.server.changes.kinds.compose.planner import ProjectPlanner
    from controller.server.changes.kinds.compose.up import check_project, describe_project

    request.audit.details["name"] = request.body.project.name
    await _check_may_run_compose(request)
    api, backend = request.as_caller(), request.backend
    planner = ProjectPlanner(api, backend.compose, request.principal.name, request.body, backend.digest_key)
    plan = await planner.plan()
    summary = await describe_project(api, plan, request.body)
    try:
        if not summary.refusals:
            await check_project(api, plan, request.body)
    except (Forbidden, AppSuspended, LimitExceeded) as error:
        if error.retry:
            raise
        return replace(summary, denial=error.to_body())
    return summary


@endpoints.add(DEPLOY_PROJECT)
async def deploy_project(request: ApiRequest[ComposeRequest]) -> Change:
    """Start a change that deploys a whole project."""
    from controller.server.changes.kinds.compose.up import prepare_up

    async def prepare(api: CallerApi) -> NewChange:
        for context in (context for context in request.body.contexts if context.upload_id):
            upload = await find_upload(request.backend.store.raw, request.principal, context.upload_id)
            if upload.info.digest != context.digest:
                raise Invalid(f"{context.directory} has changed since the plan was made", hint="repeat the command")
        return await prepare_up(request.body, api)

    request.audit.details["name"] = request.body.project.name
    await _check_may_run_compose(request)
    return await submit(request, UP_KIND, request.body.request_id, prepare)


@endpoints.add(STOP_PROJECT)
async def stop_project(request: ApiRequest[ComposeDownRequest]) -> Change:
    """Start a change that stops or deletes the apps of a project."""
    from controller.server.changes.kinds.compose.down import prepare_down

    return await submit(request, DOWN_KIND, request.body.request_id, partial(prepare_down, request.body))


async def _check_may_run_compose(request: ApiRequest[Any]) -> None:
    """Refuse a caller who may deploy only copies. A project controls its job, which is not confined as they are."""
    if request.can(Permission.APP_CREATE):
        return
    apps = (app for app in await request.backend.store.apps() if not app.fork)
    if not any(request.can(Permission.BUILD_CREATE, app) for app in apps):
        hint = "this needs the deployer role on a team or on the project's apps; use `flynn deploy` for a fork"
        raise Forbidden(f"{request.principal.name} may not deploy a compose project", hint=hint)
