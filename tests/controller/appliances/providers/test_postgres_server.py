"""The PostgreSQL provider's logins, dumps and loads, on the machine's real PostgreSQL."""

from __future__ import annotations

import re
from dataclasses import replace as replace_fields
from pathlib import Path
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace

from controller.appliances.providers.base import COPY_STARTED, LocalMember
from controller.appliances.providers.postgres import client, failover
from controller.appliances.providers.postgres.roles import owner_env
from controller.model.errors import EngineFailed
from controller.state.resources import records
from discovery.wire.errors import Conflict, Invalid
from tests.controller.appliances.providers.postgres_servers import PROVIDER
from tests.controller.appliances.providers.postgres_support import ensure
from tests.controller.appliances.providers.postgres_support import member as member

pytestmark = pytest.mark.real_time


async def sql(url: str, statements: str) -> str:
    return await client.query(client.session_env(url), statements)


async def test_primary_has_no_upstream_server(member: LocalMember) -> None:
    """The fence retries this query on any error, so a wrong query would only show as a slow failover."""
    assert await client.query(client.socket_env(member.run_dir, member.ports[0]), failover._UPSTREAM_SQL) == ""


async def test_only_current_logins_reach_a_database_and_only_deletion_drops_it(member: LocalMember) -> None:
    database = records.new_database(7)
    url, new_login = await ensure(member, database), records.new_login(database.name)
    limit_sql = "SELECT rolconnlimit FROM pg_roles WHERE rolname = session_user"
    assert await sql(url, f"CREATE TABLE t AS SELECT 1; {limit_sql}") == "7"
    with pytest.raises(EngineFailed, match=r"no pg_hba\.conf entry"):
        await sql(url.removesuffix(database.name) + "postgres", "")
    await ensure(member, replace(database, logins=(new_login, *database.logins)))
    assert await sql(url, "TABLE t") == "1"
    rotated = replace(database, logins=(new_login,))
    new_url = await ensure(member, rotated)
    with pytest.raises(EngineFailed, match="authentication failed"):
        await sql(url, "")
    await ensure(member, replace(rotated, state="disabled"))
    with pytest.raises(EngineFailed, match="authentication failed"):
        await sql(new_url, "")
    await ensure(member, rotated)
    assert await sql(new_url, "ALTER TABLE t RENAME TO u; TABLE u") == "1"
    await ensure(member, replace(rotated, state="deleted"))
    names = await client.query(
        client.socket_env(member.run_dir, member.ports[0]),
        "SELECT datname FROM pg_database UNION SELECT rolname FROM pg_roles",
    )
    assert database.name not in names


async def test_data_is_replaced_only_on_request_and_by_a_complete_dump(member: LocalMember, tmp_path: Path) -> None:
    async def load(content: bytes, *, replaces_data: bool) -> None:
        (tmp_path / "input").write_bytes(content)
        with (tmp_path / "input").open("rb") as file:
            await PROVIDER.load(target, file.fileno(), replaces_data=replaces_data)

    source, target = [await ensure(member, records.new_database(7)) for _ in range(2)]
    await sql(source, "CREATE TABLE t AS SELECT generate_series(1, 1000)")
    await PROVIDER.set_copy_marker(target, COPY_STARTED)
    assert await PROVIDER.is_empty(target)
    await PROVIDER.copy(source, target, replaces_data=False)
    await sql(target, "ALTER TABLE t RENAME TO old")
    with (tmp_path / "dump").open("wb") as file:
        await PROVIDER.dump(source, file.fileno())
    dump = (tmp_path / "dump").read_bytes()
    with pytest.raises(Conflict, match="not empty"):
        await load(dump, replaces_data=False)
    for content, reason in ((b"SELECT 1;", "not a dump"), (dump[:100], "cannot be read"), (dump[:-100], "is damaged")):
        with pytest.raises(Invalid, match=reason):
            await load(content, replaces_data=True)
    assert await sql(target, "SELECT count(*) FROM old") == "1000"
    await load(dump, replaces_data=True)
    assert await sql(target, "SELECT count(*), to_regclass('old') FROM t") == "1000|"
    assert await PROVIDER.copy_marker(target) == COPY_STARTED


