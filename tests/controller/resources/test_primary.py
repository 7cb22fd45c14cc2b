"""The schedule of nightly backups."""

from __future__ import annotations

import pytest

from controller.resources.job.primary import is_backup_due
from controller.resources.types import BackupHistory, StoredBackup


@pytest.mark.parametrize(
    ("finished_hours", "now_hour", "is_due"),
    [
        pytest.param([], 12, True, id="no-backup"),
        pytest.param([3], 26.99, False, id="before-three"),
        pytest.param([26.99], 27, True, id="at-three"),
        pytest.param([3, 27.5], 28, False, id="done-tonight"),
        pytest.param([3, 1000], 28, True, id="future-backup-does-not-count"),
        pytest.param([1000, 27.5], 28, False, id="future-backup-does-not-repeat"),
    ],
)
def test_backup_is_due_once_after_three_utc(finished_hours: list[float], now_hour: float, is_due: bool) -> None:
    backups = tuple(StoredBackup(id=str(hour), kind="full", finished_at=hour * 3600) for hour in finished_hours)
    assert is_backup_due(BackupHistory(backups=backups), now_hour * 3600) is is_due
