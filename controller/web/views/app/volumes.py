"""An app's volumes and their backups."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.config_patch import ConfigPatch, VolumeEdit, VolumeSizeEdit
from controller.model.endpoints.apps import LIST_PENDING_SETTINGS
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.volumes import (
    ENABLE_VOLUME_BACKUPS,
    LIST_VOLUME_BACKUPS,
    LIST_VOLUMES,
    REQUEST_VOLUME_BACKUP,
)
from controller.model.limits import parse_size_bytes
from controller.model.permissions import Permission
from controller.model.releases import RELEASE_PROCESS
from controller.model.volume_backups import NewVolumeBackupPolicy
from controller.model.volumes import VolumeResize
from controller.web.changes import follow_change
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery.wire.errors import Invalid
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
    process_types = []
    if app.release_id:
        release = await api.send(GET_CURRENT_RELEASE(app.id, query={"redact": "1"}))
        process_types = sorted(release.processes.keys() - {RELEASE_PROCESS})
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
        process_types=process_types,
        reports={report.name: report for report in reports},
    )


@pages.add("POST", "/apps/{app}/volumes", Permission.APP_UPDATE)
async def add_volume(request: PageRequest) -> Response:
    path = request.text("path").rstrip("/")
    if not path.startswith("/"):
        raise Invalid("the directory must be an absolute path other than /", hint="for example: /data")
    edit = VolumeEdit(
        name=request.text("name"), path=path, size_bytes=_size_bytes(request), process_type=request.text("type")
    )
    return await _deploy(request, ConfigPatch(request_id=request.request_id, volume=edit))


@pages.add("POST", "/apps/{app}/volumes/{name}/size", Permission.VOLUME_RESIZE)
async def resize_volume(request: PageRequest) -> Response:
    resize = VolumeResize(size_bytes=_size_bytes(request), may_stop_jobs=bool(request.text("may_stop_jobs")))
    edit = VolumeSizeEdit(name=request.http.path["name"], resize=resize)
    return await _deploy(request, ConfigPatch(request_id=request.request_id, volume_size=edit))


def _size_bytes(request: PageRequest) -> int:
    text = request.text("size").replace(" ", "")
    if text.isdecimal():
        raise Invalid("the capacity needs a unit", hint=f"did you mean {text}G?")
    return parse_size_bytes(text)


async def _deploy(request: PageRequest, patch: ConfigPatch) -> Response:
    change = await request.api.send(PATCH_CONFIG(request.app.id, body=patch))
    return follow_change(request, change, fill_path("/apps/{}/volumes", request.app.name))


@pages.add("POST", "/apps/{app}/volumes/{name}/backup-policy", Permission.VOLUME_WRITE)
async def enable_volume_backups(request: PageRequest) -> Response:
    name, policy = request.http.path["name"], NewVolumeBackupPolicy()
    await request.api.send(ENABLE_VOLUME_BACKUPS(request.app.id, name, body=policy))
    return request.redirect(fill_path("/apps/{}/volumes", request.app.name), "Backups enabled.")


@pages.add("POST", "/apps/{app}/volumes/{name}/backups", Permission.VOLUME_WRITE)
async def back_up_volume(request: PageRequest) -> Response:
    await request.api.send(REQUEST_VOLUME_BACKUP(request.app.id, request.http.path["name"]))
    return request.redirect(fill_path("/apps/{}/volumes", request.app.name), "Backup requested.")
