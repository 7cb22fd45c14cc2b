"""Handlers for compose projects. They import their implementation on first use, to save memory."""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App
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
from controller.model.projects import deployed_project
from controller.server.api.endpoints.changes import submit
from controller.server.api.public_origin import public_origin
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.uploads import find_upload
from controller.state.projects import project_members, read_settings
from discovery.wire.errors import Forbidden, Invalid
from hostd import cluster_version

endpoints = EndpointGroup()


@endpoints.add(RESOLVE_PROJECT)
async def resolve_project(request: ApiRequest[ComposeInputs]) -> ComposeResolution:
    """Run Compose on a project's files, in a job without keys."""
    from controller.compose.types import ResolveOrder

    await _check_may_run_compose(request)
    inputs = request.body
    _, scheme, domain = await public_origin(request.backend, "app", "")  # The result is the same for any app's name.
    members = await _own_members(request, inputs.stored_project or inputs.name)
    settings = await read_settings(request.backend.store.raw, members)
    # The result contains the values. A CI job that sets all variables in its shell needs no access to secrets.
    shell_variables = {name: value for name, value in settings.shell_variables.items() if _is_lacking(inputs, name)}
    if shell_variables or settings.variables:
        if request.is_masked or not all(request.can(Permission.SECRET_READ, member) for member in members):
            message = (
                "the project has stored variables, so planning it here needs access to the secrets of all its apps"
            )
            raise Forbidden(message, hint="use `flynn deploy .` or git push, which read the files in the cluster")
        request.audit.discloses_secrets = True
    order = ResolveOrder(inputs, scheme, domain, settings.variables, shell_variables)
    return await request.backend.compose.resolve(request.principal.name, order)


def _is_lacking(inputs: ComposeInputs, name: str) -> bool:
    """Return whether the files may need a variable that the client has not sent. Coolify's can derive from others."""
    is_used = name.startswith("SERVICE_") or any(name.encode() in content for _, content in inputs.contents)
    return is_used and name not in inputs.variables


async def _own_members(request: ApiRequest[Any], name: str) -> list[App]:
    """Return all apps of the project with this name, if the caller may deploy one. Another team may use the name."""
    store = request.backend.store
    for app in await store.apps():
        if name and deployed_project(app) == name and request.can(Permission.DEPLOYMENT_CREATE, app):
            return await project_members(store, app)
    return []


async def _with_settings(request: ApiRequest[ComposeRequest]) -> ComposeRequest:
    """Return the request's body with the options that its project has stored."""
    from controller.server.changes.kinds.compose.settings import with_stored_options

    body = request.body
    store = request.backend.store.raw
    if body.commit:
        raise Forbidden("only the controller deploys a commit", hint="omit `commit`")
    if body.edit:
        body.edit.check()
    # A template keeps its options in a record of its own. A controller of release 1.1.0 would refuse the edit.
    if body.template or await cluster_version.current(store) < cluster_version.RELEASE_1_2:
        return replace(body, edit=UNSET)
    return with_stored_options(body, await read_settings(store, await _own_members(request, body.project.name)))


@endpoints.add(PLAN_PROJECT)
async def plan_project(request: ApiRequest[ComposeRequest]) -> ComposePlan:
    """Validate a project and list its differences from the deployed apps, without changing anything."""
    from controller.server.changes.kinds.compose.planner import ProjectPlanner
    from controller.server.changes.kinds.compose.up import check_project, describe_project

    request.audit.details["name"] = request.body.project.name
    await _check_may_run_compose(request)
    api, backend = request.as_caller(), request.backend
    body = await _with_settings(request)
    planner = ProjectPlanner(api, backend.compose, request.principal.name, body, backend.digest_key)
    plan = await planner.plan()
    summary = await describe_project(api, plan, body)
    try:
        if not summary.refusals:
            await check_project(api, plan, body)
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
        return await prepare_up(await _with_settings(request), api)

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
