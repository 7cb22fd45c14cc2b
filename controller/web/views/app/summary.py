"""The first page of an app or a project: its source, URL, state, last deploy, services, data and problems."""

from __future__ import annotations

import asyncio
from collections import Counter

from starlette.responses import Response

from controller.model.alerts import Problem
from controller.model.apps import AppStatus
from controller.model.endpoints.alerts import LIST_APP_PROBLEMS, LIST_PROBLEMS
from controller.model.endpoints.apps import LIST_APP_STATUSES, LIST_PENDING_SETTINGS
from controller.model.endpoints.formations import GET_WAITING_REASONS
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.nodes import GET_SURVIVAL
from controller.model.endpoints.resources import GET_BACKUPS, LIST_APP_RESOURCES
from controller.model.endpoints.volumes import LIST_VOLUME_BACKUPS, LIST_VOLUMES
from controller.model.permissions import Permission
from controller.model.projects import deployed_project, is_source_app
from controller.model.resources import BackupReport, ResourceInfo
from controller.model.sources import DeployAttempt
from controller.model.volume_backups import VolumeBackupReport
from controller.model.volumes import AppVolume
from controller.web.attempts import AttemptList, load_attempts, load_source
from controller.web.history import AppHistory, is_building, migrating_release_id
from controller.web.pages import PageGroup, PageRequest
from controller.web.projects import ProjectStatus, load_members
from controller.web.views.overview import if_available

pages = PageGroup()


@pages.add("GET", "/apps/{app}", Permission.JOB_LIST)
async def show_summary(request: PageRequest) -> Response:
    """Every call has the user's session and needs only the viewer role."""
    api = request.api
    app = request.app
    async with asyncio.TaskGroup() as group:
        problems = group.create_task(if_available(_problems(request)))
        statuses = group.create_task(if_available(api.send(LIST_APP_STATUSES(query={"app": app.id}))))
        source = group.create_task(if_available(load_source(request)))
        attempts = group.create_task(if_available(load_attempts(request)))
        databases = group.create_task(if_available(_databases(request)))
        volumes = group.create_task(if_available(_volumes(request)))
        pending = group.create_task(if_available(api.send(LIST_PENDING_SETTINGS(app.id))))
        waiting = group.create_task(api.send(GET_WAITING_REASONS(app.id)))
        jobs = await api.send(LIST_JOBS(app.id))
        history = await AppHistory.load(request)
    members = statuses.result() or []
    status = next((item for item in members if item.id == app.id), None)
    project = ProjectStatus.of(app, members) if status and deployed_project(app) else None
    listing = AttemptList(request, members if project else [app], attempts.result() or [])
    shown = project if is_source_app(app) else status
    asks_for_survival = "node-loss" in request.http.query
    return request.render(
        "app/summary.html",
        status=status,
        state=_state(shown, listing.latest),
        address=shown.url if shown else None,
        project=project,
        source=source.result(),
        listing=listing,
        history=history,
        problems=problems.result(),
        pending=pending.result(),
        jobs=jobs,
        up_counts=Counter(job.type for job in jobs if job.type and job.state == "up"),
        waiting=waiting.result(),
        is_building=is_building(jobs) and not listing.latest,
        migrating_id=migrating_release_id(jobs),
        is_in_maintenance=status is not None and status.state == "maintenance",
        last_release=next((item for item in history.releases.values() if item.outcome and item.artifact_ids), None),
        databases=databases.result(),
        volumes=volumes.result(),
        asks_for_survival=asks_for_survival,
        survival=await if_available(api.send(GET_SURVIVAL(app.id))) if asks_for_survival else None,
    )


def _state(status: AppStatus | ProjectStatus | None, attempt: DeployAttempt | None) -> str:
    """Until its first release, an app has no jobs that show its state, so its attempt does."""
    if status is None:
        return "unknown"
    if status.shown_state in ("new", "failed") and attempt:
        if attempt.is_pending:
            return "deploying"
        if attempt.state == "failed":
            return "failed"
    return status.shown_state


async def _problems(request: PageRequest) -> list[Problem]:
    """The page of a project has the problems of all its services."""
    if not is_source_app(request.app):
        return await request.api.send(LIST_APP_PROBLEMS(request.app.id))
    app_ids = {app.id for app in await load_members(request)}
    return [problem for problem in await request.api.send(LIST_PROBLEMS()) if problem.app_id in app_ids]


async def _databases(request: PageRequest) -> list[tuple[ResourceInfo, BackupReport]]:
    resources = await request.api.send(LIST_APP_RESOURCES(request.app.id))
    attached = [item for item in resources if request.app.name in item.attachments]
    return [(item, await request.api.send(GET_BACKUPS(item.name))) for item in attached]


async def _volumes(request: PageRequest) -> list[tuple[AppVolume, VolumeBackupReport]]:
    reports = {item.name: item for item in await request.api.send(LIST_VOLUME_BACKUPS(request.app.id))}
    volumes = await request.api.send(LIST_VOLUMES(request.app.id))
    return [(item, reports.get(item.name, VolumeBackupReport(name=item.name))) for item in volumes]
