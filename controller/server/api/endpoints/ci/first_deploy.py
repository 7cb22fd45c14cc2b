"""Handlers that plan the first deploy of a new app or project from its source, and that start it.

They need an app, because the job that fetches a repository runs within the limits and the network of one.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import Any

from msgspec.structs import replace

from controller.model.app_config import NO_RELEASE
from controller.model.apps import App
from controller.model.builds import BuildOutcome, GitBranch, NewBuild
from controller.model.ci import Delivery, DeliveryQueue, StoredSource
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.releases import CREATE_RELEASE, SET_CURRENT_RELEASE
from controller.model.endpoints.routes import ADD_ROUTE
from controller.model.endpoints.sources import PLAN_FIRST_DEPLOY, START_FIRST_DEPLOY
from controller.model.permissions import Permission, check_permission
from controller.model.projects import ProjectEdit, ProjectOptions, deployed_project, is_source_app
from controller.model.releases import ReleaseRef
from controller.model.routes import NewRoute
from controller.model.sources import FirstDeploy, FirstDeployPlan, StartedDeploy
from controller.server.api.endpoints.ci.projects import edit_settings, ensure_source_app, permitted_members
from controller.server.api.endpoints.ci.sources import add_hook, requested_source, team_of
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.changes.kinds.edits import edited_release
from controller.state.webhooks.attempts import describe_attempt
from controller.state.webhooks.queue import enqueue
from controller.state.webhooks.service import latest_code
from discovery import clock
from discovery.wire.errors import Conflict, Invalid, ServiceError

_FETCH_OUTPUT_LINES_MAX = 5

endpoints = EndpointGroup()


@endpoints.add(PLAN_FIRST_DEPLOY)
async def plan_first_deploy(request: ApiRequest[FirstDeploy]) -> FirstDeployPlan:
    """Fetch the branch of a new app, and plan the compose project in it, if there is one. Nothing is stored."""
    from controller.server.api.endpoints.ci.first_plan import plan_new_project  # Most clusters never load it.

    source = await _checked_source(request)
    if source.git is None:
        raise Invalid("an image has no plan", hint="start its deploy at once")
    fetched = await _fetch(request, source.git)
    if request.body.source.checkout is None:
        return FirstDeployPlan(commit=fetched.commit)
    # Planning a project runs a job that reads the repository's compose files, and looks at the team's other apps.
    # A role on this one app must not be enough for that.
    check_permission(request.principal, Permission.APP_CREATE, team_of(request.app))
    return await plan_new_project(request, fetched.commit, fetched.archive_digest or "")


@endpoints.add(START_FIRST_DEPLOY)
async def start_first_deploy(request: ApiRequest[FirstDeploy]) -> StartedDeploy:
    """Store the source, the variables and the domains of a new app or project, deploy it, and create its hook.

    The steps before the attempt can be repeated, so the same request continues after a failure. Only the hook follows
    the attempt. Without it, the app works, and its source says that pushes do not deploy.
    """
    backend = request.backend
    new = request.body
    source = await _checked_source(request)
    app = await (_set_up_project(request) if new.source.checkout else _set_up_app(request))
    await backend.webhooks.put(app, source)
    delivery = await _add_first_attempt(request, source)
    request.audit.details["deploy"] = str(delivery.number)
    try:
        problem = await add_hook(backend, app, source, deployed_commit=new.commit)
    except Invalid as error:
        problem = error.message
    return StartedDeploy(attempt=describe_attempt(app, delivery), hook_problem=problem)


def _already_deployed(app: App) -> Conflict:
    return Conflict(f"{app.name} is not new", hint="choose another name, or change its source and deploy that")


def _has_attempts(queue: DeliveryQueue) -> bool:
    return any(delivery.state != "ignored" for delivery in queue.deliveries)


async def _checked_source(request: ApiRequest[FirstDeploy]) -> StoredSource:
    """Return the source to store. Raises `Conflict` unless the app has never been deployed."""
    backend = request.backend
    app = request.app
    members = await permitted_members(request, Permission.WEBHOOK_WRITE)
    has_code = bool(app.release_id and (await backend.store.release(app.id, app.release_id)).artifact_ids)
    old = await backend.webhooks.find(app.id)
    has_hook = bool(old and old.hook)
    has_services = bool(deployed_project(app)) and not all(map(is_source_app, members))
    if app.fork or has_services or has_code or has_hook or _has_attempts(await backend.attempts.queue(app.id)):
        raise _already_deployed(app)
    if request.body.source.checkout:
        _project_edit(request.body).check()
    elif is_source_app(app):
        raise _already_deployed(app)
    return await requested_source(request, request.body.source, old)


async def _fetch(request: ApiRequest[Any], git: GitBranch) -> BuildOutcome:
    """Store the files of the branch's latest commit. No log has git's output, so an error includes its end."""
    last_lines: list[str] = []
    events = request.backend.builds.fetch(request.app, NewBuild(git=git), request.principal.name)
    try:
        async with aclosing(events):
            while True:
                event = await anext(events)
                last_lines = [*last_lines, *event.lines][-_FETCH_OUTPUT_LINES_MAX:]
                if event.outcome:
                    return event.outcome
    except ServiceError as error:
        if error.retry or not last_lines:
            raise
        raise Invalid(error.message, hint="\n".join(line.strip() for line in last_lines)) from error


def _project_edit(new: FirstDeploy) -> ProjectEdit:
    options = ProjectOptions(published=new.published)
    return ProjectEdit(checkout=new.source.checkout, options=options, forgets_options=True, values=new.variables)


async def _set_up_project(request: ApiRequest[FirstDeploy]) -> App:
    app = await ensure_source_app(request)
    await edit_settings(request, app, _project_edit(request.body))
    return app


async def _set_up_app(request: ApiRequest[FirstDeploy]) -> App:
    """Add the app's domain, and set its variables. They are set before the build, which may need them or fail."""
    api = request.as_caller()
    app = request.app
    new = request.body
    if new.domain and all(route.domain != new.domain for route in await request.backend.routes.list(app.id)):
        await api.send(ADD_ROUTE(app.id, body=NewRoute(domain=new.domain)))
    current = await request.backend.store.release(app.id, app.release_id) if app.release_id else NO_RELEASE
    patch = ConfigPatch(env=EnvEdit(values=new.variables))
    settings = edited_release(app, current, await request.backend.store.resource_env(app.id), patch)
    if settings:  # The app has no code, so there is nothing to roll out.
        release = await api.send(CREATE_RELEASE(app.id, body=settings))
        await api.send(SET_CURRENT_RELEASE(app.id, body=ReleaseRef(release_id=release.id, base_id=app.release_id)))
    return app


async def _add_first_attempt(request: ApiRequest[FirstDeploy], source: StoredSource) -> Delivery:
    """Queue the attempt, with the caller as the approver of its plan. Of two concurrent requests, only one succeeds."""
    new = request.body
    delivery = replace(latest_code(source), commit=new.commit, received_at=clock.now_s()).with_details(
        trigger="deploy",
        requester=request.principal.name,
        approval=new.approval,
        approver=request.submitter if new.approval else None,
    )

    def add(queue: DeliveryQueue) -> DeliveryQueue:
        if _has_attempts(queue):
            raise _already_deployed(request.app)
        return enqueue(queue, delivery, None)

    return (await request.backend.attempts.change_queue(request.app.id, add)).deliveries[-1]
