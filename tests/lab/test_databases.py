"""PostgreSQL, Valkey and MariaDB on one node: the README's commands, dumps, restores and corrupt backups."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import urlsplit

import psycopg
import pytest

from controller.appliances.providers.base import COPY_STARTED
from controller.appliances.providers.postgres.provider import SHARED_CONNECTIONS_MAX
from controller.model.errors import EngineFailed
from controller.model.resources import JOB_UID, format_time
from discovery import clock
from discovery.wire.errors import Invalid
from hostd.types.limits import MIB
from tests.controller.appliances.providers.postgres_support import BOUND_TO_NAME_SQL
from tests.e2e.readme import README_PATH, command_blocks
from tests.lab.app_databases import BUILD_TIMEOUT_S, CONNECT_TIMEOUT_S, DatabaseApp
from tests.lab.snapshots import is_serving
from tests.lab.support import (
    FILL_SQL,
    ITEMS_SQL,
    NEXT_SEGMENT_SQL,
    active_jobs,
    doctor_findings,
    newest_backup,
    times_in,
)
from tests.support.hints import ends_problem, hint_command
from tests.support.waiting import wait_until
from vagrant.lab.databases import connect_from, member_jobs
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.slow, pytest.mark.e2e, pytest.mark.timeout(900)]
GAP_MAY_BE_REPAIRED = pytest.mark.flaky(reason="within five minutes, the primary detects a gap and takes a new backup")
WIDE_TABLE_SQL = """
CREATE UNLOGGED TABLE wide AS SELECT id, repeat('x', 1000) AS padding FROM generate_series(1, 100000) AS id;
ANALYZE wide;
SET work_mem = '128MB'; SET enable_mergejoin = off; SET parallel_setup_cost = 0;
"""
REPEAT_COPY_SCRIPT = """
import asyncio, sys
from controller.appliances.task import TaskRequest
from controller.appliances.task import copy_once
from controller.appliances.task import find_provider
name, source_url, url, *markers = sys.argv[1:]
for marker in markers:
    asyncio.run(find_provider(name).set_copy_marker(url, marker))
request = TaskRequest(provider=name, operation="load", url=url, source_url=source_url, replaces_data=True)
asyncio.run(copy_once(find_provider(name), request))
"""
"""Run a copy's task again. The controller would reuse the outcome of the first job until its host has deleted it."""


@pytest.fixture(scope="module")
def readme_output(node: Machine) -> str:
    """Run the README's database commands for the app `hello`."""
    section = re.search(r"^#+ Add a database\n(.*?)^## ", README_PATH.read_text(), re.MULTILINE | re.DOTALL)
    assert section, 'README.md has no section "Add a database"'
    script = "\n".join(command_blocks(section[1])[0])
    return node.run("bash", "-ec", script, cwd="/root/hello", timeout_s=BUILD_TIMEOUT_S)


@pytest.fixture(scope="module")
def hello(node: Machine, readme_output: str) -> DatabaseApp:
    return DatabaseApp(node, "hello")


@pytest.fixture(scope="module")
def shop(hello: DatabaseApp) -> DatabaseApp:
    """A second app on the shared server, with the table `item`."""
    app = DatabaseApp.create(hello.node, "shop")
    app.query(FILL_SQL)
    return app


def is_login_refused(node: Machine, url: str, **parameters: str) -> bool:
    try:
        connect_from(node, url, connect_timeout=CONNECT_TIMEOUT_S, **parameters).close()
    except psycopg.OperationalError as error:
        return "FATAL" in str(error)  # The server responded, so this is not a network error.
    return False


@contextmanager
def reconnecting_clients(node: Machine, url: str, sql: str) -> Iterator[None]:
    """Run clients that execute `sql`, keep their session open, and start again whenever they lose it."""
    is_done = threading.Event()

    def run() -> None:
        while not is_done.wait(0.02):
            with suppress(psycopg.Error), connect_from(node, url, connect_timeout=CONNECT_TIMEOUT_S) as session:
                session.execute(sql)
                while not is_done.is_set():
                    session.execute("SELECT pg_sleep(0.2)")

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(run) for _ in range(4)]
        try:
            yield
        finally:
            is_done.set()
        for client in clients:
            client.result()


