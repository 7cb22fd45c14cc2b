"""Backups, copies and imports on the real MariaDB of its image."""

from __future__ import annotations

import asyncio
import gzip
import subprocess
import tarfile
import tempfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.appliances.providers.base import COPY_FINISHED, COPY_STARTED
from controller.appliances.providers.commands import run_program
from controller.appliances.providers.mariadb import MariadbCli
from controller.model.errors import EngineFailed
from controller.state.resources import records
from discovery.wire.errors import Invalid
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.mariadb_support import PROVIDER, sql
from tests.controller.appliances.providers.mariadb_support import mariadb_image as mariadb_image
from tests.controller.appliances.providers.mariadb_support import origin as origin
from tests.controller.appliances.providers.snapshot_servers import SnapshotServer
from tests.support.time_zones import browser_time_zones
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.slow, pytest.mark.timeout(1800)]
PUBLIC_SCHEMAS = {
    "freeradius-config": ("main/mysql/schema.sql", "main/mysql/process-radacct.sql"),
    "icinga2-ido-mysql": ("schema/mysql.sql",),
    "icingaweb2-module-director": ("schema/mysql.sql",),
    "pdns-backend-mysql": ("schema/schema.mysql.sql",),
    "roundcube-core": ("SQL/mysql.initial.sql",),
}
"""The schema files of Debian packages. Their tables have different names, so they share one database."""
AWKWARD_SCHEMA = r"""
CREATE TABLE notes (id INT AUTO_INCREMENT PRIMARY KEY, body TEXT, raw BLOB, hidden INT INVISIBLE DEFAULT 7,
    size INT AS (LENGTH(body)) STORED, ratio DOUBLE DEFAULT (1e0 / 3), place POINT DEFAULT POINT(1, 2));
INSERT INTO notes (body, raw) VALUES
    ('😀\\'';\nUSE `{db}`;\nALTER DATABASE `{db}` CHARACTER SET latin1;\n', x'00275c0a'),
    ('\nDELIMITER ;;\nCREATE DEFINER=`a`@`b` {db}.t /* -- #', NULL);
CREATE SEQUENCE ids NOCACHE;
CREATE TABLE `a;'b` (id INT DEFAULT NEXTVAL(ids)) PARTITION BY HASH (id) PARTITIONS 2;
INSERT INTO `a;'b` VALUES (), ();
CREATE TABLE history (x INT) WITH SYSTEM VERSIONING; INSERT INTO history VALUES (1); UPDATE history SET x = 2;
CREATE TRIGGER {db}.stamp BEFORE INSERT ON {db}.notes FOR EACH ROW SET NEW.hidden = 8;
CREATE FUNCTION total() RETURNS INT RETURN (SELECT /* it's kept */ COUNT(*) FROM `{db}`.notes);
CREATE VIEW totals AS SELECT {db}.total() AS n, 'é😀' AS text FROM history;
CREATE VIEW a_nested AS SELECT totals.* FROM totals JOIN information_schema.engines ON engine = 'InnoDB';
SET time_zone = 'Europe/Paris';
CREATE EVENT purge_notes ON SCHEDULE EVERY 1 SECOND DO DELETE FROM {db}.notes;
SET sql_mode = 'NO_BACKSLASH_ESCAPES,ANSI_QUOTES,ALLOW_INVALID_DATES', check_constraint_checks = 0;
CREATE FUNCTION "quoted"() RETURNS TEXT RETURN CONCAT('\', ';;
USE `{db}`;
DELIMITER ;;
CREATE DEFINER=`a`@`b` {db}.t');
CREATE TABLE lax (day DATE, n INT CHECK (n > 0)) ENGINE = MyISAM; INSERT INTO lax VALUES ('2026-02-30', -1);
SET sql_mode = ORACLE;
DELIMITER //
CREATE PACKAGE tools AS FUNCTION one RETURN INT; END//
CREATE PACKAGE BODY tools AS FUNCTION one RETURN INT AS BEGIN RETURN 1; END; END//
DELIMITER ;
ALTER DATABASE COLLATE utf8mb4_bin;
SET NAMES latin1;
CREATE VIEW legacy AS SELECT 'é' AS text;
"""
AWKWARD_QUERIES = """
SELECT *, hidden FROM notes; SELECT x, row_start, row_end FROM history FOR SYSTEM_TIME ALL ORDER BY x;
SELECT * FROM lax; SELECT * FROM a_nested; SELECT * FROM legacy; SELECT * FROM ids; SELECT * FROM `a;'b`;
SELECT quoted(), @@collation_database;
SELECT routine_name, routine_type, routine_definition LIKE '%kept%', sql_mode, database_collation
    FROM information_schema.routines WHERE routine_schema = DATABASE() ORDER BY 1, 2;
SELECT event_name, status, time_zone FROM information_schema.events;
SELECT trigger_name FROM information_schema.triggers
"""
ALL_TYPES = r"""
CREATE TABLE floats (n INT, f FLOAT, padding TEXT);
INSERT INTO floats SELECT seq, (RAND(seq * seq) - 0.5) * POW(10, seq % 80 - 42e0), REPEAT('x', 500) FROM seq_1_to_5000;
INSERT INTO floats (f) VALUES (16777215), (3.4028234e38), (-1.17549435e-38), (1e-45), (0), (NULL);
SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO', time_zone = '+05:00';
CREATE TABLE `ty``pes é` (id INT AUTO_INCREMENT PRIMARY KEY, `f'"` FLOAT(12, 4) UNSIGNED, d DOUBLE, n DECIMAL(40, 20),
    u BIGINT UNSIGNED, z INT ZEROFILL, b BIT(64), y YEAR, t TIME(6), s TIMESTAMP(6) NULL, day DATETIME,
    e ENUM('2', '1'), m SET('a', 'b'), l VARCHAR(9) CHARSET latin1, w TEXT CHARSET utf16, c BINARY(3), o BLOB, j JSON,
    i INET6, q UUID, v VECTOR(1), g GEOMETRY, gc GEOMETRYCOLLECTION);
INSERT INTO `ty``pes é` VALUES (0, 12345.6789, 1e0 / 3, 1 / 3, ~0, 5, ~0, 0, '-1:2:3.4', '2026-03-29 02:30:00.5', 0,
    '1', 'a,b', _latin1 x'e981', 'NULL\r\n\0\Z\\', x'00ff', '', '{"a": "\\n"}', '::1', UUID(),
    VEC_FromText('[0.1234567]'), ST_GeomFromText('POINT(0.1 2)', 4326),
    ST_GeomFromText('GEOMETRYCOLLECTION(POINT(1 2))'));
INSERT INTO `ty``pes é` () VALUES ();
CREATE TABLE periods (x INT, s TIMESTAMP(6) AS ROW START, e TIMESTAMP(6) AS ROW END, PERIOD FOR SYSTEM_TIME (s, e))
    WITH SYSTEM VERSIONING;
INSERT INTO periods (x) VALUES (1); UPDATE periods SET x = 2;
CREATE TABLE parent (id INT PRIMARY KEY); CREATE TABLE child (id INT REFERENCES parent (id));
INSERT INTO parent VALUES (1); INSERT INTO child VALUES (1);
SET sql_mode = DEFAULT;
"""
ALL_TYPES_QUERIES = """
SELECT COUNT(*), BIT_XOR(CRC32(CAST(f AS DOUBLE))) FROM floats; SELECT CAST(f AS DOUBLE) FROM floats WHERE n IS NULL;
SELECT *, `f'"` * 1e0, HEX(w) FROM `ty``pes é`; SELECT * FROM periods FOR SYSTEM_TIME ALL ORDER BY x;
SELECT * FROM child;
"""


