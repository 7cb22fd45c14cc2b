"""The jobs of appliances: the member's agent, the primary's tasks, and one-off tasks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller.errors import EngineFailed
from controller.resources import store_keys
from controller.resources.configs import appliance_config
from controller.resources.inventory import InventoryStore
from controller.resources.job import agent, task
from controller.resources.job.primary import PrimaryTasks, is_backup_due
from controller.resources.providers.base import COPY_FINISHED, COPY_STARTED, LocalMember
from controller.resources.providers.valkey import ValkeyProvider
from controller.resources.types import (
    ApplianceConfig,
    BackupHistory,
    Database,
    DatabaseStatus,
    Inventory,
    RepositoryAccess,
    StoredBackup,
    TaskRequest,
    database_digest,
)
from controller.state.store import encode
from discovery.client import Store, compare_exists
from discovery.wire import clock
from discovery.wire.errors import Conflict
from router.client import primary_key
from tests.controller.resources.inventories import add_appliance, local_member
from tests.support.virtual_time import step_wall_clock
from tests.support.waiting import async_wait_until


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


class RecordingProvider(ValkeyProvider):
    """A provider that records its work. While `error` is set, the work fails."""

    def __init__(self) -> None:
        self.work: list[object] = []
        self.error, self.marker, self.has_data = "", "", False
        self.backups: tuple[StoredBackup, ...] = ()

    def _record(self, item: object) -> None:
        if self.error:
            raise EngineFailed(self.error)
        self.work.append(item)

    async def serve(self, member: LocalMember) -> None:
        await asyncio.Event().wait()

    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        self._record(database)

    async def backup_history(self, member: LocalMember, repository: RepositoryAccess) -> BackupHistory:
        return BackupHistory(backups=self.backups)

    async def back_up(self, member: LocalMember, repository: RepositoryAccess, *, is_full: bool) -> None:
        self._record(kind := "full" if is_full else "diff")
        self.backups += (StoredBackup(id="1", kind=kind, finished_at=clock.now_s()),)

    async def copy(self, source_url: str, url: str, *, replaces_data: bool) -> None:
        self._record((self.marker, source_url, url, replaces_data))

    async def restore(self, config: ApplianceConfig, database: str, target_at: float, url: str) -> None:
        self._record((database, target_at, url))

    async def verify(self, config: ApplianceConfig) -> None:
        self._record("verify")

    async def is_empty(self, url: str) -> bool:
        return not self.has_data

    async def copy_marker(self, url: str) -> str:
        return self.marker

    async def set_copy_marker(self, url: str, marker: str) -> None:
        self.marker = marker


@contextlib.asynccontextmanager
async def in_background(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run `work` during the block. Its first virtual second has passed on entry."""
    async with asyncio.TaskGroup() as group:
        running = group.create_task(work)
        await asyncio.sleep(1)
        yield
        running.cancel()