def run_in_repository(node: Machine, script: str, directory: str = "/data/*/pgbackrest") -> str:
    """Run a script in the directory of a repository, by default PostgreSQL's, inside the backup store's job."""
    (job,) = active_jobs(node, "backups-")
    command = ("sh", "-ec", f"cd {directory}; {script}")
    return node.run("hostd", "exec", "-u", f"{JOB_UID}:{JOB_UID}", job.spec.id, "--", *command)


def create_wal_gap(app: DatabaseApp) -> None:
    """Remove a WAL segment that follows the newest backup. The primary's next check is then five minutes away."""
    app.flynn("pg", "backups", "create")
    wait_until("the backup's test restore has finished", lambda: not app.backups().is_verification_pending, 240)
    ((segment,),) = app.query(NEXT_SEGMENT_SQL)
    app.query(NEXT_SEGMENT_SQL)
    script = f"rm -v archive/main/*/{segment[:16]}/{segment}-*.zst"
    wait_until("the segment is archived and then removed", lambda: run_in_repository(app.node, script), 60)


def expect_failed_verification(app: DatabaseApp) -> str:
    """Check that the test restore fails and that doctor reports it, until a new backup is taken. Return the error."""

    def is_reported() -> bool:
        return any(finding["kind"] == "backup-unverified" for finding in doctor_findings(app.node))

    result, error = app.try_flynn("pg", "backups", "verify"), app.backups().verification_error
    assert result.status == 1, result.text
    assert error
    assert "flynn pg backups create" in result.err
    wait_until("doctor reports the failed test restore", is_reported, 30)
    app.flynn("pg", "backups", "create")
    wait_until("the new backup passes its test restore", lambda: not app.backups().verification_error, 120)
    wait_until("doctor no longer reports it", lambda: not is_reported(), 30)
    return error


def test_readme_commands_add_and_use_a_database(node: Machine, readme_output: str) -> None:
    for text in ("DATABASE_URL", "One member", "SAME DISK", "PostgreSQL 17", "Restorable"):
        assert text in readme_output
    wait_until("the app serves", lambda: is_serving(node), 30)


