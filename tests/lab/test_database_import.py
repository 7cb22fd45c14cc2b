"""Import a database that is laid out like Heroku's, from a dump and from the running server."""

from __future__ import annotations

import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from discovery.wire.tls import certificates
from tests.discovery.etcd.support import POSTGRES_BIN_DIRS, UNPRIVILEGED_USER, start_unprivileged
from tests.lab.app_databases import DatabaseApp
from tests.lab.snapshots import start_empty_node
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.campaign, pytest.mark.timeout(900)]
PASSWORD, ENCODED_PASSWORD = "hunter/p@ss", "hunter%2Fp%40ss"
ROLES_SQL = f"CREATE ROLE heroku_admin SUPERUSER; CREATE ROLE analyst; CREATE USER u7 PASSWORD '{PASSWORD}'"
# The layout follows published dumps of Heroku databases, and heroku/cli#1648 for the unreadable table.
HEROKU_SQL = """
ALTER DATABASE d7 SET search_path = "$user", public, heroku_ext;
ALTER SCHEMA public OWNER TO u7;
REVOKE USAGE ON SCHEMA public FROM PUBLIC;
SET ROLE heroku_admin;
CREATE SCHEMA heroku_ext;
GRANT USAGE ON SCHEMA heroku_ext TO u7 WITH GRANT OPTION;
CREATE EXTENSION pg_stat_statements SCHEMA heroku_ext;
CREATE EXTENSION citext SCHEMA heroku_ext;
CREATE EXTENSION "uuid-ossp" SCHEMA heroku_ext;
CREATE EXTENSION pg_trgm SCHEMA public;
GRANT EXECUTE ON FUNCTION heroku_ext.pg_stat_statements_reset TO u7;
CREATE SCHEMA _heroku;
CREATE TABLE _heroku.heartbeat (id serial PRIMARY KEY);
CREATE FUNCTION _heroku.create_ext() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS 'BEGIN END';
CREATE FUNCTION _heroku.drop_ext() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS 'BEGIN END';
CREATE EVENT TRIGGER log_create_ext ON ddl_command_end EXECUTE FUNCTION _heroku.create_ext();
CREATE EVENT TRIGGER log_drop_ext ON sql_drop EXECUTE FUNCTION _heroku.drop_ext();
SET ROLE u7;
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO analyst;
CREATE TABLE account (id serial PRIMARY KEY, token uuid DEFAULT heroku_ext.uuid_generate_v4(), email heroku_ext.citext);
INSERT INTO account (email) SELECT format('User%s@Example.test', n) FROM generate_series(1, 5000) AS n;
CREATE INDEX ON account USING gin ((email::text) gin_trgm_ops);
CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM account;
"""
ACCOUNTS_SQL = "SELECT id, token, email::text FROM account ORDER BY id"


@pytest.fixture(scope="module")
def node(lab: Lab) -> Machine:
    return start_empty_node(lab)


@pytest.fixture(scope="module")
def admin_url(lab: Lab) -> Iterator[str]:
    """Run a server outside the cluster, and return the superuser's URL of its database. Others need TLS."""
    assert POSTGRES_BIN_DIRS, "PostgreSQL is not installed: make deps"
    host, port, bin_dir = lab.gateway, free_port(), POSTGRES_BIN_DIRS[0]
    with tempfile.TemporaryDirectory() as name:
        shutil.chown(name, UNPRIVILEGED_USER)
        assert start_unprivileged([f"{bin_dir}/initdb", "-NU", "postgres", "-E", "UTF8", name], cwd="/").wait() == 0
        Path(name, "pg_hba.conf").write_text("host all postgres all trust\nhostssl all u7 all scram-sha-256\n")
        Path(name, "tls.pem").touch(0o600)
        Path(name, "tls.pem").write_bytes(certificates.create_self_signed("source").pem)
        shutil.chown(Path(name, "tls.pem"), UNPRIVILEGED_USER)
        options = ["-h", host, "-p", str(port), "-k", name, "-l", "--ssl_cert_file=tls.pem", "--ssl_key_file=tls.pem"]
        server = start_unprivileged([f"{bin_dir}/postgres", "-D", name, *options], cwd="/")
        try:
            url = f"postgres://postgres@{host}:{port}"
            wait_until(
                "the server is ready", lambda: Path(name, "postmaster.pid").read_text().split()[-1:] == ["ready"]
            )
            with psycopg.connect(f"{url}/postgres", autocommit=True) as session:
                session.execute(ROLES_SQL)
                session.execute("CREATE DATABASE d7 OWNER u7")
            with psycopg.connect(f"{url}/d7") as session:
                session.execute(HEROKU_SQL)
            yield f"{url}/d7"
        finally:
            server.send_signal(signal.SIGINT)
            server.wait()


def check_import(app: DatabaseApp, admin_url: str) -> None:
    with psycopg.connect(admin_url) as source, app.connect() as session:
        assert session.execute(ACCOUNTS_SQL).fetchall() == source.execute(ACCOUNTS_SQL).fetchall()
        for sql, value in {
            "SELECT * FROM total": 5000,
            # Without `heroku_ext` in the search path, this comparison would silently be case-sensitive.
            "SELECT count(*) FROM account WHERE email = 'user7@example.test'": 1,
            "SELECT count(*) > 0 FROM pg_stat_statements": True,
            "INSERT INTO account (token) VALUES (uuid_generate_v4()) RETURNING id": 5001,
            "SELECT to_regnamespace('_heroku')": None,
        }.items():
            assert session.execute(sql).fetchall() == [(value,)], sql
        session.execute("ALTER TABLE account ADD COLUMN name text")


def test_heroku_dump_is_restored(node: Machine, admin_url: str) -> None:
    with (node.root / "root/latest.dump").open("wb") as file:
        subprocess.run([POSTGRES_BIN_DIRS[0] / "pg_dump", "-Fc", admin_url], stdout=file, check=True)
    app = DatabaseApp.create(node, "dumped")
    for options in ((), ("--clean", "-y")):
        result = app.try_flynn("pg", "restore", "-f", "/root/latest.dump", *options)
        assert (result.status, "log_create_ext" in result.err) == (0, True), result.text
        check_import(app, admin_url)
    app.flynn("pg", "diagnose")


def test_running_server_is_copied(node: Machine, admin_url: str) -> None:
    app = DatabaseApp.create(node, "copied")
    url = admin_url.replace("postgres@", f"u7:{ENCODED_PASSWORD}@") + "?sslmode=require"
    command = ("flynn", "-a", app.name, "pg", "restore", "--from-url")
    node.run(*command, stdin=url)
    check_import(app, admin_url)
    rows = app.query(ACCOUNTS_SQL)
    for source_url, options, reason in (
        (url, (), "--clean"),
        (url.replace("hunter", "hunter2"), ("--clean", "-y"), "password authentication failed"),
        (url.replace("require", "verify-full"), ("--clean", "-y"), "certificate verify failed"),
    ):
        result = node.try_run(*command, *options, stdin=source_url)
        assert (result.status != 0, reason in result.err, "hunter" in result.text) == (True, True, False), result.text
    assert app.query(ACCOUNTS_SQL) == rows
    assert "hunter" not in node.run("sh", "-c", "cat /var/lib/hostd/*.log; hostd ps -a --json; flynn -a controller log")