async def plain_dump(client: MariadbCli, *options: str) -> str:
    return await run_program(client.command("mariadb-dump", "--routines", "--hex-blob", *options), env=client.env)


async def test_awkward_schema_survives_a_new_login_a_restore_and_a_fork(origin: SnapshotServer) -> None:
    await sql(origin.url, AWKWARD_SCHEMA.format(db=origin.database.name))
    expected = await sql(origin.url, AWKWARD_QUERIES)
    await origin.configure(databases=(replace(origin.database, logins=(records.new_login(origin.database.name),)),))
    assert await sql(origin.url, AWKWARD_QUERIES) == expected
    await origin.back_up()
    assert not await PROVIDER.verify(origin.member.config)
    async with PROVIDER.scratch_database(0) as url:
        for fill in (origin.restore, lambda url: PROVIDER.copy(origin.url, url, replaces_data=True)):
            await PROVIDER.set_copy_marker(url, COPY_STARTED)
            await fill(url)
            assert await PROVIDER.copy_marker(url) == COPY_STARTED
            await PROVIDER.set_copy_marker(url, COPY_FINISHED)
            await asyncio.sleep(2)  # The event would delete the notes.
            assert await sql(url, AWKWARD_QUERIES) == expected
            assert await sql(url, "INSERT INTO `a;'b` VALUES () RETURNING id") == "3"
    await sql(origin.url, "ALTER VIEW totals AS SELECT 1; ALTER FUNCTION total COMMENT 'x'; DROP TRIGGER stamp")

    await origin.configure(is_spare=False, is_drill=True)
    await asyncio.sleep(2)
    assert await sql(origin.url, "SELECT total(), @@innodb_snapshot_isolation") == "2\t0"
    await origin.configure(is_drill=False)
    await async_wait_until("the event runs", lambda: sql(origin.url, "SELECT 1 FROM DUAL WHERE total() = 0"), 60)