def test_apps_cannot_use_each_others_databases(hello: DatabaseApp, shop: DatabaseApp) -> None:
    url, shop_url = hello.url(), urlsplit(shop.url())
    assert urlsplit(url).port == shop_url.port
    shop_database = shop_url.path.removeprefix("/")
    for database in (shop_database, "postgres", "template1"):
        assert is_login_refused(hello.node, url, dbname=database)
    with hello.connect() as session:
        for sql in (f"SET ROLE {shop_database}", f"DROP DATABASE {shop_database}", "SELECT pg_read_file('PG_VERSION')"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                session.execute(sql)
        limit_sql = "SELECT rolconnlimit > 0 FROM pg_roles WHERE rolname = session_user"
        assert session.execute(limit_sql).fetchall() == [(True,)]
        assert session.execute("SHOW authentication_timeout").fetchall() == [("10s",)]


def test_owner_can_create_common_extensions(shop: DatabaseApp) -> None:
    with shop.connect() as session:
        for name, sql in {
            "vector": "SELECT '[0,0]'::vector <-> '[3,4]' = 5",
            "pg_trgm": "SELECT similarity('word', 'word') = 1",
            "pg_stat_statements": "SELECT count(*) > 0 FROM pg_stat_statements",
        }.items():
            session.execute(f"CREATE EXTENSION {name}")
            assert session.execute(sql).fetchall() == [(True,)]
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            session.execute("CREATE EXTENSION file_fdw")


def test_connection_limit_of_one_app_does_not_affect_another(hello: DatabaseApp, shop: DatabaseApp) -> None:
    url = shop.url()
    with ExitStack() as sessions:
        for _ in range(SHARED_CONNECTIONS_MAX):
            sessions.enter_context(connect_from(shop.node, url, connect_timeout=CONNECT_TIMEOUT_S))
        with pytest.raises(psycopg.OperationalError, match="too many connections for role"):
            shop.connect()
        assert hello.query("SELECT 1") == [(1,)]


def test_sort_order_does_not_depend_on_glibc(shop: DatabaseApp) -> None:
    sql = "SELECT datlocprovider, datlocale FROM pg_database WHERE datname = current_database()"
    assert shop.query(sql) == [("b", "C.UTF-8")]


def test_memory_settings_and_shared_memory_follow_the_limit(shop: DatabaseApp) -> None:
    (resource,) = shop.resources()
    with shop.connect() as session:
        sql = "SELECT pg_size_bytes(current_setting('shared_buffers')), current_setting('dynamic_shared_memory_type')"
        assert session.execute(sql).fetchall() == [(resource.memory_bytes // 4, "posix")]
        session.execute(WIDE_TABLE_SQL)
        sql = "EXPLAIN ANALYZE SELECT count(*) FROM wide a JOIN wide b ON a.id = b.id AND a.padding <= b.padding"
        plan = "\n".join(line for (line,) in session.execute(sql))
        session.execute("DROP TABLE wide")
    usage = re.search(r"Parallel Hash  .*\n.*Memory Usage: (\d+)kB", plan)
    assert usage, plan
    assert int(usage[1]) * 1024 > 64 * MIB, plan


def test_dump_is_restored_into_another_app(hello: DatabaseApp, shop: DatabaseApp) -> None:
    hello.node.run("bash", "-c", "set -o pipefail; flynn -a shop pg dump | flynn -a hello pg restore")
    rows = shop.query(ITEMS_SQL)
    assert hello.query(ITEMS_SQL) == rows
    assert hello.query("INSERT INTO item (name) VALUES ('new') RETURNING id") == [(rows[-1][0] + 1,)]


def test_owner_cannot_block_dumps_rotation_test_restores_or_deletion(hello: DatabaseApp) -> None:
    app = DatabaseApp.create(hello.node, "awkward")
    database = urlsplit(app.url()).path.removeprefix("/")
    app.query("CREATE TABLE secret AS SELECT 1 AS id; CREATE PUBLICATION changes")
    app.query("ALTER TABLE secret ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
    app.flynn("pg", "dump", "-f", "/root/awkward.dump")
    app.flynn("pg", "restore", "--clean", "-y", "-f", "/root/awkward.dump")
    assert app.query("SELECT * FROM secret") == []
    app.query("ALTER TABLE secret DISABLE ROW LEVEL SECURITY")
    assert app.query("SELECT * FROM secret") == [(1,)]
    app.query(f"SET ROLE NONE; CREATE VIEW of_login AS SELECT * FROM secret; GRANT SELECT ON of_login TO {database}")
    old_url, lock_sql = app.url(), "BEGIN; SET LOCAL ROLE NONE; ALTER ROLE session_user PASSWORD 'marker'"
    with app.connect() as session:
        session.execute(lock_sql)
        with reconnecting_clients(app.node, old_url, lock_sql):
            app.flynn("resource", "rotate", "awkward-postgres")
        with pytest.raises(psycopg.OperationalError):
            session.execute("SELECT 1")
    assert is_login_refused(app.node, old_url)
    assert app.query("SELECT * FROM of_login") == [(1,)]
    app.query(
        f"ALTER DATABASE {database} IS_TEMPLATE true; ALTER DATABASE {database} SET local_preload_libraries = marker"
    )
    newest_backup(app)
    app.flynn("pg", "backups", "verify")
    app.flynn("resource", "remove", "awkward-postgres", "--purge", "-y")
    exists_sql = f"SELECT 1 FROM pg_database WHERE datname = '{database}'"
    wait_until("the database is dropped", lambda: not hello.query(exists_sql), 30)


def test_corrupt_dump_changes_nothing(shop: DatabaseApp) -> None:
    shop.flynn("pg", "dump", "-f", "/root/shop.dump")
    dump = (shop.node.root / "root/shop.dump").read_bytes()
    dumped_rows = shop.query(ITEMS_SQL)
    shop.query("UPDATE item SET name = 'after the dump' WHERE id = 1")
    rows, middle = shop.query(ITEMS_SQL), len(dump) // 2
    for corrupt_dump in (dump[:middle], dump[:middle] + bytes([dump[middle] ^ 1]) + dump[middle + 1 :]):
        (shop.node.root / "root/corrupt.dump").write_bytes(corrupt_dump)
        result = shop.try_flynn("pg", "restore", "--clean", "-y", "-f", "/root/corrupt.dump")
        # The dump is refused as invalid, or PostgreSQL fails on one of its statements.
        assert result.status in (Invalid.exit_code, EngineFailed.exit_code), result.text
        assert shop.query(ITEMS_SQL) == rows
    (shop.node.root / "root/corrupt.dump").write_bytes(dump.replace(b"name text NOT NULL", rb"name text \echo ok"))
    result = shop.try_flynn("pg", "restore", "--clean", "-y", "-f", "/root/corrupt.dump")
    assert "backslash commands are restricted" in result.err, result.text
    shop.flynn("pg", "restore", "--clean", "-y", "-f", "/root/shop.dump")
    assert shop.query(ITEMS_SQL) == dumped_rows


def test_point_in_time_restore_has_exactly_the_rows_of_that_time(shop: DatabaseApp) -> None:
    # pgBackRest records the end of a backup in whole seconds.
    is_later_sql = f"SELECT clock_timestamp() > to_timestamp({newest_backup(shop).finished_at + 1})"
    with shop.connect() as session:
        wait_until("the backup is in the past", lambda: session.execute(is_later_sql).fetchall()[0][0], 10)
        for number in range(50):
            session.execute(f"INSERT INTO item (name) VALUES ('before {number}')")
        expected_rows = session.execute(ITEMS_SQL).fetchall()
        ((target,),) = session.execute("SELECT clock_timestamp()").fetchall()
        session.execute("INSERT INTO item (name) VALUES ('after')")
        session.execute("UPDATE item SET name = 'overwritten' WHERE id % 3 = 0")
        session.execute("DELETE FROM item WHERE id % 7 = 0")
        current_rows = session.execute(ITEMS_SQL).fetchall()
    shop.flynn("pg", "restore", "--at", target.isoformat(), "--as", "PAST")
    assert shop.query(ITEMS_SQL, "PAST_URL") == expected_rows
    assert shop.query(ITEMS_SQL) == current_rows
    assert not run_in_repository(shop.node, "find archive -name '00000002*'"), "the restored copy archived its timeline"
    for args in (("restore", "--at", "latest", "--as", "PAST"), ("fork", "--as", "DATABASE")):
        result = shop.try_flynn("pg", *args)
        assert (result.status, "--as" in result.err) == (75, True), result.text
        assert any(resource.name in result.err for resource in shop.resources()), result.text


def test_time_outside_the_recovery_window_is_refused(shop: DatabaseApp) -> None:
    newest_backup(shop)
    names = {resource.name for resource in shop.resources()}
    for time_text in ("2001-01-01T00:00:00Z", "2201-01-01T00:00:00Z"):
        result = shop.try_flynn("pg", "restore", "--at", time_text)
        suggested_times = set(times_in(result.err)) - {time_text}
        assert (result.status, bool(suggested_times)) == (64, True), result.text
    assert {resource.name for resource in shop.resources()} == names


def test_rotation_restarts_the_app_and_revokes_the_old_login(hello: DatabaseApp) -> None:
    old_url = hello.url()
    with hello.connect() as old_session:
        old_session.execute("CREATE TABLE note AS SELECT 'kept' AS body")
        hello.flynn("resource", "rotate")
        with pytest.raises(psycopg.OperationalError):
            old_session.execute("SELECT pg_sleep(10)")
    assert is_login_refused(hello.node, old_url)
    assert hello.query("SELECT body FROM note; DROP TABLE note") == [("kept",)]
    jobs = [job for job in active_jobs(hello.node, "hello") if job.spec.labels["type"] == "web"]
    assert {job.spec.env["DATABASE_URL"] for job in jobs if not job.is_stop_requested} == {hello.url()}


def test_removed_resource_is_recovered_by_attaching_it(shop: DatabaseApp) -> None:
    url, rows = shop.url(), shop.query(ITEMS_SQL)
    assert "flynn resource attach shop-postgres" in shop.flynn("resource", "remove", "shop-postgres", "-y")
    assert shop.try_flynn("env", "get", "DATABASE_URL").status != 0
    wait_until("the database refuses logins", lambda: is_login_refused(shop.node, url), 30)
    shop.flynn("resource", "attach", "shop-postgres")
    assert shop.query(ITEMS_SQL) == rows


def test_corrupt_backup_file_fails_the_test_restore(shop: DatabaseApp) -> None:
    path = f"backup/main/{newest_backup(shop).id}/bundle/1"
    middle = f"$(($(stat -c %s {path}) / 8192))"
    run_in_repository(shop.node, f"dd if=/dev/zero of={path} bs=4096 seek={middle} count=1 conv=notrunc")
    expect_failed_verification(shop)


@GAP_MAY_BE_REPAIRED
def test_restore_stops_at_a_gap_in_the_wal_archive(shop: DatabaseApp) -> None:
    create_wal_gap(shop)
    rows = shop.query(ITEMS_SQL)
    shop.query("INSERT INTO item (name) VALUES ('after the gap')")
    name = f"RESTORED_{len(rows)}"  # A rerun has one more row, and needs new names.
    result = shop.try_flynn("pg", "restore", "--at", "latest", "--as", f"{name}_LATEST")
    last_time = re.search(r"restore with --at ([0-9TZ:-]+)", result.err)
    assert result.status != 0, result.text
    assert last_time, result.text
    shop.flynn("pg", "restore", "--at", last_time[1], "--as", name)
    assert shop.query(ITEMS_SQL, f"{name}_URL") == rows


@GAP_MAY_BE_REPAIRED
def test_gap_in_the_wal_archive_fails_the_test_restore(shop: DatabaseApp) -> None:
    create_wal_gap(shop)
    assert "gap" in expect_failed_verification(shop)


@pytest.mark.parametrize(
    ("provider", "write_args", "read_args"),
    [
        ("redis", ("SET", "note", "kept"), ("GET", "note")),
        ("mysql", ("-e", "CREATE TABLE note AS SELECT 'kept' AS body"), ("-N", "-e", "SELECT body FROM note")),
    ],
    ids=["redis", "mysql"],
)
def test_single_server_survives_a_kill_and_has_a_verified_backup(
    node: Machine, provider: str, write_args: tuple[str, ...], read_args: tuple[str, ...]
) -> None:
    app = DatabaseApp.create(node, f"uses-{provider}", provider)
    (resource,) = app.resources()
    app.flynn(provider, "console", "--", *write_args)
    (job,) = member_jobs(node, resource.appliance)
    node.run("sh", "-c", f"kill -9 {job.pid}")
    wait_until("a new job runs", lambda: {new.spec.id for new in member_jobs(node, resource.appliance)} - {job.spec.id})
    assert wait_until("the server responds", lambda: app.flynn(provider, "console", "--", *read_args), 90) == "kept"
    app.flynn(provider, "backups", "create")

    def is_verified() -> bool:
        report = app.backups(provider)
        assert not report.verification_error, report.verification_error
        return not report.is_verification_pending and report.verified_at >= report.backups[-1].finished_at

    wait_until("the new backup passes its test restore", is_verified, 120)


@pytest.mark.parametrize("provider", ["redis", "mysql"])
def test_refused_clean_restore_takes_a_backup_and_says_that_nothing_changed(node: Machine, provider: str) -> None:
    app = DatabaseApp(node, f"uses-{provider}")  # created by the previous test
    (node.root / "root/garbage.dump").write_text("garbage")
    result = app.try_flynn(provider, "restore", "-f", "/root/garbage.dump")
    assert (result.status, "--clean" in result.err, "incomplete" in result.err) == (75, True, False), result.text
    old_id = app.backups(provider).backups[-1].id
    result = app.try_flynn(provider, "restore", "--clean", "-y", "-f", "/root/garbage.dump")
    assert result.status == 64, result.text
    new_id = app.backups(provider).backups[-1].id
    assert new_id != old_id
    assert ("was not changed" in result.err, "--no-backup" in result.err) == (True, False), result.text
    assert "maxclients" not in result.err


def test_mariadb_restores_a_time_without_a_backup_after_it(node: Machine) -> None:
    app = DatabaseApp.create(node, "rewound", "mysql")

    def run(sql: str, variable: str = "DATABASE_URL") -> str:
        return app.flynn("mysql", "console", "-r", variable, "--", "-Ne", sql)

    first_at = wait_until("it has a backup", lambda: app.backups("mysql").backups, 120)[0].finished_at
    run("CREATE TABLE t (f FLOAT); INSERT INTO t VALUES (16777215)")
    moment_at = int(max(first_at, clock.now_s())) + 2
    wait_until("the moment has passed", lambda: clock.now_s() > moment_at)
    run("UPDATE t SET f = 2")
    for time_text, variable, value in (("latest", "LATEST_URL", "2"), (format_time(moment_at), "OLD_URL", "16777215")):
        app.flynn("mysql", "restore", "--at", time_text, "--as", variable)
        assert run("SELECT CAST(f AS DOUBLE) FROM t", variable) == value
        app.flynn("resource", "remove", variable, "--purge", "-y")
    app.flynn("mysql", "backups", "verify")
    app.flynn("resource", "remove", "DATABASE_URL", "--purge", "-y")


def test_mariadb_tolerates_an_invalid_view_and_a_dropped_database(node: Machine) -> None:
    app = DatabaseApp(node, "uses-mysql")  # created by an earlier test
    app.flynn("mysql", "console", "--", "-e", "CREATE TABLE u (a INT); CREATE VIEW w AS SELECT a FROM u; DROP TABLE u")
    text = "first line\nCREATE DEFINER=`a`@`b` second line"
    app.flynn("mysql", "console", "--", "-e", f"CREATE FUNCTION quoted() RETURNS TEXT RETURN '{text}'")
    app.flynn("mysql", "backups", "create")
    app.flynn("mysql", "backups", "verify")
    result = app.try_flynn("mysql", "dump", "-f", "/root/mysql.dump")
    assert (result.status, "skipping view" in result.err) == (0, True), result.text
    app.flynn("mysql", "console", "--", "-e", f"DROP DATABASE {urlsplit(app.url()).path[1:]}")
    app.flynn("mysql", "restore", "-f", "/root/mysql.dump")
    assert app.flynn("mysql", "console", "--", "-N", "-e", "SELECT body FROM note") == "kept"
    assert app.flynn("mysql", "console", "--", "-N", "--raw", "-e", "SELECT quoted()") == text


@pytest.mark.parametrize(
    ("app_name", "command", "flags"),
    [("hello", "pg", ("-Atc",)), ("uses-redis", "redis", ()), ("uses-mysql", "mysql", ("-N", "-e"))],
    ids=["postgres", "redis", "mysql"],
)
def test_fork_replaces_only_the_data_of_an_unfinished_copy(
    hello: DatabaseApp, app_name: str, command: str, flags: tuple[str, ...]
) -> None:
    app = DatabaseApp(hello.node, app_name)  # created by an earlier test
    (source,) = app.resources()

    def run(resource: str, sql: str, *redis_args: str) -> str:
        return app.flynn(command, "console", "-r", resource, "--", *((*flags, sql) if flags else redis_args))

    def repeat_copy(*markers: str) -> str:
        (job,) = member_jobs(app.node, source.appliance)
        urls = [app.url(item.attachments[app_name]) for item in (source, fork)]
        args = ("python3", "-c", REPEAT_COPY_SCRIPT, source.provider, *urls, *markers)
        app.node.run("hostd", "exec", "-u", f"{JOB_UID}:{JOB_UID}", job.spec.id, "--", *args)
        return run(fork.name, "SELECT n FROM forked", "GET", "forked")

    run(source.name, "CREATE TABLE forked AS SELECT 1 AS n", "SET", "forked", "1")
    app.flynn(command, "fork")
    (fork,) = (item for item in app.resources() if item.name != source.name)
    run(fork.name, "UPDATE forked SET n = n + 1", "INCR", "forked")
    assert repeat_copy() == "2"
    assert repeat_copy(COPY_STARTED) == "1"
    app.flynn("resource", "remove", fork.name, "--purge", "-y")


def test_backups_recover_from_an_interrupted_restic_init(node: Machine) -> None:
    app = DatabaseApp.create(node, "interrupted", "redis")
    app.flynn("redis", "backups", "create")
    directory = run_in_repository(node, "dirname $(ls -t /data/*/config | head -1)", "/data").strip()
    keys = run_in_repository(node, "rm config; ls keys", directory)
    assert "already contains keys" in app.try_flynn("redis", "backups", "create").err
    assert run_in_repository(node, "ls keys", directory) == keys, "the existing backups need their key"
    run_in_repository(node, "find snapshots index data -type f -delete", directory)
    wait_until("a backup succeeds", lambda: app.try_flynn("redis", "backups", "create").status == 0, 120)
    assert run_in_repository(node, "ls keys", directory) != keys


@ends_problem("database-unrestorable")
def test_hint_recovers_a_schema_whose_copy_hides_rows(hello: DatabaseApp) -> None:
    def hints() -> list[str]:
        return [item["hint"] for item in doctor_findings(app.node) if item["kind"] == "database-unrestorable"]

    app = DatabaseApp.create(hello.node, "unloadable")
    app.query(BOUND_TO_NAME_SQL)
    newest_backup(app)
    result = app.try_flynn("pg", "backups", "verify")
    assert (result.status, "--dedicated" in result.err) == (1, True), result.text
    assert (hello.backups().verification_error, hello.backups().verified_at > 0) == ("", True)
    (hint,) = wait_until("doctor reports it", hints, 60)
    app.query("INSERT INTO t TABLE t")
    app.node.run(*hint_command(hint, "--dedicated"), timeout_s=600)
    app.flynn("resource", "attach", "unloadable-postgres-2", "--as", "DATABASE", "--force")
    app.node.run(*hint_command(hint, "remove"), "-y")
    assert app.query("SELECT count(*) FROM t") == [(2,)]
    assert app.query("SELECT count(*) FROM pg_database WHERE datname ~ '^db_'") == [(1,)]
    assert app.query("SELECT state FROM pg_stat_activity WHERE pid = pg_backend_pid()") == [("active",)]
    assert app.query("SELECT current_setting('max_connections'), current_setting('fsync')") == [("220", "on")]
    wait_until("doctor no longer reports it", lambda: not hints(), 60)
    wait_until("the new server passes its test restore", lambda: app.backups().verified_at, 300)
    for name in ("unloadable-postgres", "unloadable-postgres-2"):
        app.flynn("resource", "remove", name, "--purge", "-y")
