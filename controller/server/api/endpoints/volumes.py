"""Handlers for the persistent volumes of an app."""

from __future__ import annotations

import dataclasses
from functools import partial

from controller.model.endpoints.volumes import (
    DISABLE_VOLUME_BACKUPS,
    ENABLE_VOLUME_BACKUPS,
    LIST_VOLUME_BACKUPS,
    LIST_VOLUMES,
    MOVE_VOLUME,
    REQUEST_VOLUME_BACKUP,
    REQUEST_VOLUME_RESTORE,
    REQUEST_VOLUME_VERIFICATION,
    RESET_VOLUME,
    RESIZE_VOLUME,
)
from controller.model.volume_backups import NewVolumeBackupPolicy, NewVolumeRestore, VolumeBackupReport
from controller.model.volumes import AppVolume, MoveVolume, VolumeResize
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.admission.usage import AppFootprint
from controller.state.app_lock import AppWork
from controller.state.fleet.volume_sizes import VolumeSizes

_REPAIRED_WORK = (AppWork.VOLUME, AppWork.DEPLOYMENT)
"""A request for a volume can cancel or replace earlier work on it, and its handler refuses what would conflict.
It can also be what a deployment is waiting for, because the new jobs cannot start without the volume."""

endpoints = EndpointGroup()


@endpoints.add(LIST_VOLUMES)
async def list_volumes(request: ApiRequest[None]) -> list[AppVolume]:
    """List an app's volumes."""
    await request.backend.jobs.wait_for_hosts()
    if request.http.query_flag("usage"):
        return await VolumeSizes(request.backend.store, request.backend.hosts).list_volumes(request.app)
    return await request.backend.volumes.list_volumes(request.app)


@endpoints.add(RESIZE_VOLUME, takes_app_lock=True, despite=_REPAIRED_WORK)
async def resize_volume(request: ApiRequest[VolumeResize]) -> None:
    """Enlarge a volume on its node. If its jobs must stop first, it is listed with `growing_to_bytes` meanwhile.

    The release keeps its size for the volume. `PATCH /apps/{app}/config` changes both.
    """
    backend, app, name, new = request.backend, request.app, request.http.path["volume"], request.body
    await backend.jobs.wait_for_hosts()
    sizes = VolumeSizes(backend.store, backend.hosts)
    for copy in await sizes.check_resize(app, name, new.size_bytes):
        async with backend.admission.changing(app, partial(_grown, name, new.size_bytes - copy.volume.size_bytes)):
            await sizes.grow(app, copy, new)


def _grown(name: str, growth_bytes: int, footprint: AppFootprint) -> AppFootprint:
    sizes = footprint.volume_bytes
    return dataclasses.replace(footprint, volume_bytes={**sizes, name: sizes.get(name, 0) + growth_bytes})


@endpoints.add(RESET_VOLUME, takes_app_lock=True, despite=_REPAIRED_WORK)
async def reset_volume(request: ApiRequest[None]) -> None:
    """Replace a volume with an empty one."""
    await request.backend.jobs.wait_for_hosts()
    await request.backend.volumes.reset(request.app, request.http.path["volume"])


@endpoints.add(MOVE_VOLUME, takes_app_lock=True, despite=_REPAIRED_WORK)
async def move_volume(request: ApiRequest[MoveVolume]) -> list[AppVolume]:
    """Start moving a volume to another node."""
    await request.backend.jobs.wait_for_hosts()
    return await request.backend.volumes.move(request.app, request.http.path["volume"], request.body.host_id)


@endpoints.add(LIST_VOLUME_BACKUPS)
async def list_volume_backups(request: ApiRequest[None]) -> list[VolumeBackupReport]:
    """List the backups of an app's volumes, and the operations that are pending."""
    return await request.backend.volume_backups.reports(request.app)


@endpoints.add(ENABLE_VOLUME_BACKUPS)
async def enable_volume_backups(request: ApiRequest[NewVolumeBackupPolicy]) -> None:
    """Enable the backups of a volume, or change their settings."""
    await request.backend.volume_backups.enable(request.app, request.http.path["volume"], request.body)


@endpoints.add(DISABLE_VOLUME_BACKUPS)
async def disable_volume_backups(request: ApiRequest[None]) -> None:
    """Disable the backups of a volume, and discard the existing ones."""
    await request.backend.volume_backups.disable(request.app, request.http.path["volume"])


@endpoints.add(REQUEST_VOLUME_BACKUP)
async def request_volume_backup(request: ApiRequest[None]) -> None:
    """Request a backup of a volume."""
    await request.backend.volume_backups.request(request.app, request.http.path["volume"], "backup")


@endpoints.add(REQUEST_VOLUME_VERIFICATION)
async def request_volume_verification(request: ApiRequest[None]) -> None:
    """Request a test restore of a volume's newest backup."""
    await request.backend.volume_backups.request(request.app, request.http.path["volume"], "verify")


@endpoints.add(REQUEST_VOLUME_RESTORE, takes_app_lock=True, despite=_REPAIRED_WORK)
async def request_volume_restore(request: ApiRequest[NewVolumeRestore]) -> None:
    """Request that a volume be replaced with one of its backups, or undo the last such restore."""
    await request.backend.volume_backups.restore(request.app, request.http.path["volume"], request.body)
