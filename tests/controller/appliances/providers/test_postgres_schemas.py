"""Test restores, restores and forks of real and of awkward schemas, with the image's PostgreSQL and pgBackRest."""

from __future__ import annotations

import asyncio
import re

import pytest
from msgspec.structs import replace

from controller.appliances.providers.commands import run_program
from controller.appliances.providers.postgres import client, verification
from controller.model.errors import DumpNotLoadable, EngineFailed
from controller.model.resources import UNLOADABLE_DUMP_TAG, Database
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.appliances.providers.test_backup_store import server as server
from tests.controller.appliances.providers.test_postgres_seed import target as target
from tests.support.public_schemas import public_schemas

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(1500)]
FEATURES_SQL = """
CREATE EXTENSION vector; CREATE EXTENSION citext; CREATE EXTENSION pg_trgm; CREATE EXTENSION pg_stat_statements;
CREATE TABLE item (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, name citext, embedding vector(2), file oid)
    PARTITION BY RANGE (id);
CREATE TABLE item_1 PARTITION OF item FOR VALUES FROM (1) TO (2);
CREATE TABLE item_2 PARTITION OF item DEFAULT;
CREATE INDEX ON item USING hnsw (embedding vector_l2_ops);
CREATE TABLE audit (id int REFERENCES item);
CREATE FUNCTION audit() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO audit VALUES (NEW.id); RETURN NEW; END';
CREATE TRIGGER audit AFTER INSERT ON item FOR EACH ROW EXECUTE FUNCTION audit();
CREATE PROCEDURE add(text) BEGIN ATOMIC INSERT INTO item VALUES (DEFAULT, $1, '[1,2]', lo_from_bytea(0, 'large')); END;
CALL add('shown'); CALL add('hidden');
ALTER TABLE item ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY own ON item TO CURRENT_USER USING (name <> 'HIDDEN');
CREATE MATERIALIZED VIEW names AS SELECT name FROM item;
CREATE TABLE by_tenant AS SELECT 'a' AS tenant;
ALTER TABLE by_tenant ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY tenant ON by_tenant USING (tenant = current_setting('app.tenant'));
CREATE FUNCTION is_unprivileged() RETURNS bool RETURN NOT (SELECT rolsuper FROM pg_roles WHERE rolname = session_user);
CREATE TABLE guarded (id int CHECK (is_unprivileged())); INSERT INTO guarded VALUES (1);
CREATE PUBLICATION changes FOR TABLE audit;
"""
UNLOADABLE_SQL = """
CREATE EXTENSION unaccent;
CREATE FUNCTION plain(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT unaccent($1)';
CREATE TABLE t (name text, search text GENERATED ALWAYS AS (plain(name)) STORED); INSERT INTO t VALUES ('é');
"""
"""A load has an empty search path, in which the function does not find `unaccent`."""
BOUND_TO_NAME_SQL = """
CREATE TABLE t AS SELECT current_database() AS home;
ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY p ON t USING (home = current_database());
"""
STALLING_SQL = """
CREATE FUNCTION f() RETURNS bool RETURN true; CREATE TABLE t (id int CHECK (f())); INSERT INTO t VALUES (1);
CREATE OR REPLACE FUNCTION f() RETURNS bool RETURN pg_sleep(3600) IS NOT NULL;
"""


async def contents(url: str) -> list[tuple[int, str]]:
    """Return the numbered lines of a database's definitions and rows, without the names of its roles."""
    env = client.session_env(url)
    args = (client.BIN_DIR / "pg_dump", "--no-owner", "--no-acl", "--restrict-key=k", "-U", env["PGUSER"] + "_dump")
    lines = re.sub(r"db_[0-9a-f_]{16,}", "ROLE", await run_program(args, env=env)).splitlines()
    return list(enumerate(line for line in lines if line and not line.startswith(("--", "COMMENT ON SCHEMA public"))))


async def add_apps(origin: ImageServer) -> dict[str, tuple[Database, str]]:
    scripts = await asyncio.to_thread(public_schemas) | {"features": FEATURES_SQL}
    await origin.back_up()
    return {name: await origin.add(script) for name, script in scripts.items()}


