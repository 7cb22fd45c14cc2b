"""The WAL archive across a failover, a gap and a change of repository, with real servers and a real backup store."""

from __future__ import annotations

import os
import signal

import pytest
from msgspec.structs import replace

from controller.appliances.providers.postgres.patroni import PatroniSupervisor, member_pgbackrest
from tests.controller.appliances.providers.backup_store_support import DATABASE_TWO, RunningBackupStore
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, repository_in, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time]


async def test_gap_ends_a_window_until_the_next_primary_archives_its_copy(
    origin: ImageServer, server: RunningBackupStore
) -> None:
    await origin.admin("ALTER SYSTEM SET wal_keep_size = '256MB'")
    await origin.admin("SELECT pg_reload_conf()")
    database, url = await origin.add("CREATE TABLE t AS SELECT 1")
    await origin.back_up()
    before_gap_at = await origin.now_s()
    (backup,) = (await origin.archive()).backups
    await sql(url, "INSERT INTO t VALUES (2)")
    segment = await origin.admin("SELECT pg_walfile_name(pg_current_wal_lsn())")
    await origin.archive()
    (path,) = server.directory.rglob(f"{segment}-*")
    path.unlink()
    history = await origin.archive()
    (window,) = list(history.earlier_windows or ())
    assert (history.backups, window.first_at) == ((), backup.finished_at)
    assert before_gap_at + 4 < window.until_at < await origin.now_s() + 5

    pid_file = origin.data_dir / "postmaster.pid"
    os.kill(int(pid_file.read_text().split()[0]), signal.SIGQUIT)
    await async_wait_until("the server has stopped", lambda: not pid_file.exists())
    async with origin.running():
        assert (await origin.archive()).backups == (backup,)
        _, copy_url = await origin.add()
        await PROVIDER.restore(origin.member.config, database.name, 0, copy_url)
        assert await sql(copy_url, "TABLE t") == "1\n2"


async def test_former_repository_restores_the_moment_before_the_change(
    origin: ImageServer, server: RunningBackupStore
) -> None:
    await origin.back_up()
    database, _ = await origin.add("CREATE TABLE t AS SELECT 1")
    changed_at, origin.repository = await origin.now_s(), repository_in(server, DATABASE_TWO)
    await origin.archive()
    _, url = await origin.add()
    await PROVIDER.restore(replace(origin.member.config, is_repository_retired=True), database.name, changed_at, url)
    assert await sql(url, "TABLE t") == "1"


async def test_wal_waits_while_the_repository_is_withdrawn(origin: ImageServer, server: RunningBackupStore) -> None:
    async def has_failed() -> bool:
        return await origin.admin("SELECT last_failed_wal FROM pg_stat_archiver") == segment

    origin.member.config = replace(origin.member.config, repository=None)
    await PatroniSupervisor(origin.member)._configure_archiving()
    segment = await origin.admin("CREATE TABLE t (); SELECT pg_walfile_name(pg_switch_wal() - 1)")
    await async_wait_until("the archiver has tried the segment", has_failed)
    assert not list(server.directory.rglob(f"{segment}-*"))
    await origin.archive()
    assert segment in await member_pgbackrest(origin.member).segments()
