"""Compare the contents of an imported database with its running source."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass

import msgspec

from controller.appliances.providers.commands import (
    COMMAND_TIMEOUT_S,
    TRANSFER_TIMEOUT_S,
    running_process,
    summarize,
)
from controller.appliances.providers.postgres.client import PSQL, query
from controller.model.errors import EngineFailed, ImportUnconfirmed
from discovery.text import join_first

_NAMES_SHOWN_MAX = 20
_BEGIN_SQL = """
-- The text of a value depends on these settings.
SET client_encoding = 'UTF8'; SET search_path = pg_catalog; SET DateStyle = ISO; SET IntervalStyle = postgres;
SET TimeZone = 'UTC'; SET extra_float_digits = 3; SET bytea_output = hex; SET lc_monetary = 'C';
SET statement_timeout = 0; SET idle_in_transaction_session_timeout = 0; SET row_security = off;
BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY;
"""
_RELATIONS = """pg_class c, format('%s.%I', relnamespace::regnamespace, relname) name
WHERE c.oid >= 16384 AND relpersistence <> 't' AND relnamespace::regnamespace::text <> '_heroku'
    AND (c.tableoid, c.oid) NOT IN (SELECT classid, objid FROM pg_depend WHERE deptype = 'e')"""
_SEQUENCES_SQL = f"""
SELECT format('SELECT json_build_array(%L, concat(last_value, is_called)) FROM %s', 'sequence ' || name, name)
FROM {_RELATIONS} AND relkind = 'S' \\gexec
"""  # noqa: S608 — no outside input
_TABLES_SQL = f"""
-- These 64-bit hashes are several times faster than MD5. Hash partitions keep them the same in all versions.
-- An array's hash is linear in its elements. Without the second hash, a sum would miss values that swap rows.
SELECT format('SELECT json_build_array(%L, concat(count(*), '' '',
        sum(hashtextextended(hash_array_extended(ARRAY[%s]::bytea[], 0)::text, 0)))) FROM ONLY %s',
    'table ' || name,
    -- A load can change the order of inherited columns.
    (SELECT string_agg(format('convert_to(%I::text, ''UTF8'')', attname), ',' ORDER BY convert_to(attname, 'UTF8'))
        FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
    name)
FROM {_RELATIONS} AND relkind = 'r' \\gexec
-- A large object can exceed the size of a value.
WITH RECURSIVE chunk (id, start, length, hash) AS (
    SELECT oid, -1048576::bigint, 1048576, 0::bigint FROM pg_largeobject_metadata
    UNION ALL
    SELECT id, start + length, length(data), hashtextextended(concat(id, ' ', start, ' ', md5(data)), 0)
    FROM chunk, lo_get(id, start + length, 1048576) data WHERE length = 1048576)
SELECT json_build_array('the large objects', concat(count(*), ' ', sum(hash))) FROM chunk;
"""  # noqa: S608 — no outside input


@dataclass(frozen=True)
class SourceSnapshot:
    """The state of a source when its import began. Sequences are not part of a transaction's snapshot."""

    env: Mapping[str, str]
    id: str
    sequences: dict[str, str]


@contextlib.asynccontextmanager
async def source_snapshot(env: Mapping[str, str]) -> AsyncIterator[SourceSnapshot]:
    """Keep a transaction open whose snapshot other sessions can use. Raises `EngineFailed`."""
    sequences, pipe = await _fingerprints(env, _SEQUENCES_SQL), asyncio.subprocess.PIPE
    async with running_process((*PSQL, "-At"), env=env, stdin=pipe, stdout=pipe, stderr=pipe) as psql:
        assert psql.stdin is not None
        assert psql.stdout is not None
        with contextlib.closing(psql.stdin):
            psql.stdin.write(f"{_BEGIN_SQL}SELECT pg_export_snapshot();\n".encode())
            try:
                async with asyncio.timeout(COMMAND_TIMEOUT_S):
                    if not (snapshot_id := (await psql.stdout.readline()).decode().strip()):
                        raise EngineFailed(f"psql failed: {summarize((await psql.communicate())[1])}")
            except TimeoutError:
                raise EngineFailed(f"the source did not answer within {COMMAND_TIMEOUT_S:g} s") from None
            if not snapshot_id.replace("-", "").isalnum():
                raise EngineFailed("the source returned a malformed snapshot ID")
            yield SourceSnapshot(env, snapshot_id, sequences)


async def compare(source: SourceSnapshot, copy_env: Mapping[str, str]) -> None:
    """Print whether the copy equals the source as it is now, or else what the source has changed since its snapshot.

    Materialized views and the tables of extensions are not compared. Raises `ImportUnconfirmed`.
    """
    try:
        sql = _TABLES_SQL + _SEQUENCES_SQL
        current, copied = await asyncio.gather(_fingerprints(source.env, sql), _fingerprints(copy_env, sql))
        differing = sorted(name for name in current | copied if current.get(name) != copied.get(name))
        if not differing:
            print("The copy equals the source: all rows, sequences and large objects.", file=sys.stderr)
            return
        earlier = await _fingerprints(source.env, f"SET TRANSACTION SNAPSHOT '{source.id}';{_TABLES_SQL}")
    except EngineFailed as error:
        message = f"the data was loaded, but could not be compared with the source: {error.message}"
        raise ImportUnconfirmed(message, hint="import it again with --clean") from error
    earlier |= source.sequences
    if unexplained := [name for name in differing if earlier.get(name) == current.get(name)]:
        hint = "stop the app here, which may have written to it, and import again with --clean"
        raise ImportUnconfirmed(f"the data was loaded, but differs from the source in {_join(unexplained)}", hint=hint)
    print(
        f"Warning: the source was still being written. The copy lacks the latest changes to {_join(differing)}. "
        "The rest is equal. Before you switch, stop the source's writers and import again with --clean.",
        file=sys.stderr,
    )


async def _fingerprints(env: Mapping[str, str], sql: str) -> dict[str, str]:
    output = await query(env, _BEGIN_SQL + sql, timeout_s=TRANSFER_TIMEOUT_S)
    return dict(msgspec.json.Decoder(tuple[str, str]).decode_lines(output))


def _join(names: list[str]) -> str:
    return join_first(names, _NAMES_SHOWN_MAX)
