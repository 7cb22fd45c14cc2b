"""Import a dump or a running server from elsewhere: check the schema, load it, and compare it with a running source.

Several sessions cannot share a transaction. An archive is therefore loaded in parallel only into a database without
any objects, where a failure is undone by dropping everything. All other loads are one transaction.

The functions raise `Invalid` or `Conflict` only if the database is as it was.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S, run_program, running_process, summarize
from controller.appliances.providers.dump_wrappers import unwrap
from controller.appliances.providers.postgres import client
from controller.appliances.providers.postgres.client import BIN_DIR, query
from controller.appliances.providers.postgres.importing import comparison, sql_dump
from controller.appliances.providers.postgres.importing.compatibility import check_schema
from controller.appliances.providers.postgres.post_data import adapt_post_data
from controller.appliances.providers.snapshots import before_any_change, scratch_directory, spool
from controller.model.errors import EngineFailed
from discovery.kit.supervisor import run_all
from discovery.wire.errors import Conflict, Invalid
from hostd.types.limits import MIB

PG_DUMP_18 = Path("/usr/local/bin/pg_dump-18")
PROGRESS_INTERVAL_S = 10.0
_SESSION_COUNT = 4
_SOURCE_HINT = "check the URL, and that the cluster can reach that address"
_LAST_ENTRY = re.compile(
    r"\d+; \d+ \d+ (ROW SECURITY|MATERIALIZED VIEW DATA|TABLE DATA cron job|(COMMENT .+ )?(POLICY|TRIGGER)) "
)
"""Entries that need `adapt_post_data`, and those that would act on partial data: pg_cron's jobs, and triggers, which
`pg_restore --jobs` can create before a partition's rows."""
_UNCHECKED_ENTRY = re.compile(rf"\d+; \d+ \d+ ({'|'.join(sql_dump.UNCHECKED_KINDS)}) ")
_HAS_OBJECTS_SQL = """
SELECT ARRAY(SELECT nspname FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema') <> '{public}'
    OR EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass
        AND refobjid = to_regnamespace('public'))
    OR EXISTS (SELECT FROM pg_extension WHERE extname <> 'plpgsql')
    OR EXISTS (SELECT FROM pg_publication) OR EXISTS (SELECT FROM pg_largeobject_metadata);
"""
_OWN_SESSIONS = """pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
    AND application_name = current_setting('application_name')"""
_END_SESSIONS_SQL = f"SELECT pg_terminate_backend(pid, 10000) FROM {_OWN_SESSIONS};"  # noqa: S608 — no outside input
_PROGRESS_SQL = f"""
SELECT format('Loading: the database has %s; tables being filled: %s, indexes being built: %s',
    pg_size_pretty(pg_database_size(current_database())),
    count(*) FILTER (WHERE pid IN (SELECT pid FROM pg_stat_progress_copy)),
    count(*) FILTER (WHERE pid IN (SELECT pid FROM pg_stat_progress_create_index))) FROM {_OWN_SESSIONS};
"""  # noqa: S608 — no outside input


async def import_dump(env: Mapping[str, str], input_fd: int, database: str, *, replaces_data: bool) -> None:
    """Load a custom archive or an SQL script, in any wrapper. `database` selects one of pg_dumpall's databases."""
    await client.require_replaceable(env, replaces_data=replaces_data)
    with scratch_directory() as directory:
        # Receive the whole dump first, so that a slow upload does not hold the transaction's locks.
        with before_any_change():
            dump = await spool(input_fd, directory / "dump")
        await asyncio.to_thread(unwrap, dump)
        with dump.open("rb") as file:
            head = file.read(100)
        if sql_dump.is_sql_dump(head):
            await _import_script(_named(env), dump, database, replaces_data=replaces_data)
            return
        if not head.startswith(b"PGDMP"):
            hint = "use pg_dump's custom or plain format, or pg_dumpall; run other SQL with `flynn pg psql < FILE`"
            raise Invalid("the input is not a dump of PostgreSQL" if head else "the input is empty", hint=hint)
        if database:
            raise Invalid("the dump is not from pg_dumpall", hint="omit --database")
        await _check_archive(env, dump, replaces_data=replaces_data)
        is_parallel = not replaces_data and not await _has_objects(env)
        await _load_archive(_named(env), dump, is_parallel=is_parallel, replaces_data=replaces_data)


