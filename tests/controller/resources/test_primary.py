"""The schedule of nightly and requested backups."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.errors import EngineFailed
from controller.resources.configs import appliance_config
from controller.resources.job.primary import PrimaryTasks, is_backup_due
from controller.resources.providers.base import LocalMember
from controller.resources.providers.valkey import ValkeyProvider
from controller.resources.types import BackupHistory, Inventory, RepositoryAccess, StoredBackup
from discovery.client import Store
from discovery.wire import clock
from tests.controller.resources.inventories import add_appliance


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


class FailingOnceProvider(ValkeyProvider):
    """A provider that has tonight's backup, and whose next backup fails."""

    attempt_count = 0

    async def backup_history(self, member: LocalMember, repository: RepositoryAccess) -> BackupHistory:
        return BackupHistory(backups=(StoredBackup(id="1", kind="full", finished_at=clock.now_s()),))

    async def back_up(self, member: LocalMember, repository: RepositoryAccess, *, is_full: bool) -> None:
        self.attempt_count += 1
        if self.attempt_count == 1:
            raise EngineFailed("disk full")


async def test_failed_requested_backup_is_retried_by_the_next_job(tmp_path: Path) -> None:
    inventory, provider, history = Inventory(), FailingOnceProvider(), BackupHistory()
    config = replace(appliance_config(inventory, add_appliance(inventory), None), backup_request="new")
    repository, outcomes = RepositoryAccess(name="repository", passphrase=""), []
    async with Store("http://127.0.0.1:1") as store:
        member = LocalMember(
            number=1,
            config=config,
            store=store,
            data_dir=tmp_path,
            run_dir=tmp_path,
            host_ip="",
            ports=(),
            memory_bytes=0,
        )
        for job_id in "abc":
            history = await PrimaryTasks(member, provider, job_id)._back_up_if_due(
                provider, config, repository, history
            )
            outcomes.append((provider.attempt_count, history.error))
    assert outcomes == [(1, "disk full"), (2, ""), (2, "")]
