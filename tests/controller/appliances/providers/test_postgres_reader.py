"""The read-only login, with the image's PostgreSQL."""

from __future__ import annotations

import tempfile

import psycopg
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from controller.appliances.providers.postgres import client
from controller.model.errors import EngineFailed
from controller.model.resources import READER_CONNECTIONS_MAX, READER_PREFIX
from controller.state.resources import records
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.appliances.providers.postgres_support import connect, reader_url, with_new_reader
from tests.controller.appliances.providers.postgres_support import target as target

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(300)]
SCHEMA_SQL = """
CREATE SCHEMA {0}; CREATE TABLE {0}.t (id serial); INSERT INTO {0}.t DEFAULT VALUES;
ALTER TABLE {0}.t ENABLE ROW LEVEL SECURITY;
CREATE FUNCTION {0}.wipe() RETURNS void SECURITY DEFINER LANGUAGE sql AS 'DELETE FROM {0}.t';
"""
REFUSED_SQL = (
    "INSERT INTO present.t VALUES (2)",
    "DELETE FROM future.t",
    "SELECT nextval('future.t_id_seq')",
    "BEGIN; LOCK future.t",
    "SELECT present.wipe()",
    "SELECT future.wipe()",
    "CREATE TABLE public.t ()",
    "CREATE TEMPORARY TABLE t ()",
    "SELECT lo_from_bytea(0, 'x')",
    "SELECT pg_logical_emit_message(true, 'a', 'b')",
    "CREATE EXTENSION moddatetime",
    "CREATE EXTENSION hstore",
    "DROP EXTENSION vector CASCADE",
    "ALTER ROLE CURRENT_USER RESET extwlist.extensions",
    "TABLE pg_authid",
    "SET ROLE {name}",
    "SET ROLE {owner}",
)


async def test_reader_reads_present_and_future_tables_of_one_database_and_cannot_write(origin: ImageServer) -> None:
    other, _ = await origin.add()
    database, url = await origin.add("CREATE EXTENSION vector;" + SCHEMA_SQL.format("present"))
    await sql(url, f"ALTER DATABASE {database.name} SET default_transaction_read_only = on")
    await origin.ensure(database := with_new_reader(database))
    await sql(url, f"SET default_transaction_read_only = off; ALTER DATABASE {database.name} RESET ALL")
    await sql(url, SCHEMA_SQL.format("future"))
    reader = reader_url(origin, database)
    await sql(reader, "ALTER ROLE CURRENT_USER RESET ALL")
    for statement in REFUSED_SQL:
        with pytest.raises(EngineFailed, match=r"permission denied|must be owner"):
            await sql(reader, statement.format(name=database.name, owner=database.logins[0].username))
    with pytest.raises(EngineFailed, match="permission denied to set parameter"):
        await sql(reader + "?options=-c%20extwlist.extensions%3Dvector", "")
    for name in (other.name, "postgres", "template1"):
        with pytest.raises(EngineFailed, match=r"no pg_hba\.conf entry"):
            await sql(f"{reader.rpartition('/')[0]}/{name}", "")
    assert await sql(reader, "TABLE present.t; TABLE future.t") == "1\n1"
    limit = await sql(reader, "SELECT rolconnlimit FROM pg_roles WHERE rolname = current_user")
    assert int(limit) == READER_CONNECTIONS_MAX

    with tempfile.TemporaryFile() as file:
        await sql(url, "SELECT lo_from_bytea(0, 'x')")
        await PROVIDER.dump(url, file.fileno())
        file.seek(0)
        await client.load(client.session_env(url), file.fileno(), replaces_data=True)
    url = await origin.adopt(database)  # The app's password is rotated.
    await sql(url, "SELECT present.wipe(); CREATE TABLE t AS SELECT 3")
    assert await sql(reader, "TABLE present.t; TABLE future.t; TABLE t") == "1\n3"
    with pytest.raises(EngineFailed, match="permission denied"):
        await sql(reader, "SELECT future.wipe()")


async def test_reader_ends_with_a_rotation_its_removal_or_its_database_and_is_not_in_a_copy(
    origin: ImageServer, target: ImageServer
) -> None:
    database, url = await origin.add("CREATE TABLE t AS SELECT 1; CREATE TABLE hidden ()")
    await origin.ensure(database := with_new_reader(database))
    await sql(url, f"REVOKE ALL ON hidden FROM {READER_PREFIX}{database.name}")
    for change in (with_new_reader, lambda item: replace(item, reader=UNSET)):
        old_url = reader_url(origin, database)
        session = connect(old_url)
        session.execute("ALTER ROLE CURRENT_USER PASSWORD 'mine'")  # It keeps its own row locked.
        await origin.ensure(change(database))
        with pytest.raises(psycopg.OperationalError), session:
            session.execute("TABLE t")
        with pytest.raises(EngineFailed, match="FATAL"):
            await sql(old_url, "")
        await origin.ensure(database := with_new_reader(database))
    with pytest.raises(EngineFailed, match="permission denied"):
        await sql(reader_url(origin, database), "TABLE hidden")

    other = with_new_reader(records.new_database(10))
    await origin.ensure(other)
    await origin.back_up()
    await target.seed(origin.repository, database=database.name)
    async with target.running():
        with pytest.raises(EngineFailed, match="FATAL"):
            await sql(reader_url(target, database), "")
        assert not await target.admin(f"SELECT rolname FROM pg_roles WHERE rolname ~ '{other.name}'")
        await target.ensure(database)  # `hostd restore` keeps all URLs.
        assert await sql(reader_url(target, database), "TABLE t") == "1"

    await origin.ensure(replace(database, state="disabled"))
    with pytest.raises(EngineFailed, match="FATAL"):
        await sql(reader_url(origin, database), "")
    await origin.ensure(replace(database, state="deleted"))
    assert not await origin.admin(f"SELECT rolname FROM pg_roles WHERE rolname ~ '{database.name}'")
