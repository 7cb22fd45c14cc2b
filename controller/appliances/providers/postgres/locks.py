"""Observe which existing tables a migration locks, rewrites, renames or drops. This needs only the app's login.

Locks are sampled, so one that is shorter than the interval can be missed. The other effects are read from the catalog,
and are always seen. Source: PostgreSQL 17 manual, "Table-Level Locks" and "pg_locks".
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from controller.appliances.providers.commands import running_process
from controller.appliances.providers.postgres.client import BIN_DIR, query
from controller.model.errors import EngineFailed
from controller.model.rehearsals import REPORTED_COLUMNS_MAX, TableImpact
from discovery import clock

SAMPLE_INTERVAL_S = 0.01
_OPTIONS = "-c search_path=pg_catalog -c statement_timeout=0"
_SAMPLE_MAX_BYTES = 16 * 1024 * 1024
_TABLES_SQL = """
SELECT coalesce(json_agg(t), '[]') FROM (
    SELECT oid::int8, oid::regclass::text AS name, coalesce(pg_total_relation_size(oid), 0) AS size_bytes,
        ARRAY(SELECT indexrelid::int8 FROM pg_index WHERE indrelid = c.oid) AS index_oids
    FROM pg_class c WHERE relkind IN ('r', 'p', 'm') AND relpersistence <> 't'
        AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)) t
"""
_DEFINITIONS_SQL = """
SELECT json_object_agg(oid, json_build_object(
    'name', oid::regclass::text, 'file_number', pg_relation_filenode(oid)::int8,
    'columns', (SELECT coalesce(json_object_agg(attnum, quote_ident(attname) ORDER BY attnum), '{}') FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped)))
FROM pg_class c WHERE relkind IN ('r', 'p', 'm')
"""
_SAMPLE_SQL = b"""
SELECT coalesce(jsonb_agg(jsonb_build_array(relation::int8, virtualtransaction, mode = 'AccessExclusiveLock')), '[]')
FROM pg_locks WHERE locktype = 'relation' AND granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
    AND pid NOT IN (SELECT pid FROM pg_stat_activity WHERE usesysid IS NULL);
"""
"""Returns one line. Autovacuum, which has no user, is left out because it releases its lock when a query waits."""

HeldLock = tuple[int, str, bool]
"""A relation's OID, the transaction that has locked it against writes, and whether the lock also blocks reads."""


class _ObservedTable(msgspec.Struct, frozen=True):
    oid: int
    name: str
    size_bytes: int
    index_oids: tuple[int, ...]


class _TableDefinition(msgspec.Struct, frozen=True):
    """`columns` has the names by number. A column keeps its number, and no later one reuses it."""

    name: str
    file_number: int | None
    columns: dict[int, str]


@dataclass
class LockTimes:
    """The longest time for which one transaction held a lock, by table and by whether it blocked reads.

    `table_oids` maps each existing table and each of its indexes to the table, because a query locks them all.
    """

    table_oids: Mapping[int, int]
    longest_s: dict[tuple[int, bool], float] = field(default_factory=dict)
    _first_seen_s: dict[HeldLock, float] = field(default_factory=dict)

    def add_sample(self, now_s: float, locks: Iterable[HeldLock]) -> None:
        """Count each lock from the first sample that has it to the first one that lacks it."""
        for (oid, _, blocks_reads), first_seen_s in self._first_seen_s.items():
            self.longest_s[oid, blocks_reads] = max(self.longest_s.get((oid, blocks_reads), 0), now_s - first_seen_s)
        held = {
            (self.table_oids[oid], transaction, blocks_reads)
            for oid, transaction, is_exclusive in locks
            if oid in self.table_oids
            for blocks_reads in (False, is_exclusive)
        }
        self._first_seen_s = {lock: self._first_seen_s.get(lock, now_s) for lock in held}


async def observe(env: Mapping[str, str], on_ready: Callable[[], None], stop: asyncio.Event) -> list[TableImpact]:
    """Return the tables that were affected between the call of `on_ready` and `stop`. Raises `EngineFailed`."""
    env = {**env, "PGOPTIONS": _OPTIONS}
    tables = msgspec.json.decode(await query(env, _TABLES_SQL), type=list[_ObservedTable])
    before = await _definitions(env)
    times = LockTimes({oid: table.oid for table in tables for oid in (table.oid, *table.index_oids)})
    await _sample_locks(env, times, on_ready, stop)
    after = await _definitions(env)
    impacts = [_impact(table, times, before.get(table.oid), after.get(table.oid)) for table in tables]
    return [impact for impact in impacts if impact.writes_blocked_s or impact.is_rewritten or impact.breaks_old_code]


def _impact(
    table: _ObservedTable, times: LockTimes, old: _TableDefinition | None, new: _TableDefinition | None
) -> TableImpact:
    impact = TableImpact(
        name=table.name,
        size_bytes=table.size_bytes,
        reads_blocked_s=round(times.longest_s.get((table.oid, True), 0), 3),
        writes_blocked_s=round(times.longest_s.get((table.oid, False), 0), 3),
    )
    if old is None or new is None:
        return replace(impact, is_dropped=True)
    dropped = [name for number, name in old.columns.items() if number not in new.columns]
    renamed = [(old.columns[n], name) for n, name in new.columns.items() if old.columns.get(n, name) != name]
    return replace(
        impact,
        is_rewritten=new.file_number != old.file_number,
        new_name=new.name if new.name != old.name else UNSET,
        dropped_columns=tuple(dropped[:REPORTED_COLUMNS_MAX]) or UNSET,
        renamed_columns=dict(renamed[:REPORTED_COLUMNS_MAX]) or UNSET,
        unnamed_column_count=len(dropped[REPORTED_COLUMNS_MAX:]) + len(renamed[REPORTED_COLUMNS_MAX:]) or UNSET,
    )


async def _definitions(env: Mapping[str, str]) -> dict[int, _TableDefinition]:
    """Return the tables by OID. This takes no lock, so it also works while a migration is still running."""
    return msgspec.json.decode(await query(env, _DEFINITIONS_SQL), type=dict[int, _TableDefinition])


async def _sample_locks(
    env: Mapping[str, str], times: LockTimes, on_ready: Callable[[], None], stop: asyncio.Event
) -> None:
    options = ("--no-psqlrc", "--no-password", "--quiet", "--set=ON_ERROR_STOP=1", "--tuples-only", "--no-align")
    # The signal that stops the job also reaches psql, which must take one more sample.
    args = ("env", "--ignore-signal=TERM", BIN_DIR / "psql", *options)
    pipe = asyncio.subprocess.PIPE
    async with running_process(args, env=env, stdin=pipe, stdout=pipe, limit=_SAMPLE_MAX_BYTES) as psql:

        async def sample() -> None:
            assert psql.stdin is not None
            assert psql.stdout is not None
            psql.stdin.write(_SAMPLE_SQL)
            if not (line := await psql.stdout.readline()):
                raise EngineFailed("the observer lost its connection to the database")
            times.add_sample(clock.monotonic_s(), msgspec.json.decode(line, type=list[HeldLock]))

        await sample()
        on_ready()
        while not stop.is_set():
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            await sample()
