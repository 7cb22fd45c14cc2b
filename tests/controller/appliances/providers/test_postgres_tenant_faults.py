"""Faults of one database in a shared server and their hints, with the image's PostgreSQL."""

from __future__ import annotations

import psycopg
import pytest
from msgspec.structs import replace

from controller.model.errors import EngineFailed
from controller.model.resources import Inventory, SessionUsage, Verification, WriteFailure
from controller.state.resources import records, reports
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.state.resources.inventories import add_appliance
from tests.support.hints import hint_command
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(900)]
READ_ONLY = "SET default_transaction_read_only"


@pytest.mark.parametrize("has_owner_logins", [True, False])
async def test_probe_finds_a_tenants_own_settings_and_each_hint_ends_them(
    origin: ImageServer, has_owner_logins: bool
) -> None:
    async def hint_after(statement: str, cause: str) -> str:
        await sql(url, f"SET ROLE NONE; {statement}")
        with pytest.raises(EngineFailed):
            await sql(url, "DELETE FROM t")
        (failure,) = await PROVIDER.probe_write(origin.member)
        assert failure == WriteFailure(cause, database.name)
        resource = reports.NamedResource("shop-db", (), database.name)
        return reports._failure_advice(add_appliance(Inventory()), failure, [], resource).text

    origin.member.config = replace(origin.member.config, has_owner_logins=has_owner_logins)
    await origin.add()
    database, url = await origin.add("CREATE TABLE t ()")
    whole, role = f"DATABASE {database.name}", "ROLE SESSION_USER"
    for scope in (whole, role, f"{role} IN {whole}"):
        await sql(url, hint_command(await hint_after(f"ALTER {scope} {READ_ONLY} = on", "read-only"), "psql")[-1])
        await sql(url, "DELETE FROM t")
    hint = await hint_after(f"ALTER {whole} CONNECTION LIMIT 0", "closed")
    assert hint_command(hint, "rotate") == ["flynn", "resource", "rotate", "shop-db"]
    await origin.ensure(replace(database, logins=(*database.logins, records.new_login(database.name))))
    await origin.ensure(database)
    await sql(url, f"SET ROLE NONE; ALTER {whole} {READ_ONLY} = on; ALTER {role} {READ_ONLY} = off")
    await sql(url, "DELETE FROM t")
    assert await PROVIDER.probe_write(origin.member) == []


async def test_damaged_page_is_reported_as_damage_of_only_its_database(origin: ImageServer) -> None:
    await origin.add("CREATE TABLE t AS SELECT 1")
    database, url = await origin.add("CREATE TABLE t AS SELECT 'original'")
    path = origin.data_dir / await sql(url, "VACUUM FREEZE t; SELECT pg_relation_filepath('t')")
    await origin.admin("CHECKPOINT")
    path.write_bytes(path.read_bytes().replace(b"original", b"modified"))
    await origin.back_up()
    errors = await PROVIDER.verify(origin.member.config)
    assert list(errors) == [database.name]
    appliance = records.add_appliance(Inventory(), "postgres", is_shared=True)
    appliance = replace(appliance, verification=Verification(database_errors=errors))
    (problem,) = reports._unrestorable_tenants(appliance, [reports.NamedResource("shop-db", ("shop",), database.name)])
    assert "may be damaged" in problem.message
    assert "schema" not in problem.hint


async def test_sessions_are_counted_for_the_server_and_for_each_login(origin: ImageServer) -> None:
    async def is_counted() -> bool:
        total, *logins = await PROVIDER.session_usage(origin.member)
        return 2 < total.used < total.maximum and not total.database and logins == [SessionUsage(2, 10, database.name)]

    database, url = await origin.add()
    with psycopg.connect(url, host="127.0.0.1"), psycopg.connect(url, host="127.0.0.1"):
        await async_wait_until("both sessions are counted", is_counted)