async def import_server(
    source_env: Mapping[str, str], env: Mapping[str, str], reader_env: Mapping[str, str], *, replaces_data: bool
) -> None:
    """Load the database of a running server. `reader_env` must be able to read all rows of the target.

    Raises `ImportUnconfirmed` if the result differs from the source, and writes to the source do not explain that.
    """
    await client.require_replaceable(env, replaces_data=replaces_data)
    async with contextlib.AsyncExitStack() as stack:
        directory = stack.enter_context(scratch_directory())
        with before_any_change(_SOURCE_HINT):
            program = await _dump_program(source_env)
            source = await stack.enter_async_context(comparison.source_snapshot(source_env))
        await _dump(program, source, directory / "schema", "--format=custom", "--schema-only")
        await _check_archive(env, directory / "schema", replaces_data=replaces_data)
        is_parallel = not replaces_data and not await _has_objects(env)
        options = ("--format=directory", f"--jobs={_SESSION_COUNT}") if is_parallel else ("--format=custom",)
        download = _dump(program, source, directory / "dump", *options)
        await _with_progress(download, "Reading the source", lambda: asyncio.to_thread(_describe_download, directory))
        await _load_archive(_named(env), directory / "dump", is_parallel=is_parallel, replaces_data=replaces_data)
        print("Comparing the copy with the source", file=sys.stderr)
        await comparison.compare(source, reader_env)


def _named(env: Mapping[str, str]) -> dict[str, str]:
    """Return variables with which the sessions of one load can find each other."""
    return {**env, "PGAPPNAME": f"flynn import {secrets.token_hex(4)}"}


async def _has_objects(env: Mapping[str, str]) -> bool:
    return await query(env, _HAS_OBJECTS_SQL) != "f"


async def _dump_program(source_env: Mapping[str, str]) -> Path:
    version = await query(source_env, "SELECT current_setting('server_version_num')::int / 10000")
    if version.isdecimal() and 11 <= int(version) <= 17:
        return BIN_DIR / "pg_dump"
    hint = "restore a file from the source's own `pg_dump --format=custom`"
    if version != "18":
        raise Invalid(f"the source runs PostgreSQL {version[:10]}, but only 11 to 18 can be read", hint=hint)
    try:
        await run_program((PG_DUMP_18, "--version"))
    except (EngineFailed, FileNotFoundError):
        hint = f"run `flynn resource update postgres`, which needs conda-forge and restarts the servers, or {hint}"
        raise Invalid("the source runs PostgreSQL 18, and this image has no client for it", hint=hint) from None
    return PG_DUMP_18


async def _dump(program: Path, source: comparison.SourceSnapshot, path: Path, *options: str) -> None:
    """Dump without compression, which would take longer than all the rest."""
    args = (program, "--no-password", "--compress=none", "--exclude-schema=_heroku", f"--snapshot={source.id}")
    with before_any_change("nothing was changed"):
        await run_program((*args, *options, f"--file={path}"), env=source.env, timeout_s=TRANSFER_TIMEOUT_S)


def _describe_download(directory: Path) -> str:
    return f"Reading the source: {sum(path.stat().st_size for path in directory.rglob('*')) // MIB} MiB"


async def _with_progress(step: Awaitable[None], first_line: str, describe: Callable[[], Awaitable[str]]) -> None:
    """Run a step, and print its progress at intervals."""
    finished = asyncio.Event()

    async def run() -> None:
        await step
        finished.set()

    async def report() -> None:
        while not finished.is_set():
            try:
                await asyncio.wait_for(finished.wait(), PROGRESS_INTERVAL_S)
            except TimeoutError:
                with contextlib.suppress(EngineFailed):
                    print(await describe(), file=sys.stderr)

    print(first_line, file=sys.stderr)
    await run_all(run(), report())


async def _import_script(env: Mapping[str, str], dump: Path, database: str, *, replaces_data: bool) -> None:
    schema, everything = dump.with_name("schema.sql"), dump.with_name("everything.sql")
    notices = await asyncio.to_thread(sql_dump.split, dump, database, schema, everything)
    await check_schema(env, schema.read_text(errors="surrogateescape"), replaces_data=replaces_data)
    for notice in notices:
        print(notice, file=sys.stderr)
    load = client.run_script(env, everything, first_sql=client.CLEAR_SQL if replaces_data else "")
    await _with_progress(load, "Loading in one transaction", partial(query, env, _PROGRESS_SQL))
    await client.finish_load(env)


