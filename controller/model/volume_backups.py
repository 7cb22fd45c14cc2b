"""The status records, job messages and API bodies of volume backups."""

from __future__ import annotations

from typing import Literal

import msgspec

from controller.model.resources import RepositoryAccess, StoredBackup
from discovery.wire.limits import NameStr

REQUEST_PATH = "/run/secrets/request.json"
MOUNTS_DIR = "/volumes"
DEFAULT_PAUSE_MAX_S = 10.0

VolumeRunKind = Literal["backup", "verify", "restore", "failover"]

# Records


class PendingRestore(msgspec.Struct, frozen=True, kw_only=True):
    """A request to replace the copy `volume_id`. It is invalid once the volume has another ID."""

    backup: StoredBackup
    volume_id: str


class CompletedRestore(msgspec.Struct, frozen=True, kw_only=True):
    """A restore onto `host_id`, which replaced the copy `old_volume_id` on `old_host_id`."""

    backup: StoredBackup
    is_failover: bool
    host_id: str
    old_host_id: str
    old_volume_id: str
    restored_at: float


class VolumeBackupStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The backups of one volume.

    Attributes:
        repository: The repository of the newest backup. It changes to the policy's after the first backup there.
        former_repositories: By ID, the repository of each backup from before that change.
        backups: The backups that the leader accepted, in that order. Snapshots of failed or abandoned runs are omitted.
        volume_id, size_bytes: The ID and capacity of the copy that was last backed up.
        needs_repair: Set from a failed test restore until the next backup, which then reads all files again.
        replaced_copies: Replaced copies that only an operator deletes. It maps their names to their hosts.
    """

    repository: str = ""
    backups: tuple[StoredBackup, ...] = ()
    volume_id: str = ""
    size_bytes: int = 0
    is_backup_requested: bool = False
    backup_attempted_at: float = 0
    backup_error: str = ""
    is_verification_requested: bool = False
    verification_attempted_at: float = 0
    verification_error: str = ""
    verified_at: float = 0
    needs_repair: bool = False
    pending_restore: PendingRestore | None = None
    restore_error: str = ""
    failover_attempted_at: float = 0
    failover_error: str = ""
    last_restore: CompletedRestore | None = None
    replaced_copies: dict[str, str] = msgspec.field(default_factory=dict, name="kept_copies")
    former_repositories: dict[str, str] | msgspec.UnsetType = msgspec.UNSET

    @property
    def repositories(self) -> set[str]:
        """The repositories that hold `backups`."""
        return {self.repository, *(self.former_repositories or {}).values()}

    def repository_of(self, backup: StoredBackup) -> str:
        """Return the repository that holds a backup."""
        return (self.former_repositories or {}).get(backup.id, self.repository)


class VolumeRunItem(msgspec.Struct, frozen=True, kw_only=True):
    """One volume of a run. `volume_id` is the volume's ID when the run began.

    The job mounts `name_on_host`. For a backup that is the volume. Otherwise it is a new one, which receives `backup`.
    """

    name: str
    volume_id: str
    repository: str
    name_on_host: str
    size_bytes: int = 0
    backup: StoredBackup | None = None
    needs_repair: bool = False


class VolumeRun(msgspec.Struct, frozen=True, kw_only=True):
    """A job in progress. Only a failover has more than one item."""

    kind: VolumeRunKind
    job_id: str
    host_id: str
    items: tuple[VolumeRunItem, ...]


class VolumeBackupState(msgspec.Struct, frozen=True, kw_only=True):
    """The volume backups of one app, which has one run at a time.

    `waiting_reason` explains why a due run cannot start yet.
    `garbage` maps the names of volumes to delete to their hosts.
    """

    volumes: dict[str, VolumeBackupStatus] = {}
    run: VolumeRun | None = None
    waiting_reason: str = ""
    garbage: dict[str, str] = {}

    def status(self, name: str) -> VolumeBackupStatus:
        """Return the status of a volume, which is empty if nothing has been recorded."""
        return self.volumes.get(name, VolumeBackupStatus())

    def with_status(self, name: str, **changes: object) -> VolumeBackupState:
        """Return a copy in which the given fields of a volume's status are changed."""
        status = msgspec.structs.replace(self.status(name), **changes)
        return msgspec.structs.replace(self, volumes=self.volumes | {name: status})