@pytest.mark.parametrize("is_replayed", [False, True], ids=["dumped", "replayed"])
async def test_floats_and_all_other_values_are_copied_exactly(origin: SnapshotServer, is_replayed: bool) -> None:
    """A FLOAT column changes how the rows of all tables are dumped."""
    if is_replayed:
        await origin.back_up()
    await sql(origin.url, ALL_TYPES + AWKWARD_SCHEMA.format(db=origin.database.name))
    if not is_replayed:
        await origin.back_up()
    await sql(origin.url, "DELETE FROM floats WHERE n = 7")  # Without a key, the replay compares all values.
    expected = await sql(origin.url, ALL_TYPES_QUERIES + AWKWARD_QUERIES)
    async with PROVIDER.scratch_database(0) as url:
        for fill in (lambda url: PROVIDER.copy(origin.url, url, replaces_data=True), origin.restore):
            await fill(url)
            assert await sql(url, ALL_TYPES_QUERIES + AWKWARD_QUERIES) == expected
    with tempfile.TemporaryFile() as file:
        await PROVIDER.dump(origin.url, file.fileno())
        file.seek(0)
        dump = file.read()
    assert (dump.count(b"-- Dump completed"), 1 < dump.count(b"INSERT INTO `floats`") < 10) == (1, True)
    await origin.load(dump)
    assert await sql(origin.url, ALL_TYPES_QUERIES + AWKWARD_QUERIES) == expected


async def test_public_schemas_are_restored_unchanged(origin: SnapshotServer, tmp_path: Path) -> None:
    def download() -> list[str]:
        subprocess.run(["apt-get", "download", "-qq", *PUBLIC_SCHEMAS], check=True, cwd=tmp_path)
        for name in PUBLIC_SCHEMAS:
            subprocess.run(["dpkg", "--extract", *tmp_path.glob(f"{name}_*.deb"), tmp_path / name], check=True)
        return [
            next((tmp_path / name).rglob(file)).read_text() for name, files in PUBLIC_SCHEMAS.items() for file in files
        ]

    async def contents(url: str) -> str:
        client = MariadbCli.for_url(url)
        return (await plain_dump(client, "--compact")).replace(origin.database.logins[0].username, "dry_run")

    for schema in await asyncio.to_thread(download):
        await sql(origin.url, schema)
    await origin.back_up()
    async with PROVIDER.scratch_database(0) as url:
        await origin.restore(url)
        assert (expected := await contents(origin.url)).count("CREATE TABLE") > 150
        assert await contents(url) == expected


async def test_import_skips_server_state_and_a_refused_one_changes_nothing(origin: SnapshotServer) -> None:
    admin = MariadbCli.for_socket(origin.member.run_dir)
    await admin.query(
        "CREATE DATABASE other; CREATE DATABASE shop COLLATE latin1_bin; USE shop; CREATE SEQUENCE ids;"
        "CREATE TABLE shop (id INT DEFAULT NEXTVAL(ids)); INSERT INTO shop VALUES ();"
        "CREATE VIEW v AS SELECT id FROM shop"
    )
    dump = await plain_dump(admin, "--add-drop-database", "--databases", "shop")
    await origin.load(f"SET @@SESSION.SQL_LOG_BIN= 0;\nSET @@GLOBAL.GTID_PURGED='a:1,\nb:2';\n{dump}".encode())
    for refused, message in (
        (await plain_dump(admin, "--no-create-info", "--databases", "shop", "other"), "has 2 databases"),
        (dump + "CREATE USER x;\n-- Dump completed", f"at line {len(dump.splitlines()) + 1}: .* CREATE USER privilege"),
    ):
        with pytest.raises(Invalid, match=message):
            await origin.load(refused.encode())
    with pytest.raises(Invalid, match="Access denied"):
        await PROVIDER.copy(origin.url + "_absent", origin.url, replaces_data=True)
    assert await sql(origin.url, "SELECT id, @@collation_database FROM v") == "1\tlatin1_bin"


async def test_one_database_is_imported_from_an_archive_of_all(origin: SnapshotServer, tmp_path: Path) -> None:
    async def load(url: str, database: str) -> None:
        (tmp_path / "all.sql").write_text(await plain_dump(admin, "--all-databases", "--events", "--dump-history"))
        with tarfile.open(tmp_path / "all.tgz", "w:gz") as archive:
            archive.add(tmp_path / "all.sql")
        with (tmp_path / "all.tgz").open("rb") as file:
            await PROVIDER.load_database(url, file.fileno(), database, replaces_data=True)

    admin = MariadbCli.for_socket(origin.member.run_dir)
    await sql(origin.url, AWKWARD_SCHEMA.format(db=origin.database.name))
    expected = await sql(origin.url, AWKWARD_QUERIES)
    async with PROVIDER.scratch_database(0) as url:
        await load(url, "")
        assert await sql(url, AWKWARD_QUERIES) == expected
        await admin.query("CREATE DATABASE blog; CREATE TABLE blog.notes SELECT 7 AS n")
        for database in ("", "typo"):
            with pytest.raises(Invalid) as refusal:
                await load(url, database)
            assert refusal.value.hint == f"pass --database with one of: blog, {origin.database.name}"
        await load(url, "blog")
        assert await sql(url, "SHOW TABLES; SELECT n FROM notes") == "notes\n7"
    await origin.load(gzip.compress((await plain_dump(admin, "blog")).encode()))
    assert await sql(origin.url, "SELECT n FROM notes") == "7"


