"""A password rotation against an old login that resists it, with the image's PostgreSQL."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import psycopg
import pytest
from msgspec.structs import replace

from controller.model.errors import EngineFailed
from controller.state.resources import records
from tests.controller.appliances.providers.postgres_servers import ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.appliances.providers.test_backup_store import server as server

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time]


async def test_old_login_cannot_block_its_revocation_by_locking_the_owner(origin: ImageServer) -> None:
    async def keep_locking() -> None:
        while True:
            with suppress(psycopg.Error):
                async with await psycopg.AsyncConnection.connect(url, host="127.0.0.1") as session:
                    await session.execute("ALTER ROLE CURRENT_USER PASSWORD 'chosen'")
                    has_lock.set()
                    await session.execute("SELECT pg_sleep(600)")
            await asyncio.sleep(0.02)

    database, url = await origin.add("CREATE TABLE t AS SELECT 1; ALTER ROLE CURRENT_USER SET work_mem = '5MB'")
    old, new, has_lock = database.logins[0], records.new_login(database.name), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        attacker = group.create_task(keep_locking())
        await has_lock.wait()
        for logins in ((old, new), (new, old), (new,)):
            new_url = await origin.ensure(replace(database, logins=logins))
        sessions_sql = "SELECT state FROM pg_stat_activity WHERE starts_with(usename, current_database())"
        assert await sql(new_url, f"TABLE t; SHOW work_mem; {sessions_sql}") == "1\n5MB\nactive"
        attacker.cancel()
    with pytest.raises(EngineFailed, match="authentication failed"):
        await sql(url, "")
