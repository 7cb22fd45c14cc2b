"""Determine which of a cluster's data is in its bucket, and how old it is there."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Literal, TypeVar

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App, is_system
from controller.model.cluster import BucketAccess
from controller.model.releases import Release
from controller.model.resources import BackupHistory, Resource, engine_command
from controller.model.volume_backups import VolumeBackupState
from controller.state.missing_blobs import find_missing
from controller.state.resources.windows import ready_at
from controller.state.volume_backups import unsupported_reason
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import StoredItem, Table
from discovery.types import KeyValue
from hostd.tables import VOLUMES
from hostd.types.volumes import VolumeRecord

T = TypeVar("T")
_TABLES: tuple[Table[Any], ...] = (
    *(tables.APPS, tables.RELEASES, tables.ARTIFACTS, tables.REPOSITORIES),
    *(tables.RESOURCES, tables.APPLIANCES, tables.BACKUP_HISTORIES),
    *(VOLUMES, tables.VOLUME_BACKUPS, tables.VOLUME_BACKUP_OPT_OUTS),
)


class KitPart(msgspec.Struct, frozen=True):
    """Something that a restore needs. `saved_at` is the time of its newest data in the bucket, if that is known.

    It is `failing` if its last backup failed or its record is unreadable, and `excluded` if it is never saved.
    """

    name: str
    state: Literal["saved", "missing", "failing", "excluded"]
    saved_at: float = 0
    advice: str = ""


def app_databases(resources: Mapping[str, Resource], apps: Mapping[str, App]) -> list[tuple[Resource, App]]:
    """Return the databases that hold data, each with one of its apps. Caches and those of forks are omitted."""
    return [
        (resource, apps[min(app_ids)])
        for resource in resources.values()
        if resource.database.state == "active" and not (resource.source or resource.is_cache)
        if (app_ids := [id for id in resource.attachments if id in apps and not apps[id].fork])
    ]


def app_volumes(volumes: Mapping[str, VolumeRecord], apps: Mapping[str, App]) -> dict[str, VolumeRecord]:
    """Return the volumes that hold data of a user's app, unless it is a fork."""
    return {
        key: volume
        for key, volume in volumes.items()
        if volume.has_data and volume.app_id in apps and not is_system(apps[volume.app_id])
        if not apps[volume.app_id].fork
    }


async def read_items(store: Store) -> list[KeyValue]:
    """Return the records that `kit_parts` needs."""
    return [item for table in _TABLES async for page in store.pages(table.prefix) for item in page.items]


async def kit_parts(items: Sequence[StoredItem], access: BucketAccess) -> list[KitPart]:
    """Compare the records of a cluster or a kit with the bucket's listing. Raises `Unavailable`."""
    from controller.blobstore.s3 import Bucket  # The S3 library is large, and most clusters never need it.

    digests = {blob.digest for blob in await Bucket(access).list_blobs()}
    directories = set(await Bucket(replace(access, prefix=f"{access.prefix}/backups")).list_directories())
    finder = _PartFinder(items, directories)
    return [*finder.code(digests), *finder.databases(), *dict(finder.volumes()).values(), *finder.unreadable.values()]


def excluded_volumes(items: Sequence[StoredItem]) -> dict[str, str]:
    """Return, by `APP_ID.NAME`, a sentence on why each volume gets no backups by default."""
    return {key: part.advice for key, part in _PartFinder(items, ()).volumes() if part.state == "excluded"}


