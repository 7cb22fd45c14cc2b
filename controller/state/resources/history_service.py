"""Read an app's history together with the state of its backups."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Sequence

from controller import tables
from controller.model.apps import App
from controller.model.deployments import Deployment
from controller.model.history import AppTimeline, EntryKind, HistoryEntry, RestorePlan, StoredHistory, TimelineEvent
from controller.model.resources import Inventory, Resource, StoredBackup
from controller.model.volume_backups import VolumeBackupState
from controller.state.fleet.hosts import HostTracker
from controller.state.history_records import HISTORY_S
from controller.state.resources import history_inference, records
from controller.state.resources.backup_stores import locate
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.reports import current_history
from controller.state.resources.restore_plan import AppBackups, DatabaseBackups, plan_restore, serving
from controller.state.resources.windows import database_backups
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire.errors import Invalid

_TIME_MAX = 10.0**11


class HistoryService:
    """Any controller may call these methods once its hosts have reported. They raise `RecordUnreadable`."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._inventory = InventoryStore(store.raw)

    async def plan(self, app: App, target_at: float, resource: Resource | None = None) -> RestorePlan:
        """Return the plan for an app, or for only one resource, which the caller must be allowed to copy."""
        if not 0 <= target_at < _TIME_MAX:
            raise Invalid("the time to restore is out of range", hint="see `flynn history` for the times that work")
        backups = await self.read(app, resource)
        return plan_restore(backups, target_at, records.database_id(resource) if resource else "")

    async def plan_own(self, inventory: Inventory, resource: Resource, target_at: float) -> RestorePlan:
        """Return the plan that restores a resource from its own backups, regardless of its apps' histories."""
        now_at = clock.now_s()
        databases = {resource.name: await self.database_backups(inventory, resource, now_at)}
        backups = AppBackups(
            name=resource.name, now_at=now_at, history=StoredHistory(), releases={}, databases=databases, volumes={}
        )
        return plan_restore(backups, target_at, resource.name)

    async def read(self, app: App, resource: Resource | None = None) -> AppBackups:
        """Return the input for an app's plans. It includes `resource`, even if the app has never used that."""
        return await self._read(app, await self._store.deployments(app.id), resource)

    async def _read(self, app: App, deployments: Sequence[Deployment], resource: Resource | None) -> AppBackups:
        store, inventory = self._store, await self._inventory.read()
        releases, stored = await store.history(app.id), await tables.HISTORIES.get(store.raw, app.id)
        now_at = clock.now_s()
        history = history_inference.completed(stored or StoredHistory(), app, releases, deployments, inventory, now_at)
        by_id = {records.database_id(item): item for item in inventory.resources.values() if records.is_visible(item)}
        own_id, databases = records.database_id(resource) if resource else "", {}
        for id in {item.value for item in history.entries if item.kind == EntryKind.DATABASE} - {own_id, ""}:
            if (used := by_id.get(id)) is None:
                if inventory.unreadable_resources:
                    problem = "it has been deleted, or its record is unreadable"
                    databases[id] = DatabaseBackups(name=id, provider="", problem=problem)
            elif app.id in (used.attachments or [used.last_app_id]):
                databases[id] = await self.database_backups(inventory, used, now_at)
            else:  # Having used a database gives no right to it.
                databases[id] = DatabaseBackups(
                    name=used.name, provider=used.provider, problem="another app has it now"
                )
        if resource:
            databases[own_id] = await self.database_backups(inventory, resource, now_at)
        return AppBackups(
            name=app.name,
            now_at=now_at,
            history=history,
            releases={release.id: release for release in releases},
            databases=databases,
            volumes={} if resource else await self._volume_backups(app, inventory),
        )

    async def database_backups(self, inventory: Inventory, resource: Resource, now_at: float) -> DatabaseBackups:
        """Return what can be restored of one resource."""
        appliance = inventory.appliances[resource.appliance]
        backups = database_backups(resource, appliance, await self._inventory.status(appliance.id), now_at)
        losses = await self._losses(inventory, appliance.repositories)
        windows = [window for window in backups.windows if window.repository not in losses]
        problem = f"its backups {losses[backups.windows[-1].repository]}" if backups.windows and not windows else ""
        return dataclasses.replace(backups, windows=windows, problem=problem or backups.problem)

    async def _volume_backups(self, app: App, inventory: Inventory) -> dict[str, list[StoredBackup]]:
        state, backups = await tables.VOLUME_BACKUPS.get(self._store.raw, app.id) or VolumeBackupState(), {}
        for key, volume in (await self._store.volumes(app.id)).items():
            if volume.has_data:
                status = state.status(volume.name)
                losses = await self._losses(inventory, status.repositories - {""})
                backups[key] = [item for item in status.backups if status.repository_of(item) not in losses]
        return backups

    async def _losses(self, inventory: Inventory, repositories: Collection[str]) -> dict[str, str]:
        locations = {name: await locate(self._store.raw, self._hosts, inventory, name) for name in repositories}
        return {name: location.loss for name, location in locations.items() if location.loss}

    async def timeline(self, app: App, deployments: Sequence[Deployment]) -> AppTimeline:
        """Return an app's recent changes and backups. They are only displayed, so `deployments` may be from a cache."""
        backups = await self._read(app, deployments, None)
        inventory = await self._inventory.read()
        events = [TimelineEvent(item.at, item.kind, _describe(item, backups)) for item in backups.history.entries]
        for key, taken in backups.volumes.items():
            events += _backup_events(f"volume {key.partition('.')[2]}", taken, 0)
        used = [item for item in inventory.resources.values() if records.database_id(item) in backups.databases]
        # A server's backups are listed once, under the name of its oldest attached database.
        used.sort(key=lambda item: (bool(item.attachments), -item.created_at))
        for resource in {item.appliance: item for item in used}.values():
            appliance = inventory.appliances[resource.appliance]
            if app.id in (resource.attachments or [resource.last_app_id]):
                history = current_history(appliance, await self._inventory.status(appliance.id))
                events += _backup_events(resource.name, history.backups, app.created_at)
        # The release that served at the start of the period belongs to it, however old it is.
        first_at = backups.now_at - HISTORY_S
        first_at = max((item.at for item in events if item.kind == EntryKind.RELEASE and item.at < first_at), default=0)
        events = sorted((item for item in events if item.text and item.at >= first_at), key=lambda item: item.at)
        return AppTimeline(events=tuple(events), spans=() if app.fork else plan_restore(backups, 0).spans)