async def test_restore_dumps_all_rows_with_only_the_rights_of_the_owner(member: LocalMember, tmp_path: Path) -> None:
    database, other = records.new_database(7), records.new_database(7)
    source, target = await ensure(member, database), await ensure(member, other)
    await sql(
        source,
        f"""CREATE TABLE t AS SELECT 'marker' AS body;
        ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        ALTER DATABASE {database.name} CONNECTION LIMIT 0; REVOKE CONNECT ON DATABASE {database.name} FROM current_role;
        CREATE SCHEMA "a b"; CREATE TABLE "a b".u (id serial); SELECT lo_create(7); CREATE EXTENSION citext;
        REVOKE ALL ON t, "a b".u, "a b".u_id_seq FROM current_role; REVOKE ALL ON SCHEMA "a b" FROM current_role;
        REVOKE ALL ON LARGE OBJECT 7 FROM current_role;
        SET ROLE NONE; CREATE TABLE of_login AS SELECT 1; REVOKE ALL ON of_login FROM current_role""",
    )
    await ensure(member, replace(database, logins=(records.new_login(database.name),)))
    env = await owner_env(client.socket_env(member.run_dir, member.ports[0]), database.name)
    for statement in ("TABLE pg_authid", "SELECT pg_read_file('PG_VERSION')", f"SET ROLE {other.name}"):
        with pytest.raises(EngineFailed, match="permission denied"):
            await client.query(env, f"RESET ROLE; {statement}")
    with (tmp_path / "dump").open("w+b", buffering=0) as file:
        await client.dump(env, file.fileno(), is_for_load=True)
        file.seek(0)
        await PROVIDER.load(target, file.fileno(), replaces_data=True)
    assert await sql(target, "ALTER TABLE t DISABLE ROW LEVEL SECURITY; SELECT * FROM t, of_login") == "marker|1"


def connect(url: str) -> psycopg.Connection[Any]:
    return psycopg.connect(url, autocommit=True, client_encoding="UTF8")


async def test_app_controls_its_sessions_and_settings_after_an_update_and_a_rotation(member: LocalMember) -> None:
    database, other_url = records.new_database(7), await ensure(member, records.new_database(7))
    before_update = replace_fields(member, config=replace(member.config, has_owner_logins=False))
    url = await ensure(before_update, database)
    schema_sql = """CREATE SCHEMA AUTHORIZATION CURRENT_USER; CREATE TABLE t AS SELECT 1; SELECT current_user;
        ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY p ON t TO CURRENT_USER USING (true);
        ALTER ROLE CURRENT_USER SET lock_timeout = 1; SET ROLE NONE; ALTER ROLE CURRENT_USER SET work_mem = '5MB'"""
    assert await sql(url, schema_sql) == database.name
    await ensure(member, database)
    await sql(url, "ALTER ROLE CURRENT_USER SET statement_timeout = '7min'; ALTER ROLE SESSION_USER SET jit = off")
    state_sql = "TABLE t; SHOW lock_timeout; SHOW work_mem; SHOW statement_timeout"
    old_login, new_login = database.logins[0], records.new_login(database.name)
    with connect(url) as old_session:
        cancel_sql = "SELECT state, pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid = {}"
        assert await sql(url, cancel_sql.format(old_session.info.backend_pid)) == "idle|t"
        with pytest.raises(EngineFailed, match=r"must be a member|permission denied"):
            await sql(other_url, cancel_sql.format(old_session.info.backend_pid))
        await ensure(member, replace(database, logins=(old_login, new_login)))
        new_url = await ensure(member, replace(database, logins=(new_login, old_login)))
        assert await sql(new_url, cancel_sql.format(old_session.info.backend_pid)) == "idle|t"
        with connect(new_url) as new_session, connect(url) as late_session:
            new_session.execute("CREATE TABLE u AS SELECT 2")
            for session in (old_session, late_session):
                session.execute(f"SELECT pg_cancel_backend({new_session.info.backend_pid})")
                session.execute("SET parallel_setup_cost = 0; SET min_parallel_table_scan_size = 0")
                assert session.execute("SELECT count(*) FROM t, u").fetchall() == [(1,)]
            assert await sql(url, state_sql) == "1\n0\n5MB\n7min"
            await ensure(member, replace(database, logins=(new_login,)))
            new_session.execute("DROP TABLE u")
            for session in (old_session, late_session):
                with pytest.raises(psycopg.OperationalError):
                    session.execute("SELECT 1")
    assert await sql(new_url, state_sql) == "1\n0\n5MB\n7min"
    with pytest.raises(EngineFailed, match="authentication failed"):
        await sql(url, "")


