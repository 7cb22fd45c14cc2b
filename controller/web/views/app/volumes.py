"""An app's volumes and their backups."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.endpoints.apps import LIST_PENDING_SETTINGS
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.volumes import (
    ENABLE_VOLUME_BACKUPS,
    LIST_VOLUME_BACKUPS,
    LIST_VOLUMES,
    REQUEST_VOLUME_BACKUP,
)
from controller.model.permissions import Permission
from controller.model.volume_backups import NewVolumeBackupPolicy
from controller.web.pages import PageGroup, PageRequest, fill_path
from hostd.limits import WARNING_PERCENT
from hostd.types.volumes import VolumeMount

pages = PageGroup()


@pages.add("GET", "/apps/{app}/volumes", Permission.VOLUME_READ)
async def show_volumes(request: PageRequest) -> Response:
    api, app = request.api, request.app
    copies = await api.send(LIST_VOLUMES(app.id, query={"usage": ""}))
    volumes = {volume.name: volume for volume in copies if volume.id}  # The others are per-node volumes.
    reports = await api.send(LIST_VOLUME_BACKUPS(app.id))
    mounts: dict[str, list[tuple[str, VolumeMount]]] = {name: [] for name in volumes}
    global_names = set()
    if app.release_id:
        release = await api.send(GET_CURRENT_RELEASE(app.id, query={"redact": "1"}))
        for process_type, process in sorted(release.processes.items()):
            for mount in process.volumes:
                name = mount.name.removeprefix(f"{app.id}.")
                mounts.setdefault(name, []).append((process_type, mount))
                if process.is_global:
                    global_names.add(name)
    return request.render(
        "app/volumes.html",
        volumes=volumes,
        copies=copies,
        warning_percent=WARNING_PERCENT,
        pending=[item for item in await api.send(LIST_PENDING_SETTINGS(app.id)) if item.kind == "volumes"],
        mounts=mounts,
        global_names=global_names,
        reports={report.name: report for report in reports},
    )


@pages.add("POST", "/apps/{app}/volumes/{name}/backup-policy", Permission.VOLUME_WRITE)
async def enable_volume_backups(request: PageRequest) -> Response:
    name, policy = request.http.path["name"], NewVolumeBackupPolicy()
    await request.api.send(ENABLE_VOLUME_BACKUPS(request.app.id, name, body=policy))
    return request.redirect(fill_path("/apps/{}/volumes", request.app.name), "Backups enabled.")


@pages.add("POST", "/apps/{app}/volumes/{name}/backups", Permission.VOLUME_WRITE)
async def back_up_volume(request: PageRequest) -> Response:
    await request.api.send(REQUEST_VOLUME_BACKUP(request.app.id, request.http.path["name"]))
    return request.redirect(fill_path("/apps/{}/volumes", request.app.name), "Backup requested.")
