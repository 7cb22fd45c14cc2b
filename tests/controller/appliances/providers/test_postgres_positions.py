"""Restores to a WAL position, with the image's PostgreSQL and pgBackRest."""

from __future__ import annotations

import os
import signal

import pytest
from msgspec.structs import replace

from controller.model.errors import EngineFailed
from controller.model.resources import WalPosition
from tests.controller.appliances.providers.backup_store_support import DATABASE_TWO, RunningBackupStore
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, repository_in, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(900)]


async def test_position_is_restored_across_timelines_and_repositories_unless_it_is_lost(
    origin: ImageServer, server: RunningBackupStore
) -> None:
    async def mark_after(number: int) -> WalPosition:
        await sql(url, f"INSERT INTO t VALUES ({number})")
        position, size_bytes = await PROVIDER.mark_position(origin.member, database.name)
        assert size_bytes > 2**20
        return position

    async def rows_at(position: WalPosition) -> str:
        config = replace(origin.member.config, is_repository_retired=True)
        await PROVIDER.restore_position(config, database.name, position, copy_url)
        return await sql(copy_url, "SELECT string_agg(n::text, '' ORDER BY n) FROM t")

    (database, url), (_, copy_url) = await origin.add("CREATE TABLE t (n int)"), await origin.add()
    before_backup = await mark_after(1)
    await origin.back_up()
    first = await mark_after(2)
    await origin.archive()
    pid_file = origin.data_dir / "postmaster.pid"
    os.kill(int(pid_file.read_text().split()[0]), signal.SIGQUIT)
    await async_wait_until("the server has stopped", lambda: not pid_file.exists())
    async with origin.running():  # This starts a new timeline.
        second = await mark_after(3)
        segment = await origin.admin("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")
        after_gap = await mark_after(4)
        await origin.archive()
        origin.repository = repository_in(server, DATABASE_TWO)
        await origin.archive()
        (path,) = server.directory.rglob(f"{segment}-*")
        path.unlink()
        assert (await rows_at(first), await rows_at(second)) == ("12", "123")
        for position, reason in (
            (before_backup, "has expired"),
            (replace(first, marker="0" * 16), "was lost in a failover"),
            (after_gap, "has a gap"),
        ):
            with pytest.raises(EngineFailed, match=reason):
                await rows_at(position)