async def _table_of_contents(archive: Path) -> str:
    try:
        return await run_program((BIN_DIR / "pg_restore", "--list", archive))
    except EngineFailed as error:
        raise Invalid(f"the dump cannot be read: {error.message}", hint="nothing was changed") from None


async def _script(archive: Path, entries: list[str], *options: str) -> str:
    """Return the statements of the entries without data, without psql's commands."""
    key, list_file, script = secrets.token_hex(32), archive.with_name("list"), archive.with_name("script.sql")
    list_file.write_text("".join(f"{entry}\n" for entry in entries))
    args = (*client.RESTORE, f"--use-list={list_file}", f"--restrict-key={key}", f"--file={script}")
    with before_any_change("the dump is damaged"):
        await run_program((*args, *options, archive))
    return re.sub(rf"\\(un)?restrict {key}\n", "", script.read_bytes().decode(errors="surrogateescape"))


async def _check_archive(env: Mapping[str, str], archive: Path, *, replaces_data: bool) -> None:
    table_of_contents = await _table_of_contents(archive)
    entries = client.select_entries(table_of_contents)[0].splitlines()
    checked = [entry for entry in entries if not _UNCHECKED_ENTRY.match(entry)]
    script = await _script(archive, checked, "--section=pre-data", "--section=post-data")
    await check_schema(env, adapt_post_data(script, table_of_contents)[0], replaces_data=replaces_data)


async def _load_archive(env: Mapping[str, str], archive: Path, *, is_parallel: bool, replaces_data: bool) -> None:
    describe = partial(query, env, _PROGRESS_SQL)
    if is_parallel:
        await _with_progress(_load_in_parallel(env, archive), f"Loading in {_SESSION_COUNT} sessions", describe)
        return
    with archive.open("rb") as file:
        load = client.load(env, file.fileno(), replaces_data=replaces_data)
        await _with_progress(load, "Loading in one transaction", describe)


async def _load_in_parallel(env: Mapping[str, str], archive: Path) -> None:
    table_of_contents = await _table_of_contents(archive)
    listing, skipped = client.select_entries(table_of_contents)
    entries, last_script = listing.splitlines(), archive.with_name("last.sql")
    last_sql = await _script(archive, [entry for entry in entries if _LAST_ENTRY.match(entry)])
    last_sql, notices = adapt_post_data(last_sql, table_of_contents)
    last_script.write_bytes(last_sql.encode(errors="surrogateescape"))
    notices += client.sort_order_notices(await _script(archive, [], "--create"))
    for notice in (*(f"skipping {name}, which needs a superuser" for name in skipped), *notices):
        print(notice, file=sys.stderr)
    if await _has_objects(env):  # A download takes time, and undoing the load would drop them.
        raise Conflict("the database is no longer empty", hint="add --clean to replace all its data")
    try:
        await _restore(env, archive, [entry for entry in entries if not _LAST_ENTRY.match(entry)])
        await client.run_script(env, last_script)
    except BaseException as error:
        undo_sql = f"{_END_SESSIONS_SQL} SET client_min_messages = error; BEGIN; {client.CLEAR_SQL} COMMIT;"
        await query(env, undo_sql, timeout_s=TRANSFER_TIMEOUT_S)
        if isinstance(error, EngineFailed):
            raise Invalid(error.message, hint="the database is empty again") from error
        raise
    await client.finish_load(env)


async def _restore(env: Mapping[str, str], archive: Path, entries: list[str]) -> None:
    list_file = archive.with_name("list")
    list_file.write_text("".join(f"{entry}\n" for entry in entries))
    options = ("--no-password", "--exit-on-error", f"--jobs={_SESSION_COUNT}", f"--use-list={list_file}")
    args = (*client.RESTORE, *options, f"--dbname={env['PGDATABASE']}", archive)
    # SIGKILL would leave its workers running.
    async with running_process(args, env=env, stop_signal=signal.SIGTERM, stderr=asyncio.subprocess.PIPE) as restore:
        _, errors = await asyncio.wait_for(restore.communicate(), TRANSFER_TIMEOUT_S)
    if restore.returncode:
        cause = errors.partition(b"Command was:")[0][:600]  # The first error is the cause.
        raise EngineFailed(f"the dump is damaged, or the server refused its data: {summarize(cause)}")
