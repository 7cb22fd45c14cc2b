"""Imports from a real PostgreSQL 18 into the image's PostgreSQL."""

from __future__ import annotations

import asyncio
import gzip
import io
import secrets
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.appliances.providers.commands import run_program
from controller.appliances.providers.postgres import client
from controller.appliances.providers.postgres.importing import comparison, importer
from controller.model.errors import DumpNotLoadable, ImportUnconfirmed
from discovery.wire.errors import Invalid
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.appliances.providers.postgres_support import FEATURES_SQL, STALLING_SQL, UNLOADABLE_SQL
from tests.support import machine
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until
from vagrant.lab.import_sources import postgres_18, program, psql

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(900)]
SHOP_SQL = (
    FEATURES_SQL.replace("CREATE EXTENSION vector;", "")
    .replace("vector(2)", "text")
    .replace("hnsw (embedding vector_l2_ops)", "btree (embedding)")
    .replace("NOT (SELECT rolsuper FROM pg_roles WHERE rolname = session_user)", "true")
    + r"""
CREATE TABLE "odd ""; name" (id serial PRIMARY KEY,
    note text DEFAULT E'it''s;\n-- Name: x; Type: ACL; Schema: -; Owner: y\n',
    amount float8 DEFAULT 0.1,
    at timestamptz DEFAULT now(), span interval DEFAULT '-1 day 2 s', bytes bytea DEFAULT '\x00');
INSERT INTO "odd ""; name" DEFAULT VALUES;
CREATE TABLE line AS VALUES ('--'), ('-- Database "other" dump'), ('COMMIT;'), ('\.'), ('\connect x'), (''''), ('é');
CREATE FUNCTION body() RETURNS text LANGUAGE sql AS $f$SELECT '$$;
ALTER TABLE line OWNER TO postgres;
'$f$;
CREATE TABLE parent (a int NOT NULL); CREATE TABLE child (b int) INHERITS (parent); ALTER TABLE parent ADD c int;
INSERT INTO child VALUES (1, 2, 3);
SELECT lo_from_bytea(77, repeat('x', 3000000)::bytea); COMMENT ON LARGE OBJECT 77 IS 'large';
CREATE MATERIALIZED VIEW ratio AS SELECT 1 / count(*) FROM line;
GRANT SELECT ON line TO pg_monitor; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO pg_monitor;
SELECT format('COMMENT ON DATABASE %1$I IS %1$L; ALTER DATABASE %1$I SET DateStyle = German', current_database()) \gexec
"""
)
READ_SQL = """SET DateStyle = ISO; SET TimeZone = UTC; TABLE "odd ""; name"; TABLE line; SELECT body(), md5(lo_get(77));
SELECT a, b, c FROM child; TABLE ratio; TABLE audit; SELECT last_value FROM item_id_seq"""
NEWER_SQL = """
CREATE EXTENSION dblink; CREATE EXTENSION postgis;
CREATE TABLE token (id uuid PRIMARY KEY DEFAULT uuidv7());
CREATE TABLE price (net int, gross int GENERATED ALWAYS AS (net * 2) VIRTUAL);
CREATE TABLE place (location geometry);
CREATE TABLE fine (id int PRIMARY KEY);
ALTER TABLE fine ADD CONSTRAINT lax FOREIGN KEY (id) REFERENCES fine (id) NOT ENFORCED;
CREATE FUNCTION new_id() RETURNS uuid LANGUAGE plpgsql AS 'BEGIN RETURN uuidv4(); END';
"""
OBJECTS_SQL = "SELECT count(*) FROM pg_depend WHERE objid >= 16384; SELECT count(*) FROM pg_largeobject_metadata"


@pytest.fixture
def source() -> Iterator[str]:
    machine.require(machine.X86_64, machine.MICROMAMBA)
    with postgres_18("127.0.0.1", free_port()) as url:
        yield url


def add_database(server_url: str, statements: str) -> str:
    name = f"shop_{secrets.token_hex(4)}"
    psql(f"{server_url}/postgres", f"CREATE DATABASE {name}")
    psql(f"{server_url}/{name}", statements)
    return f"{server_url}/{name}"