async def test_member_reports_its_role_and_manages_databases_only_as_the_primary(
    raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, provider = local_member(tmp_path, raw_store, repository=None), RecordingProvider()
    config, inventory, (database,) = member.config, InventoryStore(raw_store), member.config.databases
    member.primary_guards = [compare_exists("/elected")]
    monkeypatch.setattr(agent, "server_provider", lambda _: provider)

    async def observe(delay_s: float = 1) -> tuple[str, bytes | None, list[DatabaseStatus]]:
        await asyncio.sleep(delay_s)
        status, announced = await inventory.status(config.id), await raw_store.get(primary_key(config.name))
        return status.members[1].role, announced.value if announced else None, list(status.databases.values())

    async with in_background(agent.MemberAgent(member, "job").run()):
        assert (await observe(agent.SINGLE_HEARTBEAT_TTL_S + 2), provider.work) == (("starting", None, []), [])
        member.set_role("primary")
        assert await observe() == ("primary", None, [])
        await raw_store.put("/elected", b"")
        applied = DatabaseStatus(digest=database_digest(database))
        assert await observe(3) == ("primary", b"job", [applied])

        provider.error, disabled = "locked", replace(database, state="disabled")
        await raw_store.put(store_keys.config_key(config.id), encode(replace(config, databases=(disabled,))))
        await raw_store.put(primary_key(config.name), b"deposed")
        assert await observe() == ("primary", b"job", [replace(applied, error="locked")])
        provider.error = ""
        assert (await observe(3))[2] == [DatabaseStatus(digest=database_digest(disabled))]

        member.is_promotable = True
        member.set_role("standby")
        (heartbeat,) = (await raw_store.range(store_keys.heartbeat_key(config.id))).items
        await raw_store.lease_revoke(heartbeat.lease)
        await raw_store.put(store_keys.config_key(config.id), encode(config))
        await raw_store.put(primary_key(config.name), b"next")
        assert ((await observe(6))[:2], provider.work) == (("standby", b"next"), [database, disabled])
        report = (await inventory.status(config.id)).members[1]
        assert (report.job_id, report.is_promotable, report.requires_standby) == ("job", True, False)


@pytest.mark.parametrize("problem", ["address of this node has changed", "cannot write to"])
async def test_member_exits_on_a_new_address_or_an_unwritable_disk(
    raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    member = local_member(tmp_path, raw_store)
    monkeypatch.setattr(agent, "server_provider", lambda _: RecordingProvider())
    address = "192.0.2.9" if "address" in problem else ""
    await raw_store.put(store_keys.config_key(member.config.id), encode(replace(member.config, members={1: address})))
    if not address:
        member.run_dir.rmdir()
    with pytest.RaisesGroup(pytest.RaisesExc(Conflict, match=problem)):
        await asyncio.wait_for(agent.MemberAgent(member, "job").run(), 5)


async def test_primary_backs_up_at_first_nightly_and_on_request(raw_store: Store, tmp_path: Path) -> None:
    step_wall_clock(86400 - clock.now_s() % 86400 + 12 * 3600)
    member, provider = local_member(tmp_path, raw_store, databases=()), RecordingProvider()

    async def history() -> BackupHistory:
        return (await InventoryStore(raw_store).status(member.config.id)).history

    async with in_background(PrimaryTasks(member, provider, "first").run()):
        provider.error, member.config = "full disk", replace(member.config, backup_request="now")
        member.notifier.notify()
        await asyncio.sleep(1)
        assert (await history()).error == "full disk (the destination is the S3 bucket https://s3.test/b)"
        provider.error = ""
        await async_wait_until("the backup is retried", lambda: provider.work == ["full", "full"], 5)
        await asyncio.sleep(1)
    for days, needs_full_backup in ((0, False), (1, False), (1, True)):
        step_wall_clock(days * 86400)
        member.config = replace(member.config, needs_full_backup=needs_full_backup)
        async with in_background(PrimaryTasks(member, provider, "next").run()):
            pass
    assert provider.work == ["full", "full", "diff", "full"]
    assert member.config.repository
    expected = BackupHistory(backups=provider.backups, repository=member.config.repository.name, request="now")
    assert await history() == expected


async def test_initial_copy_is_resumed_but_never_repeated_or_written_over_other_data(tmp_path: Path) -> None:
    provider = RecordingProvider()
    request = TaskRequest(provider="redis", operation="load", url="to", source_url="from", replaces_data=True)
    provider.has_data = True
    with pytest.raises(Conflict, match="already has other data"):
        await task.copy_once(provider, request)
    provider.has_data, provider.error = False, "interrupted"
    with pytest.raises(EngineFailed):
        await task.copy_once(provider, request)
    provider.has_data, provider.error = True, ""
    for _ in range(2):
        await task.copy_once(provider, request)
    assert (provider.work, provider.marker) == ([(COPY_STARTED, "from", "to", True)], COPY_FINISHED)
    request = replace(request, appliance=local_member(tmp_path).config, database="db", target_at=5)
    for operation in ("restore", "verify"):
        await task.execute(provider, replace(request, operation=operation))
    assert provider.work[1:] == [("db", 5, "to"), "verify"]
