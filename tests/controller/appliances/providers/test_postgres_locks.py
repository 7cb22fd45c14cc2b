"""The lock observer of rehearsals, against a real PostgreSQL server and with an app's own login."""

from __future__ import annotations

import asyncio

import pytest

from controller.appliances.providers.postgres.locks import LockTimes
from controller.model.errors import EngineFailed
from controller.model.rehearsals import REPORTED_TABLES_MAX, TableImpact, worst_tables
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image

TABLES = ("altered", "indexed", "reindexed", "vacuumed", "dropped", "updated", "renamed")
SCHEMA_SQL = "".join(
    f"CREATE TABLE {name} (id int PRIMARY KEY); INSERT INTO {name} SELECT generate_series(1, 1000);" for name in TABLES
)
MIGRATION_SQL = """
BEGIN;
ALTER TABLE altered ALTER id TYPE bigint;
CREATE INDEX ON indexed (id);
REINDEX INDEX reindexed_pkey;
ALTER TABLE renamed RENAME TO other;
UPDATE updated SET id = -id;
CREATE TABLE new (id int PRIMARY KEY);
SELECT pg_sleep(1);
COMMIT;
VACUUM FULL vacuumed;
DROP TABLE dropped;
CREATE INDEX CONCURRENTLY ON updated (id);
"""


def test_lock_time_is_that_of_the_longest_transaction() -> None:
    times = LockTimes({1: 1, 2: 1})
    samples = [[(1, "a", False)], [(1, "a", False), (2, "a", True)], [(1, "b", True), (9, "b", True)], [], []]
    for now_s, locks in enumerate(samples):
        times.add_sample(now_s, locks)
    assert times.longest_s == {(1, False): 2, (1, True): 1}


def test_report_keeps_the_longest_lock_and_what_breaks_old_code() -> None:
    locked = [TableImpact(name=f"t{n}", size_bytes=0, writes_blocked_s=n + 1) for n in range(REPORTED_TABLES_MAX)]
    changed = [TableImpact(name=f"c{n}", size_bytes=0, dropped_columns=("a",)) for n in range(REPORTED_TABLES_MAX)]
    assert worst_tables([*locked, changed[0]]) == (*locked[:0:-1], changed[0])
    assert worst_tables([*locked, *changed])[0] == locked[-1]
    assert changed[0].describe() == "c0 (0.0 MiB) lost the column a"


async def observe(url: str, statements: str) -> dict[str, TableImpact]:
    is_ready, stop = asyncio.Event(), asyncio.Event()

    async def migrate() -> None:
        await is_ready.wait()
        await sql(url, statements)
        stop.set()

    async with asyncio.TaskGroup() as group:
        group.create_task(migrate())
        return {table.name: table for table in await PROVIDER.observe(url, is_ready.set, stop)}


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.needs_root
@pytest.mark.real_time
async def test_observer_reports_what_a_migration_did_to_existing_tables(origin: ImageServer) -> None:
    _, url = await origin.add(SCHEMA_SQL)
    tables = await observe(url, MIGRATION_SQL)
    assert tables.keys() == {f"public.{name}" for name in TABLES} - {"public.updated"}
    for name in ("altered", "reindexed", "renamed"):
        assert tables[f"public.{name}"].writes_blocked_s >= tables[f"public.{name}"].reads_blocked_s > 0.5
    assert tables["public.indexed"].writes_blocked_s > 0.5
    assert not tables["public.indexed"].reads_blocked_s
    assert {name for name, table in tables.items() if table.is_rewritten} == {"public.altered", "public.vacuumed"}
    assert {name for name, table in tables.items() if table.is_dropped} == {"public.dropped"}
    assert all(table.size_bytes > 50_000 for table in tables.values())
    assert tables["public.renamed"].new_name == "public.other"

    await sql(url, """ALTER TABLE other ADD a int, ADD "B" int, ADD c int, ADD old int; ALTER TABLE other DROP old""")
    (table,) = (
        await observe(url, 'ALTER TABLE other DROP a, ADD a text, ADD d int; ALTER TABLE other RENAME "B" TO b')
    ).values()
    assert (table.dropped_columns, table.renamed_columns) == (("a",), {'"B"': "b"})
    assert """lost the column a, and had the column "B" renamed to b""" in table.describe()

    # An observer that missed a part of the migration must not report that it saw nothing.
    end_observer = "SELECT pg_terminate_backend(pid), pg_sleep(1) FROM pg_stat_activity WHERE query ~ 'jsonb_[a]gg'"
    with pytest.RaisesGroup(pytest.RaisesExc(EngineFailed, match="lost its connection")):
        await observe(url, end_observer)