def dump(name: str, url: str, *options: str) -> bytes:
    return subprocess.check_output([program(name), *options], env=client.libpq_env(url))


def tgz(files: dict[str, bytes]) -> bytes:
    with tarfile.open(fileobj=(result := io.BytesIO()), mode="w:gz") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return result.getvalue()


async def load(url: str, content: bytes, database: str = "", *, replaces_data: bool = False) -> None:
    with tempfile.TemporaryFile() as file:
        file.write(content)
        file.seek(0)
        await PROVIDER.load_database(url, file.fileno(), database, replaces_data=replaces_data)


async def test_backups_of_other_platforms_are_loaded(origin: ImageServer, source: str) -> None:
    shop = add_database(source, SHOP_SQL)
    archive, everything = dump("pg_dump", shop, "-Fc", "--statistics"), dump("pg_dumpall", shop, "--clean")
    _, url = await origin.add()
    await PROVIDER.set_copy_marker(url, "kept")
    for number, content in enumerate(
        (
            gzip.compress(archive),
            tgz({"../backup/export": archive, "backup/._export": b"x"}),
            gzip.compress(everything),
            dump("pg_dump", shop, "--column-inserts", "--create", "--statistics", "--use-set-session-authorization"),
        )
    ):
        await load(url, content, replaces_data=number > 0)
        assert await sql(url, READ_SQL) == psql(shop, READ_SQL), number
        assert (await sql(url, "SELECT name FROM item; TABLE names"), await PROVIDER.copy_marker(url)) == (
            "shown\nshown",
            "kept",
        )
    other = add_database(source, "CREATE TABLE t AS SELECT 1").rpartition("/")[2]
    with pytest.raises(Invalid, match="2 databases") as failure:
        await load(url, everything := dump("pg_dumpall", shop), replaces_data=True)
    assert other in failure.value.hint
    await load(url, everything, other, replaces_data=True)
    assert await sql(url, "SELECT *, to_regclass('line') FROM t") == "1|"


async def test_every_kind_of_load_names_a_different_sort_order(
    origin: ImageServer, capsys: pytest.CaptureFixture[str]
) -> None:
    await origin.admin("CREATE DATABASE other TEMPLATE template0 LOCALE_PROVIDER libc LOCALE 'en_US.UTF-8'")
    env = client.socket_env(origin.member.run_dir, origin.member.ports[0]) | {"PGDATABASE": "other"}
    _, url = await origin.add()
    await importer.import_server(env, client.session_env(url), client.session_env(url), replaces_data=False)
    await load(url, (await run_program((client.BIN_DIR / "pg_dump", "--create"), env=env)).encode())
    assert capsys.readouterr().err.count("by the locale en_US.UTF-8") == 2


async def test_damaged_input_changes_nothing(origin: ImageServer, source: str, tmp_path: Path) -> None:
    shop = add_database(source, SHOP_SQL)
    archive, script = dump("pg_dump", shop, "-Fc"), dump("pg_dump", shop)
    command = f"SELECT 1 \\! touch {tmp_path}/ran\n;\n".encode()
    inputs = (
        (archive[:-300], "damaged"),
        (gzip.compress(archive)[:-4], "damaged"),
        (gzip.compress(archive)[:-8] + bytes(8), "damaged"),
        (script[:-200], "truncated"),
        (script + script, "continues"),
        (script.replace(b"\n1\t", b"\nx\t"), "invalid input syntax"),
        (script.replace(b"CREATE TABLE public.line", command + b"CREATE TABLE public.line"), "incompatible"),
        (script.replace(b"SELECT pg_catalog.setval", command + b"SELECT pg_catalog.setval"), "restricted"),
        (dump("pg_dumpall", shop, "--globals-only"), "names no database"),
        (dump("pg_dump", add_database(source, UNLOADABLE_SQL), "-Fc"), "does not exist|incompatible"),
        (tgz({"a": archive, "b": archive}), "2 files"),
        (gzip.compress(gzip.compress(tgz({"a": archive}))), "layers"),
    )  # fmt: skip
    (_, empty), (_, used) = await origin.add(), await origin.add("CREATE TABLE t AS SELECT 'kept'")
    for url in (empty, used):
        objects = await sql(url, OBJECTS_SQL)
        for content, reason in inputs:
            with pytest.raises((Invalid, DumpNotLoadable), match=reason):
                await load(url, content, replaces_data=url == used)
        assert await sql(url, OBJECTS_SQL) == objects
    assert (await sql(used, "TABLE t"), (tmp_path / "ran").exists()) == ("kept", False)


