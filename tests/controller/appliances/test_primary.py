"""The jobs of appliances: the member's agent, the primary's tasks, and one-off tasks."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.appliances import agent, store_keys, task
from controller.appliances.primary import PrimaryTasks, is_backup_due
from controller.appliances.providers.base import COPY_FINISHED, COPY_STARTED, LocalMember
from controller.appliances.providers.valkey import ValkeyProvider
from controller.model.errors import EngineFailed
from controller.model.resources import (
    ApplianceConfig,
    BackupHistory,
    Database,
    DatabaseStatus,
    Inventory,
    RepositoryAccess,
    SessionUsage,
    StoredBackup,
    TaskRequest,
    WalPosition,
    WriteFailure,
    database_digest,
)
from controller.model.restore_points import PositionRequest
from controller.state.resources.configs import appliance_config
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.reports import appliance_problems
from discovery import clock
from discovery.client import Store, compare_exists
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict
from hostd.tables import PRIMARIES
from hostd.types.limits import MIB
from tests.controller.appliances.support import in_background
from tests.controller.state.resources.inventories import add_appliance, local_member
from tests.support.memory_store import MemoryDiscovery
from tests.support.task_faults import task_faults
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

    async def probe_write(self, member: LocalMember) -> list[WriteFailure]:
        return []

    async def session_usage(self, member: LocalMember) -> list[SessionUsage]:
        return [SessionUsage(74, 100), SessionUsage(75, 100, "db_1"), SessionUsage(100, 100, "db_2")]

    async def backup_history(self, member: LocalMember, repository: RepositoryAccess) -> BackupHistory:
        return BackupHistory(backups=self.backups)

    async def back_up(self, member: LocalMember, repository: RepositoryAccess, *, is_full: bool) -> None:
        self._record(kind := "full" if is_full else "diff")
        self.backups += (StoredBackup(id="1", kind=kind, finished_at=clock.now_s()),)

    async def copy(self, source_url: str, url: str, *, replaces_data: bool) -> None:
        self._record((self.marker, source_url, url, replaces_data))

    async def restore(self, config: ApplianceConfig, database: str, target_at: float, url: str) -> None:
        self._record((database, target_at, url))

    async def verify(self, config: ApplianceConfig) -> dict[str, str]:
        self._record("verify")
        return {}

    async def is_empty(self, url: str) -> bool:
        return not self.has_data

    async def copy_marker(self, url: str) -> str:
        return self.marker

    async def set_copy_marker(self, url: str, marker: str) -> None:
        self.marker = marker


async def run_tasks(tasks: PrimaryTasks) -> None:
    async with supervise() as supervisor:
        tasks.start(supervisor)
        await asyncio.Event().wait()


async def test_member_reports_its_role_and_manages_databases_only_as_the_primary(
    raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, provider = local_member(tmp_path, raw_store, repository=None), RecordingProvider()
    config, inventory, (database,) = member.config, InventoryStore(raw_store), member.config.databases
    member.primary_guards = [compare_exists("/elected")]
    monkeypatch.setattr(agent, "server_provider", lambda _: provider)

    async def observe(delay_s: float = 1) -> tuple[str, bytes | None, list[DatabaseStatus]]:
        await asyncio.sleep(delay_s)
        status, announced = await inventory.status(config.id), await raw_store.get(PRIMARIES.key(f"{config.name}/job"))
        return status.members[1].role, announced.value if announced else None, list(status.databases.values())

    async with in_background(agent.MemberAgent(member, "job").run()):
        assert (await observe(agent.SINGLE_HEARTBEAT_TTL_S + 2), provider.work) == (("starting", None, []), [])
        member.set_role("primary")
        assert await observe() == ("primary", None, [])
        await raw_store.put("/elected", b"")
        applied = DatabaseStatus(digest=database_digest(database))
        assert await observe(3) == ("primary", b"job", [applied])
        assert (await inventory.status(config.id)).members[1].session_usage == (SessionUsage(75, 100, "db_1"),)

        provider.error, disabled = "locked", replace(database, state="disabled")
        await raw_store.put(store_keys.config_key(config.id), encode(replace(config, databases=(disabled,))))
        await raw_store.put(PRIMARIES.key(f"{config.name}/job"), b"deposed")
        assert await observe() == ("primary", b"job", [replace(applied, error="locked")])
        provider.error = ""
        assert (await observe(3))[2] == [DatabaseStatus(digest=database_digest(disabled))]

        member.is_promotable = True
        member.set_role("standby")
        (heartbeat,) = (await raw_store.range(store_keys.heartbeat_key(config.id))).items
        await raw_store.lease_revoke(heartbeat.lease)
        await raw_store.put(store_keys.config_key(config.id), encode(config))
        await raw_store.put(PRIMARIES.key(f"{config.name}/job"), b"next")
        assert ((await observe(6))[:2], provider.work) == (("standby", b"next"), [database, disabled])
        report = (await inventory.status(config.id)).members[1]
        assert (report.job_id, report.is_promotable, report.requires_standby) == ("job", True, False)
        assert not report.session_usage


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

    async with in_background(run_tasks(PrimaryTasks(member, provider, "first"))):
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
        async with in_background(run_tasks(PrimaryTasks(member, provider, "next"))):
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


@pytest.mark.parametrize(
    ("code", "free_bytes", "survives"),
    [(errno.ENOSPC, MIB, True), (errno.ENOSPC, MIB + 1, False), (errno.EIO, MIB, False)],
)
async def test_member_survives_a_write_error_only_on_a_full_volume(
    raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, free_bytes: int, survives: bool
) -> None:
    def fsync(fd: int) -> None:
        if Path(f"/proc/self/fd/{fd}").readlink().parent == tmp_path and os.fstat(fd).st_size:
            raise OSError(code, os.strerror(code))

    member = local_member(tmp_path, raw_store)
    monkeypatch.setattr(agent, "server_provider", lambda _: RecordingProvider())
    monkeypatch.setattr(os, "fsync", fsync)
    usage = SimpleNamespace(f_frsize=1, f_blocks=10 * MIB, f_bfree=free_bytes, f_bavail=free_bytes)
    monkeypatch.setattr(os, "statvfs", {tmp_path: usage}.get)
    with contextlib.nullcontext() if survives else pytest.RaisesGroup(Conflict, flatten_subgroups=True):
        async with in_background(agent.MemberAgent(member, "job").run()):
            await asyncio.sleep(agent.SINGLE_HEARTBEAT_TTL_S / 4)
            assert (await InventoryStore(raw_store).status(member.config.id)).members[1].volume_used_percent == 90


@pytest.mark.parametrize("members_max", [1, 3])
async def test_heartbeat_is_renewed_without_writes_and_expires_sooner_if_there_are_replicas(
    raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, members_max: int
) -> None:
    member = local_member(tmp_path, raw_store)
    key = store_keys.heartbeat_key(member.config.id, 1)
    monkeypatch.setattr(RecordingProvider, "has_urgent_failover", lambda *_: members_max > 1)
    monkeypatch.setattr(agent, "server_provider", lambda _: RecordingProvider())
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(used=0, free=1))
    await raw_store.put(store_keys.config_key(member.config.id), encode(replace(member.config, members={})))
    async with in_background(agent.MemberAgent(member, "job").run()):
        first = await raw_store.get(key)
        assert first
        await asyncio.sleep(8)
        assert await raw_store.get(key) == first
        await raw_store.lease_revoke(first.lease)
        await async_wait_until("the same report is published again", lambda: raw_store.get(key))
    await asyncio.sleep(agent.REPLICATED_HEARTBEAT_TTL_S + 2)
    assert (await raw_store.get(key) is None) == (members_max > 1)


async def test_server_starts_only_once_its_member_is_listed_with_an_address(
    discovery: MemoryDiscovery, raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    served: list[LocalMember] = []

    class TwoPortProvider(RecordingProvider):
        port_count = 2

        async def serve(self, member: LocalMember) -> None:
            served.append(member)
            await super().serve(member)

    config = local_member(tmp_path).config
    (certificate := tmp_path / "cert").write_text(config.secrets.certificate)
    (key := tmp_path / "key").write_text(config.secrets.private_key)
    env = {"STORE_URL": discovery.address, "STORE_CERT": str(certificate), "STORE_CA": str(certificate)}
    env |= {"STORE_KEY": str(key), "FLYNN_APP_ID": config.id, "HOSTNAME": "job"}
    env |= {"MEMBER": "2", "MEMORY_BYTES": "99", "PORT_0": "7", "PORT_1": "8"}
    monkeypatch.setattr(agent, "server_provider", lambda _: TwoPortProvider())
    monkeypatch.setattr(agent, "DATA_DIR", tmp_path)
    monkeypatch.setattr(agent, "RUN_DIR", tmp_path / "run")
    async with in_background(agent.serve(env)):
        for members in ({1: "a"}, {1: "a", 2: ""}, {1: "a", 2: "b"}):
            assert not served
            await raw_store.put(store_keys.config_key(config.id), encode(replace(config, members=members)))
            await asyncio.sleep(1)
    (member,) = served
    assert (member.host_ip, member.ports, member.memory_bytes) == ("b", (7, 8), 99)
    assert (member.data_dir, member.run_dir) == (tmp_path, tmp_path / "run")
    assert (await InventoryStore(raw_store).status(config.id)).members[2].job_id == "job"


async def test_failing_backup_backs_off_and_keeps_only_the_history_of_the_same_repository(
    raw_store: Store, tmp_path: Path
) -> None:
    failure_times_s: list[float] = []

    class UnreadableRepositoryProvider(RecordingProvider):
        async def backup_history(self, member: LocalMember, repository: RepositoryAccess) -> BackupHistory:
            if self.error:
                failure_times_s.append(clock.monotonic_s())
                raise OSError(self.error)
            return await super().backup_history(member, repository)

    async def history_after(delay_s: float, error: str, **changes: Any) -> tuple[int, str]:
        provider.error, member.config = error, replace(member.config, **changes)
        failure_times_s.clear()
        member.notifier.notify()
        await asyncio.sleep(delay_s)
        history = (await InventoryStore(raw_store).status(member.config.id)).history
        return len(history.backups), history.error

    member, provider = local_member(tmp_path, raw_store, databases=()), UnreadableRepositoryProvider()
    async with in_background(run_tasks(PrimaryTasks(member, provider, "job"))):
        assert await history_after(15, "unreadable", backup_request="1") == (1, "unreadable")
        assert [round(b - a) for a, b in itertools.pairwise(failure_times_s)] == [2, 4, 8]
        assert await history_after(1, "", backup_request="2") == (2, "")
        assert await history_after(3, "gone", repository=RepositoryAccess(name="new", passphrase="")) == (0, "gone")
        assert len(failure_times_s) == 2


async def test_primary_publishes_its_reports_after_an_outage_of_the_store(
    discovery: MemoryDiscovery, tmp_path: Path
) -> None:
    async with Store(discovery.address, timeout_s=1) as store:
        member = local_member(tmp_path, store)
        await discovery.stop()
        async with in_background(run_tasks(PrimaryTasks(member, RecordingProvider(), "job"))):
            await asyncio.sleep(3)
            await discovery.start()
            await asyncio.sleep(5)
        status = await InventoryStore(store).status(member.config.id)
    assert (len(status.databases), len(status.history.backups)) == (1, 1)


async def test_member_follows_separate_database_records_and_outlives_unreadable_ones(
    raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, provider = local_member(tmp_path, raw_store, repository=None), RecordingProvider()
    config, (database,) = member.config, member.config.databases
    name, disabled = f"{config.id}/database_configs/{database.name}", replace(database, state="disabled")
    monkeypatch.setattr(agent, "server_provider", lambda _: provider)
    member.set_role("primary")
    async with in_background(agent.MemberAgent(member, "job").run()):
        for key, value, expected in (
            (tables.DATABASE_CONFIGS.key(name), encode(database), database),
            (store_keys.config_key(config.id), encode(replace(config, databases=())), database),
            (store_keys.config_key(config.id), b"{", database),
            (tables.DATABASE_CONFIGS.key(name), b"{", database),
            (tables.DATABASE_CONFIGS.key(name), encode(disabled), disabled),
        ):
            await raw_store.put(key, value)
            await asyncio.sleep(1)
            status = await InventoryStore(raw_store).status(config.id)
            assert status.databases == {database.name: DatabaseStatus(digest=database_digest(expected))}
    assert (provider.work, (await tables.DATABASE_STATUSES.list(raw_store)).readable) == ([database, disabled], {})


async def test_failing_task_of_a_member_is_reported_and_does_not_stop_the_server(
    raw_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, appliance = local_member(tmp_path, raw_store), add_appliance(Inventory())
    monkeypatch.setattr(agent, "server_provider", lambda _: RecordingProvider())
    member.set_role("primary")

    async def reported_tasks() -> list[str]:
        await asyncio.sleep(45)
        problems = appliance_problems(appliance, [], await InventoryStore(raw_store).status(member.config.id), [])
        return [problem.message.partition(": ")[2] for problem in problems if problem.kind == "task"]

    with task_faults() as faults:
        faults.set("announcement", "backups", "configuration", "databases")
        async with in_background(agent.MemberAgent(member, "job").run()):
            assert await reported_tasks() == ["announcement, backups, configuration, databases."]
            faults.set()
            assert await reported_tasks() == []


class MarkingProvider(RecordingProvider):
    has_wal_positions = True

    async def mark_position(self, member: LocalMember, database: str) -> tuple[WalPosition, int]:
        self._record(database)
        return WalPosition(lsn=len(self.work), marker="0" * 16), 7


async def test_only_the_elected_primary_answers_each_position_request_once(raw_store: Store, tmp_path: Path) -> None:
    member, provider = local_member(tmp_path, raw_store, repository=None), MarkingProvider()
    name, (database,) = f"{member.config.id}/positions/x", member.config.databases
    member.primary_guards = [compare_exists("/elected")]

    async def ask(token: str, database_name: str = database.name) -> PositionRequest:
        await tables.POSITION_REQUESTS.put(raw_store, name, PositionRequest(token=token, database=database_name))
        await asyncio.sleep(1)
        answer = await tables.POSITION_REQUESTS.get(raw_store, name)
        assert answer
        return answer

    await raw_store.put("/elected", b"")
    async with in_background(run_tasks(PrimaryTasks(member, provider, "job"))):
        answer = await ask("a")
        assert (bool(answer.position), answer.size_bytes, provider.work.count(database.name)) == (True, 7, 1)
        assert (await ask("b", "db_'")).error == "the server does not have the database"
        provider.error = "disk full"
        assert (await ask("c")).error == "disk full"
        await raw_store.delete("/elected")
        assert not (await ask("d")).is_answered
