"""Decide from which backup each database and volume of a recovery kit is restored. Nothing here performs I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.admin.backup.inventory import portable_appliance, portable_inventory, readable_inventory
from controller.admin.backup.kit_code import CodePlan
from controller.admin.backup.kit_state import KitState
from controller.admin.backup.repositories import (
    last_archived_at,
    listed_backups,
    missing_segment,
    newest_data_at,
    split_by_passphrase,
    wal_windows,
)
from controller.admin.backup.selection import portable_records, volumes_by_entry
from controller.blobstore.types import BucketObject
from controller.model.history import EntryKind, RestorePart
from controller.model.resources import (
    Appliance,
    ApplianceSeed,
    BackupHistory,
    RecoveryWindow,
    Resource,
    StoredBackup,
    format_time,
)
from controller.model.volume_backups import PendingRestore, VolumeBackupState, VolumeBackupStatus
from controller.state.recovery_kit.coverage import excluded_volumes
from controller.state.resources import records
from controller.state.resources.inventory import with_app_logins
from controller.state.resources.restore_plan import (
    DatabaseBackups,
    entries_until,
    plan_database,
    plan_volume,
)
from controller.state.store import new_id
from discovery.types import KeyValue
from hostd.types.volumes import VolumeRecord

_NO_BACKUP = "the bucket has no backup of it"
_SHIPPING_DELAY_MAX_S = 90.0
"""How much older than an object of a log the commits in it normally are."""


@dataclass
class DataItem:
    """A database or a volume, and the time of its restored data, or the reason why it is not restored.

    `app_ids` are the apps that need it to start.
    """

    label: str
    app_ids: Sequence[str] = ()
    restored_to_at: float = 0
    started_at: float = 0
    """See `RestorePart.started_at`."""
    error: str = ""
    warning: str = ""

    def __str__(self) -> str:
        if self.error:
            return f"{self.label}: NOT RESTORED: {self.error}"
        data_at = self.started_at or self.restored_to_at
        return f"{self.label}: {format_time(data_at)}" + (f" ({self.warning})" if self.warning else "")


class KitPlan:
    """The records that restore a kit's data.

    `objects` has the contents of each repository in the bucket, by name. `target_at` is 0 for the newest data.

    Attributes:
        state: The version, in which each app has the release that belongs to its data.
        records: What a backup file of the same cluster would hold.
        inventory: The databases, the volumes' policies and the repositories that they use.
        histories: By new appliance ID.
        volume_states: By app ID. They request the restores.
        databases, volumes: By resource name and by `APP_ID.NAME`.
        deploys: By app ID, the release to deploy once the app has started.
        defects: What the kit should hold, and does not.
        exclusions: A line for each thing that is left out on purpose. These are not in `databases` or `volumes`.
        notes: A line on each app's code.
        edges_at: Times at which the backups begin and end.
    """

    def __init__(
        self,
        items: Sequence[KeyValue],
        objects: Mapping[str, Sequence[BucketObject]],
        *,
        target_at: float,
        is_drill: bool,
    ) -> None:
        self.target_at, self._is_drill = target_at, is_drill
        self.state, self._saved = KitState(items), readable_inventory(items)
        self._entries = {id: entries_until(item, target_at) for id, item in self.state.histories().items()}
        for name, resource in self._saved.resources.items():
            if resource.withheld_logins and resource.provider != "postgres":  # It was being recovered.
                self._saved.resources[name] = replace(with_app_logins(resource), source=None, copy_error="")
            elif resource.next_passphrase:  # A rotation may have begun to use it.
                self._saved.resources[name] = records.with_next_passphrase(resource)
        self._objects: dict[str, list[BucketObject]] = {}
        self._undecryptable: dict[str, list[BucketObject]] = {}
        for name in objects.keys() & self._saved.resources.keys():
            split = split_by_passphrase(self._saved.resources[name], objects[name])
            self._objects[name], self._undecryptable[name] = split
        self._listed = {name: listed_backups(listing) for name, listing in self._objects.items()}
        self._saved_until_at: dict[str, float] = {}
        self.histories: dict[str, BackupHistory] = {}
        self.volume_states: dict[str, VolumeBackupState] = {}
        self.databases: dict[str, DataItem] = {}
        self.volumes: dict[str, DataItem] = {}
        self.defects: list[str] = []
        self.edges_at: set[float] = set()
        self.exclusions = list(self._omitted_apps())
        self._plan_databases(items)
        code = CodePlan(self.state, self._entries, self._saved_until_at, is_resumed=not (target_at or is_drill))
        self.deploys, self.notes = code.deploys, code.lines
        self.records = portable_records(self.state.items)
        self.defects += [error.message for error in map(tables.CATALOG.error_of, self.records) if error]
        states, self._exclusion_reasons = self.state.read(tables.VOLUME_BACKUPS), excluded_volumes(items)
        for volume in volumes_by_entry(self.records).values():
            self._plan_volume(volume, states.get(volume.app_id, VolumeBackupState()).status(volume.name))

    @property
    def repositories(self) -> list[Resource]:
        """The repositories that the restored cluster takes over."""
        return [resource for name, resource in self.inventory.resources.items() if name in self._objects]

    def _omitted_apps(self) -> Iterator[str]:
        forks = [app.name for app in self.state.read(tables.APPS).values() if app.fork]
        trashed = [item.app.name for item in self.state.read(tables.TRASH).values()]
        for kind, names in (("forks and review apps", forks), ("apps in the trash", trashed)):
            if names:
                yield f"{kind}: LEFT OUT: {', '.join(sorted(names))}"

    def _adopt(self, repository: str) -> str:
        """Add a repository to the inventory and return its name, or return "" if it has no backup in the bucket."""
        if not self._listed.get(repository):
            return ""
        self.inventory.resources[repository] = self._saved.resources[repository]
        return repository

    def _usable(self, label: str, repository: str, recorded: Sequence[StoredBackup]) -> list[StoredBackup]:
        """Return those of the kit's backups that are in the bucket. It is a defect if the needed one is not."""
        listed = self._listed.get(repository, {})
        usable = [backup for backup in recorded if backup.id in listed and not listed[backup.id].missing_path]
        earlier = [backup for backup in recorded if backup.finished_at <= (self.target_at or math.inf)]
        if earlier and label and repository in self._listed and (needed := earlier[-1]) not in usable:
            reason = f"lacks {listed[needed.id].missing_path}" if needed.id in listed else "is missing or has expired"
            self.defects.append(f"{label}: the backup of {format_time(needed.finished_at)} in {repository} {reason}")
        return usable

    # Databases

    def _plan_databases(self, items: Sequence[KeyValue]) -> None:
        app_ids = tables.APPS.decode_all(portable_records(items)).names()
        self.inventory = portable_inventory(self._saved, app_ids)
        for name, resource in list(self.inventory.resources.items()):
            users = [
                id for id in resource.attachments if self._saved.resources[name] in records.used_by(self._saved, id)
            ]
            if resource.is_cache and resource.appliance in self.inventory.appliances:
                self.exclusions.append(f"cache {name}: EXCLUDED. It starts empty.")
                self.inventory.resources[name] = replace(resource, source=None, copy_error="")
                continue
            self.databases[name] = DataItem(f"database {name}", users)
            if resource.appliance not in self.inventory.appliances:
                self.databases[name].error = "the record of its server is unreadable"
                del self.inventory.resources[name]
        for resource in self._saved.resources.values():
            is_removed = resource.database.state == "disabled" and not (resource.source or resource.attachments)
            server = self._saved.appliances.get(resource.appliance)
            if is_removed and resource.last_app_id in app_ids and server and not server.is_disposable:
                self._keep_removed_server(resource, server)
        histories, windows = self.state.read(tables.BACKUP_HISTORIES), self.state.read(tables.BACKUP_WINDOWS)
        for appliance in list(self.inventory.appliances.values()):
            if self.inventory.is_cache(appliance):
                self.inventory.appliances[appliance.name] = replace(appliance, id=new_id())
                continue
            history = histories.get(f"{appliance.id}/backups", BackupHistory())
            earlier_windows = tuple(windows.get(f"{appliance.id}/windows", ())) or UNSET
            self._plan_appliance(appliance, replace(history, earlier_windows=earlier_windows))

    def _keep_removed_server(self, resource: Resource, server: Appliance) -> None:
        """Keep a removed database, such as one that a rollback has replaced. It is restored if it is attached again."""
        if server.name in self.inventory.appliances and server.is_shared:
            return
        if self._is_drill or not any(map(self._listed.get, server.repositories)):
            self.exclusions.append(f"removed database {resource.name}: LEFT OUT")
        else:
            self.inventory.resources[resource.name] = resource
            self.inventory.appliances[server.name] = portable_appliance(server)

    def _backups(self, label: str, saved: Appliance, history: BackupHistory) -> DatabaseBackups:
        """Return what the bucket can restore of a server. Its listing is newer than the kit's records."""
        windows: list[RecoveryWindow] = []
        snapshots: list[StoredBackup] = []
        for name in dict.fromkeys(reversed(saved.repositories)):
            if name not in self._listed:
                continue
            is_reported = name == history.repository
            usable = self._usable(label, name, history.backups) if is_reported else []
            unknown = [
                StoredBackup(id=id, kind="snapshot", finished_at=backup.stored_at + 1)
                for id, backup in self._listed[name].items()
                if not backup.missing_path and all(id != known.id for known in usable)
            ]
            backups = sorted([*usable, *unknown], key=lambda backup: backup.finished_at)
            recorded = [item for item in saved.former_windows or () if item.repository == name]
            if backups and saved.provider == "postgres":
                first_at = min(backups[0].finished_at, history.oldest_backup_at or math.inf)
                windows += recorded or wal_windows(name, self._objects[name], first_at)
            elif usable and history.restorable_until_at:  # MariaDB's batches of logs are among the unknown snapshots.
                until_at = max(history.restorable_until_at, backups[-1].finished_at)
                windows += [*(history.earlier_windows or ()), RecoveryWindow(name, usable[0].finished_at, until_at)]
                snapshots += usable
            elif backups:
                windows += recorded or [RecoveryWindow(name, backups[0].finished_at)]
                snapshots += backups
        windows.sort(key=lambda window: (window.repository == saved.repository, window.first_at))
        return DatabaseBackups(name=saved.name, provider=saved.provider, windows=windows, snapshots=snapshots)

    def _plan_appliance(self, appliance: Appliance, history: BackupHistory) -> None:
        saved, resources = self._saved.appliances[appliance.name], self.inventory.resources_in(appliance)
        label = ", ".join(self.databases[item.name].label for item in resources if item.name in self.databases)
        backups, target_at = self._backups(label, saved, history), self.target_at
        part = plan_database(backups, target_at)
        if part.problem and backups.windows and not label:  # A removed server's archive ends when it stopped.
            part, target_at = plan_database(backups, 0), 0
        if label:
            self._check_backups(label, saved, backups, part)
        if part.problem and backups.windows and 0 < backups.windows[-1].until_at < target_at:
            part, target_at = plan_database(backups, 0), 0  # An idle MariaDB ships nothing, so that can be complete.
            self._check_migrations(label, resources, part.at)
        # A server continues a repository only from its end. Later backups would belong to another line of history.
        has_gap = bool(missing_segment(self._objects.get(saved.repository, ())))
        can_continue = part.repository == saved.repository and not (self._is_drill or self.target_at or has_gap)
        appliance = self._with_repositories(appliance, backups, part.repository, can_continue=can_continue)
        if can_continue:
            history = replace(history, earlier_windows=UNSET)
            self.histories[appliance.id] = replace(history, error="", request="", is_request_failed=False)
        if not part.problem and appliance.provider == "postgres":
            seed = ApplianceSeed(repository=part.repository, target_at=target_at, is_isolated=self._is_drill)
            appliance = replace(appliance, seed=seed)
            self._keep_removed_databases(saved)
        self.inventory.appliances[appliance.name] = appliance
        self._saved_until_at[appliance.name] = max(history.restorable_until_at, part.at - _SHIPPING_DELAY_MAX_S)
        for resource in resources:
            self._plan_database(resource, part, target_at, is_seeded=bool(appliance.seed))

    def _with_repositories(
        self, appliance: Appliance, backups: DatabaseBackups, source: str, *, can_continue: bool
    ) -> Appliance:
        current = self._adopt(source) if can_continue else ""
        if self._is_drill:
            return replace(appliance, id=new_id(), former_repository=self._adopt(source))
        former = tuple(item for item in backups.windows if item.repository != current and self._adopt(item.repository))
        return replace(
            appliance,
            id=new_id(),
            repository=current,
            former_repository=former[-1].repository if former else "",
            former_windows=former or UNSET,
        )

    def _check_backups(self, label: str, saved: Appliance, backups: DatabaseBackups, part: RestorePart) -> None:
        """It is a defect if the time is not covered, or if the server's data went on where it cannot be restored."""
        for window in backups.windows:
            self.edges_at |= {window.first_at + 1, window.until_at} - {0}
        source = part.repository or saved.repository
        objects = self._objects.get(source, [])
        end_at = last_archived_at(objects)
        if not self.target_at and backups.windows and source != saved.repository:
            self.defects.append(f"{label}: its only backups are those from before its last restore or move")
        rotated_at = newest_data_at(self._undecryptable.get(source, []), self.target_at)
        if rotated_at and rotated_at >= newest_data_at(objects, self.target_at):
            self.defects.append(f"{label}: its newest data needs a key from a `hostd rotate` after this version")
        if (segment := missing_segment(objects)) and (part.problem or not self.target_at):
            self.defects.append(f"{label}: the WAL archive has a gap, because {source} lacks segment {segment}")
        elif part.problem and 0 < end_at < self.target_at:
            self.defects.append(f"{label}: the WAL archive ends at {format_time(end_at)}, before the requested time")

    def _check_migrations(self, label: str, resources: Sequence[Resource], end_at: float) -> None:
        entries = (item for resource in resources for id in resource.attachments for item in self._entries.get(id, ()))
        if any(item.kind == EntryKind.MIGRATION_START and item.at > end_at for item in entries):
            self.defects.append(f"{label}: its backups end at {format_time(end_at)}, before the last release command")

    def _keep_removed_databases(self, appliance: Appliance) -> None:
        """Keep the records of a server's other databases. They are restored with it, and would never be deleted."""
        for resource in self._saved.resources_in(appliance):
            if resource.name not in self.inventory.resources:
                is_recoverable = records.is_visible(resource) and not (resource.source or resource.rollback)
                removed = records.disabled(resource) if is_recoverable else records.deleted(resource)
                self.inventory.resources[resource.name] = replace(removed, attachments={})

    def _plan_database(self, resource: Resource, part: RestorePart, target_at: float, *, is_seeded: bool) -> None:
        item = self.databases.get(resource.name) or DataItem(resource.name)
        item.restored_to_at, item.started_at, filled_at = part.at, part.started_at, self._filled_at(resource)
        if resource.source or part.problem:
            item.error = (
                "it was an unfinished copy" if resource.source else _NO_BACKUP + " at that time" * bool(target_at)
            )
        elif part.at + 1 < filled_at:
            item.error = f"it was filled at {format_time(filled_at)}, after the end of its backups"
            self.edges_at.add(filled_at - 1)
        if item.error and item.app_ids:
            self.defects.append(f"{item.label}: {item.error}")
        if item.error or not is_seeded:
            recovering = records.begin_recovery(resource, part.repository, part.job_target_at(target_at))
            self.inventory.resources[resource.name] = replace(recovering, copy_error=item.error)

    def _filled_at(self, resource: Resource) -> float:
        """Return when a copy got its data, or 0 for any other database. Release 1.0.0 knows only of rollbacks."""
        if resource.ready_at is not UNSET:
            return resource.ready_at if resource.is_copy else 0
        entries = [item for id in resource.attachments for item in self._entries.get(id, ())]
        rollback_times_at = {item.at for item in entries if item.kind == EntryKind.ROLLBACK}
        switches = (item for item in entries if item.value == records.database_id(resource))
        return min((item.at for item in switches if item.at in rollback_times_at), default=0)

    # Volumes

    def _plan_volume(self, volume: VolumeRecord, saved: VolumeBackupStatus) -> None:
        key = f"{volume.app_id}.{volume.name}"
        label, policy = f"volume {volume.name} of app {volume.app_name}", self.inventory.volume_policies.get(key)
        reset = f"A process that mounts it waits until you run `flynn -a {volume.app_name} volume reset {volume.name}`"
        if key in self._exclusion_reasons and not (policy and saved.backups):
            self.exclusions.append(f"{label}: EXCLUDED. {self._exclusion_reasons[key]} {reset} for an empty one.")
            return
        usable = self._usable(label, saved.repository, saved.backups) if policy else []
        part = plan_volume(volume.name, usable, self._entries.get(volume.app_id, ()), self.target_at)
        if policy and not (part.problem or part.source_id):
            self.exclusions.append(f"{label}: EXCLUDED. It was reset after its last backup. {reset}.")
            return
        item = self.volumes[key] = DataItem(label, [volume.app_id], part.at, part.started_at)
        self.edges_at.update(backup.finished_at for backup in usable[:1])
        if policy is None or part.problem:
            item.error = (part.problem if usable else _NO_BACKUP) if policy else "it had no backup policy yet"
            self.defects += [f"{item.label}: {item.error}"] if policy else []
            return
        planned = next(backup for backup in usable if backup.id == part.source_id)
        status = VolumeBackupStatus(
            repository=self._adopt(saved.repository),
            backups=tuple(backup for backup in usable if backup.finished_at <= (self.target_at or math.inf)),
            size_bytes=saved.size_bytes,
            verification_attempted_at=saved.verification_attempted_at,
            pending_restore=PendingRestore(backup=planned, volume_id=volume.id),
        )
        state = self.volume_states.get(volume.app_id, VolumeBackupState())
        self.volume_states[volume.app_id] = replace(state, volumes=state.volumes | {volume.name: status})
        self.inventory.volume_policies[key] = replace(policy, repository="" if self._is_drill else status.repository)