# Input and output of the job


class VolumeJobItem(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that is mounted at `MOUNTS_DIR/NAME`, and the backup to restore into it.

    `listed_ids` tells a backup job which snapshots are in `VolumeBackupStatus.backups`.
    """

    name: str
    repository: RepositoryAccess
    backup_id: str = ""
    needs_repair: bool = False
    listed_ids: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


class VolumeJobRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `REQUEST_PATH`."""

    kind: VolumeRunKind
    items: tuple[VolumeJobItem, ...]


class VolumeJobResult(msgspec.Struct, frozen=True, kw_only=True):
    """The job's standard output. With a `new_backup`, `remaining_ids` lists all snapshots in the repository."""

    error: str = ""
    new_backup: StoredBackup | None = None
    remaining_ids: tuple[str, ...] = ()


# API


class NewVolumeBackupPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """A request to enable or change the backups of a volume. `None` keeps the current value, or selects the default."""

    interval_s: float | None = None
    has_failover: bool | None = None
    failover_grace_s: float | None = None
    pause_max_s: float | msgspec.UnsetType = msgspec.UNSET


class NewVolumeRestore(msgspec.Struct, frozen=True, kw_only=True):
    """A request to restore a volume. `backup_id` may be a unique prefix. If it is empty, the newest backup is used.

    With `is_undo`, the copy that the last restore has replaced returns instead. `backup_id` must then be the whole ID
    of the backup that this restore has used.
    """

    backup_id: NameStr = ""
    is_undo: bool | msgspec.UnsetType = msgspec.UNSET


class VolumeBackupReport(msgspec.Struct, frozen=True, kw_only=True):
    """The backups of a volume, oldest first.

    Attributes:
        interval_s: 0 if backups are disabled.
        destination: The nodes or the bucket, or empty until one is assigned.
        pause_max_s: The longest pause for a snapshot, unless it is the default.
        shares_disk: Whether the backups are on the volume's own node.
        pending: The operations that are requested or running. `waiting_reason` explains why they cannot start yet.
        progress: How far a running restore or failover is, in restic's words.
        errors: The error of the last attempt of each operation that failed.
        notes: Sentences on the last restore or failover, and on the replaced copies.
        undoable_restore: The last restore, if the copy that it has replaced is still on the volume's node.
    """

    name: str
    interval_s: float = 0
    has_failover: bool = False
    failover_grace_s: float = 0
    pause_max_s: float | msgspec.UnsetType = msgspec.UNSET
    destination: str = ""
    shares_disk: bool = False
    is_in_bucket: bool = False
    is_in_kit: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether a recovery kit holds the keys of the backups."""
    backups: tuple[StoredBackup, ...] = ()
    verified_at: float = 0
    pending: tuple[VolumeRunKind, ...] = ()
    waiting_reason: str = ""
    progress: str | msgspec.UnsetType = msgspec.UNSET
    errors: dict[VolumeRunKind, str] = {}
    notes: tuple[str, ...] = ()
    undoable_restore: CompletedRestore | msgspec.UnsetType = msgspec.UNSET

    @property
    def consistency(self) -> str:
        """Sentences on whether the newest backup is one instant, and on its pause. Empty if there is no backup."""
        if not self.backups:
            return ""
        backup = self.backups[-1]
        pause = f" Writes were paused for {backup.pause_s:.2f} s." if backup.pause_s else ""
        if backup.kind == "instant":
            return f"The newest backup of volume {self.name} is one instant.{pause}"
        reason = f", because {backup.snapshot_error}" if backup.snapshot_error else ""
        return (
            f"The newest backup of volume {self.name} was read while it was in use{reason}. "
            f"Files that changed meanwhile, such as a database, may be inconsistent.{pause}"
        )
