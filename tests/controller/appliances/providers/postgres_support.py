"""Fixtures and SQL for a real PostgreSQL server."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres import client, settings
from controller.appliances.providers.postgres.recovery import SCRATCH_HBA_RULES
from controller.model.resources import READER_PREFIX, Database
from controller.state.resources import records
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.appliances.providers.backup_store_support import DATABASE_TWO, RunningBackupStore
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, repository_in
from tests.controller.state.resources.inventories import local_member
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until, wait_until

SUBSCRIBE_SQL = """
CREATE SUBSCRIPTION s CONNECTION 'host=/missing password=publisher-secret' PUBLICATION p WITH (connect = false);
ALTER SUBSCRIPTION s ENABLE
"""
SUBSCRIPTIONS_SQL = "SELECT subenabled, subslotname FROM pg_subscription"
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
INSTALLED_BIN_DIR = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=Path("/missing/initdb")).parent
ADD_MISSING_ROLE_SQL = """
CREATE ROLE added;
UPDATE pg_authid SET rolname = 'pg_use_reserved_connections'
WHERE rolname = 'added' AND to_regrole('pg_use_reserved_connections') IS NULL;
"""
"""Versions before 16 lack this role."""
CRON_SQL = """
CREATE EXTENSION pg_cron; CREATE EXTENSION IF NOT EXISTS pg_cron;
CREATE TABLE tick (role name DEFAULT current_user, database name DEFAULT current_database());
SELECT FROM cron.schedule('tick', '1 seconds', 'INSERT INTO tick DEFAULT VALUES');
SELECT FROM cron.schedule('boot', '@reboot', 'INSERT INTO tick DEFAULT VALUES');
"""
POSTGIS_SQL = """
CREATE EXTENSION postgis;
INSERT INTO spatial_ref_sys VALUES (990001, 'own', 1, '', '+proj=merc +datum=WGS84 +units=km');
CREATE TABLE place AS SELECT ST_Point(1, 0, 4326) AS point; CREATE INDEX ON place USING gist (point);
"""
KILOMETERS_SQL = "SELECT round(ST_X(ST_Transform(point, 990001))) FROM place"


def with_new_reader(database: Database) -> Database:
    return replace(database, reader=records.new_login(READER_PREFIX + database.name))


def reader_url(server: ImageServer, database: Database) -> str:
    assert database.reader
    return PROVIDER.url(replace(database, logins=(database.reader,)), server.member.ports[0])


def connect(url: str) -> psycopg.Connection:
    return psycopg.connect(url.replace(INTERNAL_ROUTER_HOST, "127.0.0.1"))


@pytest.fixture
def target(server: RunningBackupStore, tmp_path_factory: pytest.TempPathFactory) -> ImageServer:
    return ImageServer.create(tmp_path_factory.mktemp("pg"), repository_in(server, DATABASE_TWO))


@contextlib.asynccontextmanager
async def serving(target: ImageServer) -> AsyncIterator[None]:
    member = target.member
    member.config, member.role = replace(member.config, is_disposable=True, repository=None), "starting"
    async with asyncio.TaskGroup() as group:
        task = group.create_task(PROVIDER.serve(member))
        await async_wait_until("the server is the primary", lambda: member.role == "primary", 60)
        yield
        task.cancel()


@pytest.fixture(scope="module")
def member() -> Iterator[LocalMember]:
    """Run a server with the provider's access rules. The provider's paths lead to the installed version."""
    user, port, start_real = "nobody" if os.getuid() == 0 else None, free_port(), asyncio.create_subprocess_exec

    async def start(program: str | Path, *args: str, **options: Any) -> asyncio.subprocess.Process:
        args = tuple(re.sub("^--compress=.*", "--compress=0", str(arg)) for arg in args)  # 15 has only levels.
        return await start_real(str(program).replace(str(client.BIN_DIR), str(INSTALLED_BIN_DIR)), *args, **options)

    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "create_subprocess_exec", start)
        member = local_member(Path(name), has_owner_logins=True)
        member.ports = (port,)
        hba_file = Path(name, "pg_hba.conf")
        hba_file.write_text("\n".join((*settings.HBA_RULES, *SCRATCH_HBA_RULES)) + "\n")
        # The directory is last, because its new owner could replace an entry with a symlink.
        for path in (hba_file, member.run_dir, name):
            shutil.chown(path, user or os.getuid())
        initdb = [f"{INSTALLED_BIN_DIR}/initdb", "--no-sync", "--no-locale", "-Upostgres", "data"]
        subprocess.run(initdb, check=True, capture_output=True, cwd=name, user=user)
        postgres = [f"{INSTALLED_BIN_DIR}/postgres", "-Ddata", f"-p{port}", f"-k{member.run_dir}", "-h127.0.0.1", "-F"]
        with subprocess.Popen([*postgres, f"--hba_file={hba_file}"], cwd=name, user=user) as server:
            try:
                wait_until("PostgreSQL is ready", lambda: "ready" in Path(name, "data/postmaster.pid").read_text())
                psql = [f"{INSTALLED_BIN_DIR}/psql", "-c", ADD_MISSING_ROLE_SQL]
                subprocess.run(psql, check=True, env=client.socket_env(member.run_dir, port))
                yield member
            finally:
                server.send_signal(signal.SIGINT)


async def ensure(member: LocalMember, database: Database) -> str:
    """Apply a database's state, and return the URL of its first login."""
    await PROVIDER.ensure_database(member, database)
    login = database.logins[0]
    return f"postgres://{login.username}:{login.password}@127.0.0.1:{member.ports[0]}/{database.name}"
