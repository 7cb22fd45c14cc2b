"""Physical restores, with the image's PostgreSQL and pgBackRest."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import re
import shutil
from datetime import datetime
from pathlib import Path

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.base import COPY_FINISHED, COPY_STARTED
from controller.appliances.providers.postgres import pgbackrest, recovery, seed
from controller.appliances.providers.postgres.patroni import member_pgbackrest
from controller.model.errors import EngineFailed
from controller.model.resources import SeedConfig, SeedReport
from controller.state.store import ControllerStore
from tests.controller.appliances.providers.backup_store_support import RunningBackupStore
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.appliances.providers.postgres_support import SUBSCRIBE_SQL, SUBSCRIPTIONS_SQL
from tests.controller.appliances.providers.postgres_support import target as target
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(900)]


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("is_to_time", [False, True])
async def test_copied_stanza_is_continued_and_earlier_times_stay_restorable(
    origin: ImageServer, target: ImageServer, server: RunningBackupStore, is_to_time: bool
) -> None:
    database, old_url = await origin.add("CREATE TABLE t AS SELECT 1")
    await origin.admin(SUBSCRIBE_SQL)
    (origin.data_dir / "patroni.dynamic.json").write_text("{}")
    await origin.back_up()
    times_s = []
    for number in (2, 3):
        times_s.append(await origin.now_s())
        await sql(old_url, f"INSERT INTO t VALUES ({number})")
    await origin.back_up()
    shutil.copytree(server.directory / "one", server.directory / "two", dirs_exist_ok=True)
    report = await target.seed(target.repository, is_isolated=False, target_at=times_s[1] if is_to_time else 0)
    assert (report.is_done, report.warning, report.restored_until_at < times_s[1]) == (True, "", is_to_time)
    assert not (target.data_dir / "patroni.dynamic.json").exists()
    async with target.running():
        with pytest.raises(EngineFailed, match="authentication failed"):
            await sql(PROVIDER.url(database, target.member.ports[0]), "")
        await sql(await target.ensure(database), "INSERT INTO t VALUES (4)")
        assert await target.seed(target.repository) == report
        assert await target.admin(SUBSCRIPTIONS_SQL) == "t|s"
        assert len((await target.archive()).backups) == (1 if is_to_time else 2)
        newest, (_, url) = "1\n2\n4" if is_to_time else "1\n2\n3\n4", await origin.add()
        await PROVIDER.restore(target.member.config, database.name, 0, url)
        assert await sql(url, "TABLE t") == newest
        await target.back_up()
        for target_at, rows in ((times_s[0], "1"), (0, newest)):
            await PROVIDER.restore(target.member.config, database.name, target_at, url)
            assert await sql(url, "TABLE t") == rows


@pytest.mark.parametrize("is_large", [False, True])
async def test_drill_only_reads_and_leaves_no_data_directory_after_a_failure(
    origin: ImageServer,
    target: ImageServer,
    server: RunningBackupStore,
    monkeypatch: pytest.MonkeyPatch,
    is_large: bool,
) -> None:
    if is_large:
        monkeypatch.setattr(pgbackrest, "_DOWNLOAD_MAX_BYTES", 0)
        monkeypatch.setattr(recovery, "_PREFETCH_SEGMENTS_MIN", 0)
    database, url = await origin.add("CREATE TABLE t AS SELECT 1")
    await origin.admin(SUBSCRIBE_SQL)
    await origin.back_up()
    segments = [
        await origin.admin(
            f"INSERT INTO t VALUES ({number}); SELECT pg_walfile_name(pg_switch_wal() - 1)", database.name
        )
        for number in (2, 3)
    ]
    await sql(url, "INSERT INTO t VALUES (4)")
    await origin.archive()
    await origin.admin("ALTER SYSTEM SET archive_command = ''; SELECT pg_reload_conf()")
    (damaged,) = server.directory.rglob(f"{segments[1]}-*")
    damaged.write_bytes(b"damaged")
    for repository, target_at, reason in (
        (target.repository, 0, "no complete backup"),
        (replace(origin.repository, passphrase="wrong"), 0, "passphrase"),
        (origin.repository, 1000, "do not cover that time"),
        (origin.repository, 0, "could not restore file"),  # A read error is not the end of the archive.
    ):
        with pytest.raises(EngineFailed, match=reason):
            await target.seed(repository, target_at=target_at)
        assert not list(target.member.data_dir.glob("pgdata*"))
    damaged.unlink()
    before = files_in(server.directory / "one")
    async with asyncio.TaskGroup() as group:
        attempt = group.create_task(target.seed(origin.repository))
        await async_wait_until("the replay starts", (target.member.data_dir / "pgdata.new/postmaster.pid").exists, 300)
        attempt.cancel()
    assert not target.data_dir.exists()
    assert "has a gap" in (await target.seed(origin.repository)).warning
    async with target.running():
        assert await sql(await target.ensure(database), "TABLE t") == "1\n2"
        assert await target.admin(SUBSCRIPTIONS_SQL) == "f|"
        await target.back_up()
        assert await PROVIDER.verify(target.member.config) == {}
    assert files_in(server.directory / "one") == before


async def test_copy_is_restorable_only_from_its_end_and_up_to_the_confirmed_archive(
    origin: ImageServer, target: ImageServer
) -> None:
    await origin.back_up()
    (database, url), (_, restored_url) = await origin.add(), await origin.add()
    await PROVIDER.set_copy_marker(url, COPY_STARTED)
    during_at = await origin.now_s()
    await sql(url, "CREATE TABLE t AS SELECT 1")
    await PROVIDER.set_copy_marker(url, COPY_FINISHED)
    with pytest.raises(EngineFailed, match="still being filled"):
        await PROVIDER.restore(origin.member.config, database.name, during_at, restored_url)
    with pytest.raises(EngineFailed, match="still being filled"):
        await target.seed(origin.repository, database=database.name, target_at=during_at)
    await sql(url, "INSERT INTO t VALUES (2)")
    origin.member.archive_repository = origin.repository.name
    await PROVIDER.confirm_archive(origin.member)
    assert not (await target.seed(origin.repository)).incomplete_databases  # It does not ask the origin to archive.
    async with target.running():
        assert await sql(await target.ensure(database), "TABLE t") == "1\n2"


async def test_lost_server_returns_its_last_commit_for_a_time_that_its_archive_covers(
    origin: ImageServer, target: ImageServer
) -> None:
    database, url = await origin.add("CREATE TABLE t AS SELECT 1")
    await origin.back_up()
    await sql(url, "INSERT INTO t VALUES (2)")
    target_at = await origin.now_s()
    segment = await origin.admin("SELECT pg_walfile_name(pg_switch_wal() - 1)")

    async def is_archived() -> bool:
        return await origin.admin("SELECT last_archived_wal FROM pg_stat_archiver") == segment

    await async_wait_until("the segment is archived", is_archived, 60)
    with pytest.raises(EngineFailed, match="do not cover that time"):
        await target.seed(origin.repository, target_at=target_at + 600)
    await origin.admin("ALTER SYSTEM SET archive_command = ''; SELECT pg_reload_conf()")
    _, copy_url = await origin.add()
    await PROVIDER.restore(
        replace(origin.member.config, is_repository_retired=True), database.name, target_at, copy_url
    )
    assert await sql(copy_url, "TABLE t") == "1\n2"
    assert (await target.seed(origin.repository, target_at=target_at)).restored_until_at < target_at
    async with target.running():
        assert await sql(await target.ensure(database), "TABLE t") == "1\n2"


async def test_seed_reports_its_progress_in_order(
    origin: ImageServer, target: ImageServer, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, _ = await origin.add("CREATE TABLE t (n int)")
    await origin.back_up()
    for number in range(12):  # These are enough segments to be fetched ahead.
        await origin.admin(f"INSERT INTO t VALUES ({number}); SELECT pg_switch_wal()", database.name)
    await origin.archive()
    monkeypatch.setattr(seed, "PROGRESS_INTERVAL_S", 0.02)
    member, name = target.member, f"{target.member.config.id}/seed"
    member.store, member.config = store.raw, replace(member.config, seed=SeedConfig(repository=origin.repository))
    reports = [SeedReport()]

    async def is_done() -> bool:
        reports.append(await tables.SEED_REPORTS.get(store.raw, name) or SeedReport())
        return reports[-1].is_done

    async with asyncio.TaskGroup() as group:
        seeding = group.create_task(seed.wait_until_seeded(member))
        await async_wait_until("the seed is restored", is_done, 300)
        seeding.cancel()
    texts = dict.fromkeys(report.progress for report in reports if report.progress)
    assert re.match(r"(restoring the files: \d+% of \d+ MiB\n)+replaying the WAL: \d+ of", "\n".join(texts)), texts
    assert (reports[-1].progress, reports[-1].warning) == (UNSET, "")
    async with target.running():
        assert await sql(await target.ensure(database), "SELECT count(*) FROM t") == "12"


async def test_backup_waits_for_an_archive_that_is_behind_but_advancing(
    origin: ImageServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, _ = await origin.add("CREATE TABLE t (n int)")
    command = (await origin.admin("SHOW archive_command")).replace("'", "''")
    await origin.admin("ALTER SYSTEM SET archive_command = ''; SELECT pg_reload_conf()")
    for number in range(12):
        await origin.admin(f"INSERT INTO t VALUES ({number}); SELECT pg_switch_wal()", database.name)
    await origin.admin(f"ALTER SYSTEM SET archive_command = 'sleep 1; {command}'; SELECT pg_reload_conf()")
    monkeypatch.setattr(recovery, "ARCHIVE_TIMEOUT_S", 8)
    await origin.back_up()


async def test_replay_continues_if_the_prefetching_process_cannot_start(
    origin: ImageServer, target: ImageServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    database, _ = await origin.add("CREATE TABLE t AS SELECT 1")
    await origin.back_up()
    monkeypatch.setattr(recovery, "_PREFETCH_SEGMENTS_MIN", 0)
    monkeypatch.setattr(seed, "scratch_directory", lambda: contextlib.nullcontext(target.member.run_dir))
    with (target.member.run_dir / "main-archive-1.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert not (await target.seed(origin.repository)).warning
    async with target.running():
        assert await sql(await target.ensure(database), "TABLE t") == "1"


async def test_restored_tenant_has_no_trace_of_the_other_tenants(origin: ImageServer, target: ImageServer) -> None:
    older, older_url = await origin.add("CREATE TABLE t AS SELECT 'secret-row' AS body")
    await origin.admin(SUBSCRIBE_SQL, older.name)
    await origin.back_up()
    origin.repository = replace(origin.repository, passphrase="rotated", former_passphrases=("phrase",))
    await origin.archive()
    database, url = await origin.add("CREATE TABLE t AS SELECT 'own-row' AS body")
    newer, _ = await origin.add(f"CREATE TABLE t AS SELECT 'secret-row' AS body; GRANT ALL ON t TO {older.name}")
    await sql(older_url, f"INSERT INTO t TABLE t; ALTER DATABASE {older.name} SET application_name = 'secret-setting'")
    for name in ("template1", "postgres", database.name):
        await origin.admin("ANALYZE pg_authid, pg_database", name)
    await sql(url, f"ALTER DATABASE {database.name} SET default_transaction_read_only = on")
    hashes = await origin.admin("SELECT right(rolpassword, 40) FROM pg_authid")
    traces = ["secret-row", "secret-setting", "publisher-secret", older.name, newer.name, *hashes.split()]
    await target.seed(origin.repository, database=database.name, primary=origin.member.config.primary_access)
    files = files_in(target.member.data_dir)
    assert [(path, trace) for path, content in files.items() for trace in traces if trace.encode() in content] == []
    assert any(b"own-row" in content for content in files.values())
    async with target.running():
        assert await sql(await target.adopt(database), "TABLE t; SHOW transaction_read_only") == "own-row\non"
        await target.back_up()
        assert await PROVIDER.verify(target.member.config) == {}


async def test_commits_survive_paused_archiving_a_rotation_and_two_disasters(
    origin: ImageServer, target: ImageServer, server: RunningBackupStore, tmp_path_factory: pytest.TempPathFactory
) -> None:
    database, url = await origin.add("CREATE TABLE t AS SELECT 1")
    await origin.back_up()
    member_pgbackrest(origin.member).suspend_archiving(2**30)
    await sql(url, "INSERT INTO t VALUES (2)")
    segment = await origin.admin("SELECT pg_walfile_name(pg_switch_wal() - 1)")
    refused_sql = f"SELECT 1 FROM pg_stat_archiver WHERE last_failed_wal = '{segment}'"
    await async_wait_until("the segment is held back", lambda: origin.admin(refused_sql), 120)
    for item in (origin, target):
        item.repository = replace(item.repository, passphrase="rotated", former_passphrases=("phrase",))
    await origin.archive()
    shutil.copytree(server.directory / "one", server.directory / "two", dirs_exist_ok=True)
    assert not (await target.seed(target.repository, is_isolated=False)).warning
    async with target.running():
        await sql(await target.ensure(database), "INSERT INTO t VALUES (3)")
        await target.archive()
    last = ImageServer.create(tmp_path_factory.mktemp("pg"), target.repository)
    assert not (await last.seed(target.repository, is_isolated=False)).warning
    async with last.running():
        assert await sql(await last.ensure(database), "TABLE t") == "1\n2\n3"


async def test_latest_names_the_last_archived_time_if_the_running_source_cannot_archive(
    origin: ImageServer, target: ImageServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    (database, url), (_, copy_url) = await origin.add("CREATE TABLE t AS SELECT 1"), await origin.add()
    await origin.back_up()
    await origin.admin("ALTER SYSTEM SET archive_command = 'false'; SELECT pg_reload_conf()")
    await sql(url, "INSERT INTO t VALUES (2)")
    monkeypatch.setattr(recovery, "ARCHIVE_TIMEOUT_S", 1)
    with pytest.raises(EngineFailed, match="has not archived"):
        await target.seed(origin.repository, database=database.name, primary=origin.member.config.primary_access)
    with pytest.raises(EngineFailed, match="has not archived") as failure:
        await PROVIDER.restore(origin.member.config, database.name, 0, copy_url)
    hinted_at = datetime.fromisoformat(failure.value.hint.split()[-1]).timestamp()
    await PROVIDER.restore(origin.member.config, database.name, hinted_at, copy_url)
    assert await sql(copy_url, "TABLE t") == "1"


async def test_commits_after_a_seed_time_stay_restorable_from_the_former_repository(
    origin: ImageServer, target: ImageServer
) -> None:
    database, url = await origin.add("CREATE TABLE t AS SELECT 1")
    await origin.back_up()
    times_s = []
    for number in (2, 3):
        times_s.append(await origin.now_s())
        await sql(url, f"INSERT INTO t VALUES ({number})")
    await origin.archive()
    await target.seed(origin.repository, is_isolated=False, target_at=times_s[0])
    async with target.running():
        _, copy_url = await target.add()
        await target.archive()
        config = replace(target.member.config, repository=origin.repository, is_repository_retired=True)
        await PROVIDER.restore(config, database.name, times_s[1], copy_url)
        assert await sql(copy_url, "TABLE t") == "1\n2"
