"""Endpoints for the persistent volumes of an app."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.volume_backups import NewVolumeBackupPolicy, NewVolumeRestore, VolumeBackupReport
from controller.model.volumes import AppVolume, MoveVolume, VolumeResize

LIST_VOLUMES = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/volumes"),
    Permission.VOLUME_READ,
    response=list[AppVolume],
    query={"usage": "add each volume's real size and usage, and the per-node volumes of global process types"},
)
RESIZE_VOLUME = JsonEndpoint(
    "PUT", UrlPath[str, str]("/apps/{app}/volumes/{volume}/size"), Permission.VOLUME_RESIZE, body=VolumeResize
)
RESET_VOLUME = JsonEndpoint("POST", UrlPath[str, str]("/apps/{app}/volumes/{volume}/reset"), Permission.VOLUME_WRITE)
MOVE_VOLUME = JsonEndpoint(
    "PUT",
    UrlPath[str, str]("/apps/{app}/volumes/{volume}/node"),
    Permission.VOLUME_MOVE,
    body=MoveVolume,
    response=list[AppVolume],
)
LIST_VOLUME_BACKUPS = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/volume-backups"), Permission.VOLUME_READ, response=list[VolumeBackupReport]
)
ENABLE_VOLUME_BACKUPS = JsonEndpoint(
    "PUT",
    UrlPath[str, str]("/apps/{app}/volumes/{volume}/backup-policy"),
    Permission.VOLUME_WRITE,
    body=NewVolumeBackupPolicy,
)
DISABLE_VOLUME_BACKUPS = JsonEndpoint(
    "DELETE", UrlPath[str, str]("/apps/{app}/volumes/{volume}/backup-policy"), Permission.VOLUME_WRITE
)
REQUEST_VOLUME_BACKUP = JsonEndpoint(
    "POST", UrlPath[str, str]("/apps/{app}/volumes/{volume}/backups"), Permission.VOLUME_WRITE
)
REQUEST_VOLUME_VERIFICATION = JsonEndpoint(
    "POST", UrlPath[str, str]("/apps/{app}/volumes/{volume}/verifications"), Permission.VOLUME_WRITE
)
REQUEST_VOLUME_RESTORE = JsonEndpoint(
    "POST", UrlPath[str, str]("/apps/{app}/volumes/{volume}/restores"), Permission.VOLUME_WRITE, body=NewVolumeRestore
)