def _backup_events(subject: str, backups: Collection[StoredBackup], since_at: float) -> Iterator[TimelineEvent]:
    for backup in backups:
        if backup.finished_at >= since_at:
            yield TimelineEvent(backup.finished_at, "backup", f"Backed up {subject}")


def _describe(item: HistoryEntry, app: AppBackups) -> str:
    """Return the text of an entry, which is empty for a kind of a later version."""
    release = app.releases.get(item.value)
    version = f"v{release.number}" if release else "a release that is no longer stored"
    match item.kind:
        case EntryKind.RELEASE:
            reason = release.reason if release else ""
            verb = "Saved" if release and not release.artifact_ids else "Deployed"
            return f"{verb} {version}" + (f": {reason}" if reason not in ("", "no change") else "")
        case EntryKind.DATABASE if item.value:
            name = app.databases[item.value].name if item.value in app.databases else "a database that was deleted"
            is_current = serving(app.history.entries)[1].get(item.subject) == item.value
            return (
                f"Attached {name} as {item.subject}" if is_current else f"Attached {item.subject}, which is now {name}"
            )
        case EntryKind.DATABASE:
            return f"Removed {item.subject}"
        case EntryKind.VOLUME:
            return f"{'Restored' if item.value else 'Reset'} volume {item.subject}"
        case EntryKind.MIGRATION_START | EntryKind.MIGRATION_END:
            return f"The release command of {version} {'ended' if item.kind == EntryKind.MIGRATION_END else 'started'}"
        case EntryKind.ROLLBACK:
            return "Switched code and data together"
        case EntryKind.RENAME:
            return f"Renamed to {item.value}"
        case EntryKind.OUTAGE:
            return "The last commit that survived the loss of the cluster"
        case EntryKind.RESTORE:
            return "Restored from a recovery kit or a backup file"
    return ""