class _PartFinder:
    def __init__(self, items: Sequence[StoredItem], directories: Collection[str]) -> None:
        self._items = [item for item in items if not item.key.startswith(tables.RELEASES.prefix)]
        self._values = {item.key: item.value for item in items}
        self.unreadable: dict[str, KitPart] = {}
        self._apps = {id: app for id, app in self._records(tables.APPS).items() if not (is_system(app) or app.fork)}
        self._resources = self._records(tables.RESOURCES)
        self._repositories = {
            name for name, item in self._resources.items() if not item.appliance and item.database.name in directories
        }

    def _records(self, table: Table[T]) -> dict[str, T]:
        listing = table.decode_all(self._items)
        for name, error in listing.unreadable.items():
            self._add_unreadable(table.key(name), error)
        return listing.readable

    def _add_unreadable(self, key: str, error: RecordUnreadable) -> None:
        self.unreadable[key] = KitPart(f"record {key}", "failing", advice=f"It is unreadable: {error.hint}.")

    def _release(self, app: App) -> Release | None:
        name = f"{app.id}/{app.release_id}"
        try:
            value = self._values.get(tables.RELEASES.key(name))
            return None if value is None else tables.RELEASES.decode(name, value)
        except RecordUnreadable as error:
            self._add_unreadable(tables.RELEASES.key(name), error)
            return None

    def code(self, digests: Collection[str]) -> Iterator[KitPart]:
        missing = find_missing(self._values, digests)
        for item in missing:
            yield KitPart(f"{item.subject} of app {item.app}", "missing", advice=item.hint)
        if not missing:
            yield KitPart("slugs and git repositories", "saved")
        local_ids = {
            id
            for id, artifact in self._records(tables.ARTIFACTS).items()
            if artifact.kind == "image" and "image" not in artifact.meta  # The platform's images are built again.
            if not all(layer.url for layer in artifact.layers)
        }
        for app in self._apps.values():
            if (release := self._release(app)) and local_ids.intersection(release.all_artifact_ids):
                yield KitPart(f"image of app {app.name}", "excluded", advice="Import it again after a restore.")

    def databases(self) -> Iterator[KitPart]:
        appliances, histories = self._records(tables.APPLIANCES), self._records(tables.BACKUP_HISTORIES)
        for resource, app in app_databases(self._resources, self._apps):
            appliance = appliances.get(resource.appliance)
            history = histories.get(f"{appliance.id}/backups", BackupHistory()) if appliance else BackupHistory()
            saved_at = 0.0
            if history.backups and history.repository in self._repositories:
                saved_at = max(history.backups[-1].finished_at, history.restorable_until_at)
            # A copy's server has backups from before the copy was filled. Their times are in whole seconds.
            if resource.is_copy and saved_at + 1 < ready_at(resource):
                saved_at = 0
            group = engine_command(resource.provider)
            advice = f"Run `flynn -a {app.name} {group} backups create -r {resource.name}`."
            error = history.error or (appliance.verification.error if appliance else "")
            yield _backup_part(f"database {resource.name} of app {app.name}", saved_at, error, advice)

    def volumes(self) -> Iterator[tuple[str, KitPart]]:
        states = self._records(tables.VOLUME_BACKUPS)
        for key, volume in app_volumes(self._records(VOLUMES), self._apps).items():
            app, status = self._apps[volume.app_id], states.get(volume.app_id, VolumeBackupState()).status(volume.name)
            name, release = f"volume {volume.name} of app {app.name}", self._release(app)
            processes = list(release.processes.values()) if release else []
            is_saved = status.backups and status.repository in self._repositories
            saved_at = status.backups[-1].finished_at if is_saved else 0
            if tables.VOLUME_BACKUP_OPT_OUTS.key(key) in self._values:
                yield key, KitPart(name, "excluded", advice="Its backups were disabled.")
            elif not saved_at and not any(mount.name == key for process in processes for mount in process.volumes):
                yield key, KitPart(name, "excluded", advice="No process type mounts it.")
            elif reason := unsupported_reason(app.id, volume.name, processes):
                yield key, KitPart(name, "excluded", advice=f"It cannot be backed up: {reason}.")
            else:
                advice = f"Run `flynn -a {app.name} volume backups create {volume.name}`."
                yield key, _backup_part(name, saved_at, status.backup_error or status.verification_error, advice)


def _backup_part(name: str, saved_at: float, error: str, advice: str) -> KitPart:
    if error:
        return KitPart(name, "failing", saved_at, "`hostd doctor` shows why.")
    return KitPart(name, "saved", saved_at) if saved_at else KitPart(name, "missing", advice=advice)
