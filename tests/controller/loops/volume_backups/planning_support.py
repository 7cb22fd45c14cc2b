"""Records from which volume backups are planned."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from controller.model.resources import StoredBackup, VolumeBackupPolicy
from controller.model.volume_backups import (
    CompletedRestore,
    PendingRestore,
    VolumeBackupState,
    VolumeRun,
    VolumeRunItem,
    VolumeRunKind,
)
from hostd.types.volumes import VolumeMove, VolumeRecord

NOW_S = 1e9
BACKUP = StoredBackup(id="aa", kind="snapshot", finished_at=NOW_S - 100)
DATA = VolumeRecord(app_id="id", app_name="shop", name="data", id="1" * 16, host_id="one", state="ready")
LOGS = replace(DATA, name="logs", id="2" * 16)
POLICY = VolumeBackupPolicy(app_id="id", name="data", interval_s=3600, has_failover=True, repository="repo")
ITEM = VolumeRunItem(
    name="data", volume_id=DATA.id, repository="repo", name_on_host="shop.data+" + "f" * 16, backup=BACKUP
)
MOVING = replace(DATA, move=VolumeMove(host_id="two", id="3" * 16))
RESTORE_REQUEST = PendingRestore(backup=BACKUP, volume_id=DATA.id)
FAILOVER = CompletedRestore(
    backup=BACKUP, is_failover=True, host_id="two", old_host_id="one", old_volume_id=DATA.id, restored_at=NOW_S
)


def backup_state(**changes: Any) -> VolumeBackupState:
    times = {"backup_attempted_at": NOW_S - 100, "verification_attempted_at": NOW_S - 100}
    fields = {"repository": "repo", "backups": (BACKUP,), "volume_id": DATA.id, **times, **changes}
    return VolumeBackupState().with_status("data", **fields)


def run_of(kind: VolumeRunKind, **changes: Any) -> VolumeRun:
    return VolumeRun(kind=kind, job_id="job", host_id="two", items=(replace(ITEM, **changes),))