async def test_old_login_cannot_keep_access_by_changing_the_new_password(member: LocalMember) -> None:
    url = await ensure(member, database := records.new_database(7))
    new_login = records.new_login(database.name)
    new_url = await ensure(member, replace(database, logins=(new_login, *database.logins)))
    await sql(url, "ALTER ROLE CURRENT_USER PASSWORD 'chosen'")
    with connect(chosen_url := new_url.replace(new_login.password, "chosen")) as session:
        await ensure(member, replace(database, logins=(new_login,)))
        with pytest.raises(psycopg.OperationalError):
            session.execute("SELECT 1")
    with pytest.raises(EngineFailed, match="authentication failed"):
        await sql(chosen_url, "")
    with connect(new_url) as session:
        await ensure(member, replace(database, logins=(new_login,)))
        session.execute("SELECT 1")


async def test_copy_shows_the_app_the_rows_that_the_owner_saw(
    member: LocalMember, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source, target = [await ensure(member, records.new_database(7)) for _ in range(2)]
    admin_env = client.socket_env(member.run_dir, member.ports[0])
    await client.query(admin_env, 'CREATE ROLE "an, ""admin"')
    await sql(
        source,
        """CREATE SCHEMA AUTHORIZATION CURRENT_USER; CREATE TABLE e AS SELECT generate_series(1, 3) AS id;
        ALTER TABLE e ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY "p TO q" ON e TO CURRENT_USER, "an, ""admin" USING (id <> 3);
        CREATE POLICY r ON e AS RESTRICTIVE FOR SELECT TO CURRENT_USER USING (id <> 2);
        CREATE POLICY everything ON e TO "an, ""admin" USING (true); COMMENT ON POLICY r ON e IS 'COMMIT;';
        CREATE MATERIALIZED VIEW mv AS TABLE e; SELECT lo_from_bytea(7, 'large')""",
    )
    source_env = admin_env | {"PGDATABASE": client.libpq_env(source)["PGDATABASE"]}
    with (tmp_path / "dump").open("w+b", buffering=0) as file:
        await client.dump(source_env, file.fileno())
        await client.query(source_env, 'DROP OWNED BY "an, ""admin"; DROP ROLE "an, ""admin"')
        file.seek(0)
        await PROVIDER.load(target, file.fileno(), replaces_data=False)
    assert re.findall("ALTER POLICY (.*) ON|sorts text", capsys.readouterr().err) == ["everything"]
    assert await sql(target, "INSERT INTO e VALUES (4); TABLE e; TABLE mv; SELECT length(lo_get(7))") == "1\n4\n1\n5"


async def test_load_names_what_it_skips(
    member: LocalMember, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source, target = [await ensure(member, records.new_database(7)) for _ in range(2)]
    admin_env = client.socket_env(member.run_dir, member.ports[0])
    source_env = admin_env | {"PGDATABASE": client.libpq_env(source)["PGDATABASE"]}
    await sql(source, "CREATE FUNCTION public.f() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'")
    await client.query(source_env, "CREATE EVENT TRIGGER audit ON table_rewrite EXECUTE FUNCTION public.f()")
    with (tmp_path / "dump").open("w+b", buffering=0) as file:
        await client.dump(source_env, file.fileno())
        file.seek(0)
        await PROVIDER.load(target, file.fileno(), replaces_data=False)
    assert "skipping event trigger audit, which needs a superuser" in capsys.readouterr().err
