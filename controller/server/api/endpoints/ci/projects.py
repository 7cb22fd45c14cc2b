"""Handlers for the settings of a compose project, and the checks that treat all of its apps as one."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App, NewApp
from controller.model.endpoints.sources import EDIT_PROJECT, GET_PROJECT
from controller.model.errors import AppExists
from controller.model.names import APP_NAME_LENGTH_MAX
from controller.model.permissions import Permission, check_permission
from controller.model.projects import ProjectEdit, ProjectInfo, ProjectSettings, deployed_project, is_source_app
from controller.server.api.endpoints.apps import admit_app
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.projects import change_settings, project_members, read_settings
from discovery.wire.errors import Conflict, Forbidden, Invalid
from hostd import cluster_version
from router.errors import RouteExists

_SOURCE_APP_SUFFIX = "-source"

endpoints = EndpointGroup()


@endpoints.add(GET_PROJECT)
async def get_project(request: ApiRequest[None]) -> ProjectInfo:
    """Get the options that an app's project stores, and the names of its variables."""
    members = await permitted_members(request, Permission.APP_READ)
    return _describe(_project_name(request.app), await read_settings(request.backend.store.raw, members))


@endpoints.add(EDIT_PROJECT)
async def edit_project(request: ApiRequest[ProjectEdit]) -> ProjectInfo:
    """Change the options or the variables of an app's project. They apply from its next deploy on."""
    name = _project_name(request.app)
    return _describe(name, await edit_settings(request, request.app, request.body))


def _project_name(app: App) -> str:
    if name := deployed_project(app):
        return name
    hint = "select an app of a project with -a, or connect one with `flynn source set URL --compose FILE`"
    raise Conflict(f"{app.name} is not part of a compose project", hint=hint)


def _describe(name: str, settings: ProjectSettings) -> ProjectInfo:
    return ProjectInfo(
        name=name,
        checkout=settings.checkout,
        options=settings.options,
        variables=tuple(sorted(settings.variables | settings.shell_variables)),
        review_variables=tuple(sorted(settings.review_variables)),
        env_files=tuple(sorted(settings.env_files)),
    )


async def edit_settings(request: ApiRequest[Any], app: App, edit: ProjectEdit) -> ProjectSettings:
    """Apply an edit to the project of `app`, if the caller may deploy all of it."""
    store = request.backend.store.raw
    edit.check()
    await cluster_version.require(store, cluster_version.RELEASE_1_2, "the settings of projects")
    members = await permitted_members(dataclasses.replace(request, target=app), Permission.DEPLOYMENT_CREATE)
    for member in members:
        dataclasses.replace(request, target=member).check_stored_bytes()
    return await change_settings(store, members, lambda old: old.edited(edit))


async def permitted_members(request: ApiRequest[Any], permission: Permission) -> list[App]:
    """Return the `project_members` of the request's app. Raises `Forbidden` unless the caller has a permission on all.

    A project's code and variables apply to all of its services, and its logs have the output of all of them.
    """
    if not deployed_project(request.app):
        return [request.app]
    members = await project_members(request.backend.store, request.app)
    if not all(request.can(permission, member) for member in members):
        project = deployed_project(request.app)
        message = f"{request.app.name} is part of the project {project}, so this needs {permission} on all of its apps"
        raise Forbidden(message, hint="an admin can grant a role on the team with `flynn user grant`")
    return members


async def permitted_holder(request: ApiRequest[Any], permission: Permission) -> App:
    """Return the app that holds the source and the attempts of the request's app. See `permitted_members`."""
    return (await permitted_members(request, permission))[0]


async def ensure_source_app(request: ApiRequest[Any]) -> App:
    """Return the source app of the request's project, and create it if necessary.

    An app that is in no project yet, and has no code, becomes the source app of the project with its name.
    """
    backend = request.backend
    if not deployed_project(request.app):
        app = await _adopt(request)
    else:
        holder = await permitted_holder(request, Permission.WEBHOOK_WRITE)
        if is_source_app(holder):
            return holder
        app = await _create_source_app(request)
    await backend.routes.remove_owned(app.id)  # It runs nothing, so its default route would only answer 503.
    return app


def _source_app_meta(project: str) -> dict[str, str]:
    return {COMPOSE_PROJECT_META_KEY: project, COMPOSE_SERVICE_META_KEY: ""}


async def _admit_in_team(request: ApiRequest[Any], new: NewApp) -> str:
    """Return the team of the request's app, if the caller may create apps there."""
    team_id = await admit_app(dataclasses.replace(request, body=new))
    if team_id != (request.app.team_id or ""):  # The app has no team, and the caller's own team was chosen.
        raise Forbidden("a project without a team needs a role on the whole cluster", hint="use `flynn team move TEAM`")
    return team_id


async def _adopt(request: ApiRequest[Any]) -> App:
    backend = request.backend
    app = request.app
    # The project's commits will create apps in the team, which a role on this one app must not lead to.
    await _admit_in_team(request, NewApp(name=app.name, team=app.team_id))
    has_own_routes = len(await backend.routes.list(app.id)) > 1
    has_resources = bool(await backend.store.resource_env(app.id))
    if app.fork or app.release_id or has_own_routes or has_resources:
        hint = "use a new app for the project: `flynn create NAME`, and set its variables with `flynn compose env set`"
        raise Conflict(f"{app.name} already has code or settings of its own", hint=hint)
    members = [other for other in await backend.store.apps() if deployed_project(other) == app.name]
    if members:
        hint = "choose another name, or select one of that project's apps with -a"
        raise Conflict(f"a compose project named {app.name} exists", hint=hint)
    return await backend.store.change_app(app.id, lambda old: replace(old, meta=old.meta | _source_app_meta(old.name)))


async def _create_source_app(request: ApiRequest[Any]) -> App:
    """It is named after the project. If an app cannot have that name, it is named after the request's service."""
    project = deployed_project(request.app)
    preferred_name = project.replace("_", "-")
    fallback_name = request.app.name[: APP_NAME_LENGTH_MAX - len(_SOURCE_APP_SUFFIX)].rstrip("-") + _SOURCE_APP_SUFFIX
    new = NewApp(name=fallback_name, meta=_source_app_meta(project), team=request.app.team_id)
    team_id = await _admit_in_team(request, new)
    planned_app = App(id="", name=preferred_name, team_id=request.app.team_id)
    check_permission(request.principal, Permission.WEBHOOK_WRITE, planned_app)
    provisioner = request.backend.provisioner
    with suppress(AppExists, RouteExists, Invalid):
        return await provisioner.create_app(replace(new, name=preferred_name), team_id=team_id)
    return await provisioner.create_app(new, team_id=team_id)
