"""Valkey and MariaDB are dumped every hour if their repository is in a bucket."""

from __future__ import annotations

from datetime import UTC, datetime

from msgspec.structs import replace

from controller.appliances.primary import HISTORY_INTERVAL_S, is_backup_due, is_hourly_backup_due
from controller.appliances.providers.restic import ResticSnapshot
from controller.appliances.providers.snapshots import HOURLY_BACKUPS_KEPT, expired_dumps
from controller.model.resources import HOURLY_BACKUP_KIND, BackupHistory, Inventory, Verification
from controller.state.resources.reports import is_verification_due
from tests.controller.state.resources.inventories import add_appliance


def test_hourly_dumps_displace_no_nightly_dump_and_cause_no_test_restore() -> None:
    appliance, snapshots, test_count = add_appliance(Inventory()), list[ResticSnapshot](), 0
    history = BackupHistory()
    for now_s in range(3 * 3600, 5 * 86400, int(HISTORY_INTERVAL_S)):
        is_nightly = is_backup_due(history, now_s)
        if is_nightly or is_hourly_backup_due(history, now_s):
            tags = () if is_nightly else (f"kind={HOURLY_BACKUP_KIND}",)
            snapshots.append(ResticSnapshot(str(now_s), datetime.fromtimestamp(now_s, UTC), tags))
            for expired in expired_dumps(snapshots):
                snapshots.remove(expired)
            history = BackupHistory(backups=tuple(snapshot.backup for snapshot in snapshots))
        assert now_s - history.backups[-1].finished_at < 3600
        if is_verification_due(appliance, history):
            appliance = replace(appliance, verification=Verification(backup_id=history.backups[-1].id))
            test_count += 1
    assert (test_count, len(snapshots)) == (5, 5 + HOURLY_BACKUPS_KEPT)