async def test_public_schemas_pass_the_test_restore(origin: ImageServer) -> None:
    await add_apps(origin)
    assert await PROVIDER.verify(origin.member.config) == {}


async def test_public_schemas_are_restored_and_forked_exactly(origin: ImageServer, target: ImageServer) -> None:
    apps, differences = await add_apps(origin), []
    await target.seed(origin.repository, primary=origin.member.config.primary_access)
    async with target.running():
        _, copy_url = await target.add()
        for name, (database, url) in apps.items():
            expected, restored = set(await contents(url)), set(await contents(await target.adopt(database)))
            assert sum(line.startswith("CREATE TABLE") for _, line in expected) >= 4, name
            # The WAL has a sequence's value in advance.
            differences += [(name, "restore", line) for _, line in expected ^ restored if ".setval(" not in line]
            await PROVIDER.copy(url, copy_url, replaces_data=True)
            differences += [(name, "fork", line) for _, line in expected ^ set(await contents(copy_url))]
        use_sql = "CALL add('new'); SELECT id, length(lo_get(file)) FROM item ORDER BY id; TABLE names; TABLE audit"
        assert (await sql(copy_url, use_sql)).split() == ["1|5", "3|5", "shown", "1", "2", "3"]
    assert not differences, "\n".join(map(str, differences))


async def test_unloadable_schema_fails_only_its_app_and_is_restored_physically(
    origin: ImageServer, target: ImageServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_limit_s(env: object, name: str) -> float:
        return 20 if name == stalling.name else 600

    monkeypatch.setattr(verification, "_time_limit_s", time_limit_s)
    unloadable, url = await origin.add(UNLOADABLE_SQL)
    (bound, _), (stalling, _) = await origin.add(BOUND_TO_NAME_SQL), await origin.add(STALLING_SQL)
    _, copy_url = await origin.add("CREATE TABLE t AS SELECT 'kept'")
    await origin.back_up()
    errors = await PROVIDER.verify(origin.member.config)
    reasons = {unloadable.name: "does not exist", bound.name: "same rows of public.t", stalling.name: "did not finish"}
    assert errors.keys() == reasons.keys()
    assert all(reason in errors[name] for name, reason in reasons.items()), errors
    assert [name for name, error in errors.items() if error.startswith(UNLOADABLE_DUMP_TAG)] == [unloadable.name]
    with pytest.raises(DumpNotLoadable, match="does not exist"):
        await PROVIDER.copy(url, copy_url, replaces_data=True)
    with pytest.raises(DumpNotLoadable, match="does not exist"):
        await PROVIDER.restore(origin.member.config, unloadable.name, 0, copy_url)
    with pytest.raises(EngineFailed, match="do not cover") as failure:
        await PROVIDER.restore(origin.member.config, unloadable.name, 1, copy_url)
    assert (type(failure.value), await sql(copy_url, "TABLE t")) == (EngineFailed, "kept")
    await target.seed(origin.repository, database=unloadable.name)
    async with target.running():
        assert await sql(await target.adopt(unloadable), "INSERT INTO t VALUES ('ü'); TABLE t") == "é|e\nü|u"
        await target.back_up()
        assert list(await PROVIDER.verify(replace(target.member.config, databases=(unloadable,)))) == [unloadable.name]


async def test_import_names_a_different_sort_order(origin: ImageServer, capsys: pytest.CaptureFixture[str]) -> None:
    await origin.admin("CREATE DATABASE other TEMPLATE template0 LOCALE_PROVIDER libc LOCALE 'en_US.UTF-8'")
    source_env = client.socket_env(origin.member.run_dir, origin.member.ports[0])
    _, url = await origin.add()
    for name, locales in (("other", ["en_US.UTF-8"]), ("template1", [])):
        await client.copy(source_env | {"PGDATABASE": name}, client.session_env(url), replaces_data=True)
        assert re.findall(r"by the locale (\S+),", capsys.readouterr().err) == locales
    assert await sql(url, """SELECT 'a' < 'B', 'a' < 'B' COLLATE "und-x-icu" """) == "f|t"