async def test_existing_server_gets_the_time_zones_of_its_new_image(origin: SnapshotServer) -> None:
    zones = " UNION ".join(f"SELECT '{name}' AS name" for name in browser_time_zones())
    list_unknown_zones = f"SELECT name FROM ({zones}) AS zones WHERE CONVERT_TZ(NOW(), 'UTC', name) IS NULL"
    await MariadbCli.for_socket(origin.member.run_dir).query(
        "SET sql_log_bin = 0; DELETE FROM mysql.time_zone_name WHERE name = 'US/Eastern'"  # as with the old image
    )
    await sql(origin.url, "CREATE TABLE visits (at DATETIME)")
    await origin.back_up()
    assert await sql(origin.url, list_unknown_zones) == "US/Eastern"
    await origin.stop()
    await origin.start()
    assert await sql(origin.url, list_unknown_zones) == ""
    await sql(origin.url, "INSERT INTO visits VALUES (CONVERT_TZ('2026-01-01 12:00', 'UTC', 'US/Eastern'))")
    async with PROVIDER.scratch_database(0) as url:
        await origin.restore(url)  # It replays the logs from before and after the restart.
        assert await sql(url, "SELECT at FROM visits") == "2026-01-01 07:00:00"


async def test_backup_that_an_app_could_not_restore_fails_its_test(
    origin: SnapshotServer, caplog: pytest.LogCaptureFixture
) -> None:
    await MariadbCli.for_socket(origin.member.run_dir, origin.database.name).query(
        "CREATE TABLE t (x INT, s BIGINT UNSIGNED AS ROW START, e BIGINT UNSIGNED AS ROW END,"
        " PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING; INSERT INTO t (x) VALUES (1);"
        "CREATE VIEW accounts AS SELECT user FROM mysql.global_priv"
    )
    await origin.back_up()
    assert "skipping the history" in caplog.text
    with pytest.raises(EngineFailed, match=r"denied .*global_priv"):
        await PROVIDER.verify(origin.member.config)


async def test_idle_client_is_probed_within_a_minute(origin: SnapshotServer) -> None:
    """Nothing else releases the locks of a client whose node was lost."""
    session = asyncio.ensure_future(sql(origin.url, "DO SLEEP(600)"))

    async def keepalive_timer() -> str:
        sockets = await run_program(["cat", "/proc/net/tcp"])
        rows = [line.split() for line in sockets.splitlines()]
        timers = [row[5] for row in rows if row[1].endswith(f":{origin.member.ports[0]:04X}")]
        return next((timer.removeprefix("02:") for timer in timers if timer.startswith("02:")), "")

    try:
        remaining_s = int(await async_wait_until("the session is idle", keepalive_timer), 16) / 100
        assert remaining_s < 60
    finally:
        session.cancel()
        await asyncio.wait([session])


async def test_sessions_are_counted(origin: SnapshotServer) -> None:
    (usage,) = await origin.provider.session_usage(origin.member)
    assert 0 < usage.used < 25 <= usage.maximum <= 64


async def test_reader_cannot_write_and_is_revoked(origin: SnapshotServer) -> None:
    await sql(origin.url, "CREATE TABLE notes (id INT); INSERT INTO notes VALUES (1)")
    await sql(origin.url, "CREATE PROCEDURE purge_notes() DELETE FROM notes")
    database = origin.database
    reader = records.new_login(f"reader_{database.name}_console")
    await origin.configure(databases=(replace(database, reader=reader),))
    url = PROVIDER.url(replace(database, logins=(reader,)), origin.member.ports[0])
    url = url.replace(INTERNAL_ROUTER_HOST, "127.0.0.1")
    assert await sql(url, "SELECT * FROM notes") == "1"
    for statement in ("DELETE FROM notes", "DROP TABLE notes", "CREATE TABLE more (id INT)", "CALL purge_notes()"):
        with pytest.raises(EngineFailed, match="denied"):
            await sql(url, statement)
    await origin.configure(databases=(database,))
    with pytest.raises(EngineFailed, match="locked"):
        await sql(url, "SELECT 1")