async def test_everything_incompatible_is_listed_before_the_load(
    origin: ImageServer, source: str, capsys: pytest.CaptureFixture[str]
) -> None:
    newer = add_database(source, NEWER_SQL)
    _, url = await origin.add("CREATE TABLE t AS SELECT 'kept'")
    for attempt in (
        PROVIDER.copy(newer, url, replaces_data=True),
        load(url, dump("pg_dumpall", newer), replaces_data=True),
    ):
        with pytest.raises(Invalid, match="incompatible") as failure:
            await attempt
        report = capsys.readouterr().err
        for text in (
            "extension dblink: ",
            "extension postgis: ",
            "table public.token: function uuidv7() does not exist",
            "table public.price: syntax error",
            "fk constraint public.fine lax: syntax error",
            "public.new_id() calls uuidv4()",
            "need those tables: 1",
        ):
            assert text in report, report
        assert ("Loading" in report, "postgis" in failure.value.hint) == (False, True)
    edited = dump("pg_dump", newer).replace(b"\nCREATE TABLE", b"\ncommit;\nDROP TABLE public.t;\nCREATE TABLE", 1)
    with pytest.raises(Invalid, match="incompatible"):
        await load(url, edited, replaces_data=True)
    assert await sql(url, "TABLE t") == "kept"


async def test_copy_is_compared_with_its_source(
    origin: ImageServer, source: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def compare_after_writes(snapshot: comparison.SourceSnapshot, copy_env: dict[str, str]) -> None:
        psql(shop, source_sql)
        await sql(url, copy_sql)
        await compare(snapshot, copy_env)

    shop, (_, url) = add_database(source, SHOP_SQL), await origin.add()
    compare, source_sql, copy_sql = comparison.compare, "", ""
    monkeypatch.setattr(comparison, "compare", compare_after_writes)
    await PROVIDER.copy(shop, url, replaces_data=False)
    output = capsys.readouterr().err
    assert ("in 4 sessions" in output, "The copy equals the source" in output) == (True, True), output
    assert await sql(url, READ_SQL) == psql(shop, READ_SQL)
    writes = (
        "UPDATE child SET b = b + 1; SELECT nextval('item_id_seq'), lo_put(77, 2999999, md5(random()::text)::bytea)"
    )
    names = "sequence public.item_id_seq, table public.child, the large objects"
    source_sql = writes
    await PROVIDER.copy(shop, url, replaces_data=True)
    assert f"still being written. The copy lacks the latest changes to {names}." in capsys.readouterr().err
    source_sql, copy_sql = "", writes
    with pytest.raises(ImportUnconfirmed, match=f"differs from the source in {names}$"):
        await PROVIDER.copy(shop, url, replaces_data=True)
    with pytest.raises(Invalid, match="password authentication failed") as failure:
        await PROVIDER.copy(shop.replace("hunter", "hunter2"), url, replaces_data=True)
    assert "hunter" not in failure.value.message


async def test_parallel_load_reports_progress_and_is_undone_when_cancelled(
    origin: ImageServer, source: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_loading() -> bool:
        return "tables being filled: 1" in capsys.readouterr().err

    monkeypatch.setattr(importer, "PROGRESS_INTERVAL_S", 0.5)
    stalling = add_database(source, STALLING_SQL)
    _, url = await origin.add()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(PROVIDER.copy(stalling, url, replaces_data=False))
        await async_wait_until("the load runs", is_loading, timeout_s=120)
        task.cancel()
    assert not await client.has_tables(client.session_env(url))
