"""An app's first page: its state, last deploy, data and problems."""

from __future__ import annotations

import asyncio
from collections import Counter

from starlette.responses import Response

from controller.model.endpoints.alerts import LIST_APP_PROBLEMS
from controller.model.endpoints.apps import LIST_APP_STATUSES, LIST_PENDING_SETTINGS
from controller.model.endpoints.formations import GET_WAITING_REASONS
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.nodes import GET_SURVIVAL
from controller.model.endpoints.resources import GET_BACKUPS, LIST_APP_RESOURCES
from controller.model.endpoints.volumes import LIST_VOLUME_BACKUPS, LIST_VOLUMES
from controller.model.endpoints.webhooks import GET_WEBHOOK
from controller.model.permissions import Permission
from controller.model.resources import BackupReport, ResourceInfo
from controller.model.volume_backups import VolumeBackupReport
from controller.model.volumes import AppVolume
from controller.web.history import AppHistory, is_building, migrating_release_id
from controller.web.pages import PageGroup, PageRequest
from controller.web.views.overview import if_available

DELIVERIES_SHOWN_MAX = 5

pages = PageGroup()


@pages.add("GET", "/apps/{app}", Permission.JOB_LIST)
async def show_summary(request: PageRequest) -> Response:
    """Every call has the user's session and needs only the viewer role."""
    api, app = request.api, request.app
    async with asyncio.TaskGroup() as group:
        problems = group.create_task(if_available(api.send(LIST_APP_PROBLEMS(app.id))))
        statuses = group.create_task(if_available(api.send(LIST_APP_STATUSES())))
        webhook = group.create_task(if_available(api.send(GET_WEBHOOK(app.id))))
        databases = group.create_task(if_available(_databases(request)))
        volumes = group.create_task(if_available(_volumes(request)))
        survival = group.create_task(if_available(api.send(GET_SURVIVAL(app.id))))
        pending = group.create_task(if_available(api.send(LIST_PENDING_SETTINGS(app.id))))
        waiting = group.create_task(api.send(GET_WAITING_REASONS(app.id)))
        jobs = await api.send(LIST_JOBS(app.id))
        history = await AppHistory.load(request)
    status = next((item for item in statuses.result() or () if item.id == app.id), None)
    deliveries = info.deliveries if (info := webhook.result()) else ()
    return request.render(
        "app/summary.html",
        status=status,
        history=history,
        problems=problems.result(),
        pending=pending.result(),
        jobs=jobs,
        up_counts=Counter(job.type for job in jobs if job.type and job.state == "up"),
        waiting=waiting.result(),
        is_building=is_building(jobs),
        migrating_id=migrating_release_id(jobs),
        is_in_maintenance=status is not None and status.state == "maintenance",
        last_release=next((item for item in history.releases.values() if item.outcome and item.artifact_ids), None),
        deliveries=[item for item in reversed(deliveries) if item.state != "ignored"][:DELIVERIES_SHOWN_MAX],
        databases=databases.result(),
        volumes=volumes.result(),
        survival=survival.result(),
    )


async def _databases(request: PageRequest) -> list[tuple[ResourceInfo, BackupReport]]:
    resources = await request.api.send(LIST_APP_RESOURCES(request.app.id))
    attached = [item for item in resources if request.app.name in item.attachments]
    return [(item, await request.api.send(GET_BACKUPS(item.name))) for item in attached]


async def _volumes(request: PageRequest) -> list[tuple[AppVolume, VolumeBackupReport]]:
    reports = {item.name: item for item in await request.api.send(LIST_VOLUME_BACKUPS(request.app.id))}
    volumes = await request.api.send(LIST_VOLUMES(request.app.id))
    return [(item, reports.get(item.name, VolumeBackupReport(name=item.name))) for item in volumes]
