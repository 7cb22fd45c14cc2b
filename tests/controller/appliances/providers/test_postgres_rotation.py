"""A password rotation against an old login that resists it, and sessions on a standby, with the image's PostgreSQL."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import suppress

import psycopg
import pytest
from msgspec.structs import replace

from controller.appliances.providers.commands import run_program, running_process
from controller.appliances.providers.postgres import client
from controller.appliances.providers.postgres.read_sessions import ReadSessionCloser
from controller.appliances.providers.snapshots import wait_until_ready
from controller.model.errors import EngineFailed
from controller.state.resources import records
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.support.waiting import async_wait_until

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


@pytest.fixture
async def standby(origin: ImageServer, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ImageServer]:
    standby = ImageServer.create(tmp_path_factory.mktemp("pg"), origin.repository)
    member, env = standby.member, client.socket_env(origin.member.run_dir, origin.member.ports[0])
    await run_program((client.BIN_DIR / "pg_basebackup", "-RN", "-cfast", "-D", standby.data_dir), env=env)
    options = (f"--port={member.ports[0]}", f"-k{member.run_dir}", "--max_standby_streaming_delay=-1")
    args = (client.BIN_DIR / "postgres", "-D", standby.data_dir, *options)
    async with running_process(args, stop_signal=signal.SIGQUIT) as process:
        await wait_until_ready(process, lambda: standby.admin("SELECT 1"))
        member.set_role("standby")
        yield standby


async def wait_for_row(server: ImageServer, select: str) -> None:
    await async_wait_until(select, lambda: server.admin(select), 60)


async def wait_for_replay(origin: ImageServer, standby: ImageServer) -> None:
    position = await origin.admin("SELECT pg_current_wal_flush_lsn()")
    await wait_for_row(standby, f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{position}'")


def read_session(standby: ImageServer, url: str) -> psycopg.Connection:
    return psycopg.connect(url, host="127.0.0.1", port=standby.member.ports[0], autocommit=True)


async def test_revoked_login_loses_its_sessions_on_a_standby(origin: ImageServer, standby: ImageServer) -> None:
    (database, url), (other, other_url) = await origin.add("CREATE TABLE t (note text)"), await origin.add()
    old, new, closer = database.logins[0], records.new_login(database.name), ReadSessionCloser(standby.member)
    await wait_for_replay(origin, standby)
    with read_session(standby, url) as revoked, read_session(standby, other_url) as unrelated:
        for logins in ((old, new), (new, old), (new,)):
            database = replace(database, logins=logins)
            standby.member.config = replace(standby.member.config, databases=(database, other))
            assert bool(await closer.apply()) == (old not in logins), "it waits while the login can reconnect"
            url = await origin.ensure(database)
        await sql(url, "INSERT INTO t VALUES ('after the rotation')")
        await wait_for_replay(origin, standby)
        assert revoked.execute("TABLE t").fetchall(), "replication alone ends no session"
        assert await closer.apply() is None
        with pytest.raises(psycopg.OperationalError):
            revoked.execute("SELECT pg_sleep(10)")
        with read_session(standby, url) as current:
            await closer.apply()
            current.execute("TABLE t")
        unrelated.execute("SELECT 1")


async def test_abandoned_query_on_a_standby_does_not_block_failover(origin: ImageServer, standby: ImageServer) -> None:
    (_, url), closer = await origin.add("CREATE TABLE t AS SELECT 1"), ReadSessionCloser(standby.member)
    await wait_for_replay(origin, standby)
    session = read_session(standby, url)
    session.pgconn.send_query(b"SELECT pg_sleep(600) FROM t")
    await wait_for_row(standby, "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
    session.close()
    await sql(url, "TRUNCATE t")
    await wait_for_row(standby, "SELECT 1 FROM pg_locks WHERE NOT granted")
    await closer.apply()
    assert await standby.admin("SELECT pg_promote(wait_seconds => 2)") == "f"
    standby.member.set_role("starting")
    await closer.apply()
    await wait_for_row(standby, "SELECT 1 WHERE NOT pg_is_in_recovery()")
