"""Run PostgreSQL's client programs: psql, pg_dump and pg_restore.

Source: PostgreSQL 17 manual, "Environment Variables" of libpq and the reference pages of these programs.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import secrets
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from controller.appliances.providers.base import pipe_between
from controller.appliances.providers.commands import (
    COMMAND_TIMEOUT_S,
    TRANSFER_TIMEOUT_S,
    run_program,
    running_process,
    summarize,
)
from controller.appliances.providers.postgres.post_data import adapt_post_data
from controller.model.errors import DumpNotLoadable, EngineFailed
from discovery.wire.errors import Conflict, Invalid

BIN_DIR = Path("/usr/lib/postgresql/17/bin")
ADMIN_OPTIONS = "-c log_min_error_statement=panic -c pg_stat_statements.track=none -c client_min_messages=error"
"""The administrator's statements contain passwords, so they are neither logged nor recorded."""
_CATALOG_OPTIONS = (
    "-c search_path=pg_catalog,pg_temp -c role=none -c local_preload_libraries= -c statement_timeout=5s "
    "-c default_transaction_read_only=off -c synchronous_commit=on"
)
PSQL = (BIN_DIR / "psql", "--no-psqlrc", "--no-password", "--quiet", "--set=ON_ERROR_STOP=1")
_PSQL_SCRIPT_ERROR_STATUS = 3
RESTORE = (f"{BIN_DIR}/pg_restore", "--no-owner", "--no-acl", "--no-tablespaces", "--no-security-labels")
_SCRIPT_END_BYTES = 4096
"""More than pg_restore writes from its COMMIT on."""
_DATABASE_LOCALE = re.compile(r"^CREATE DATABASE .*(?:LOCALE|LC_COLLATE) = '([\w.@-]+)'", re.MULTILINE)
_CHUNK_BYTES = 256 * 1024
_TABLE_OF_CONTENTS_MAX_BYTES = 256 * 1024 * 1024
_URL_PARAMETERS = {"sslmode": "PGSSLMODE", "options": "PGOPTIONS", "channel_binding": "PGCHANNELBINDING"}
_IMPLIED_ENTRY = re.compile(
    r"\d+; \d+ \d+ ((COMMENT - SCHEMA|SCHEMA -) (public|_heroku)|COMMENT - (EXTENSION|EVENT TRIGGER|SUBSCRIPTION)"
    r"|[A-Z ]+ _heroku|STATISTICS DATA) "
)
"""Entries that already exist, that only a superuser may change, that belong to Heroku, or that ANALYZE replaces."""
_UNUSED_EXTENSION_SCHEMAS = {"postgis_topology": "topology", "postgis_tiger_geocoder": "tiger|tiger_data"}
"""PostGIS's Docker image creates these in every database. An object that does use one fails to load."""
_SUPERUSER_ENTRY = re.compile(r"\d+; \d+ \d+ (EVENT TRIGGER|SUBSCRIPTION) - (\S+)")
_USER_SCHEMAS = "SELECT oid, nspname FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'"
_HAS_TABLES_SQL = f"""
SELECT EXISTS (SELECT FROM pg_class c JOIN ({_USER_SCHEMAS}) n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p') AND c.oid NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e'));
"""  # noqa: S608 — no outside input
CLEAR_SQL = f"""
DO $$ DECLARE name text; BEGIN
    DROP EXTENSION IF EXISTS pg_cron CASCADE; -- The app does not own its schema.
    FOR name IN SELECT nspname FROM ({_USER_SCHEMAS}) n LOOP EXECUTE format('DROP SCHEMA %I CASCADE', name); END LOOP;
    FOR name IN SELECT pubname FROM pg_publication LOOP EXECUTE format('DROP PUBLICATION %I', name); END LOOP;
    PERFORM lo_unlink(oid) FROM pg_largeobject_metadata;
END $$;
CREATE SCHEMA public;
"""  # noqa: S608 — no outside input
_FINISH_SQL = """
SET client_min_messages = error;
SET statement_timeout = 0;
-- The source found a schema with the name of its owner through `$user`.
SELECT format('ALTER DATABASE %I SET search_path = %I, %s', current_database(), nspname, current_setting('search_path'))
FROM pg_namespace WHERE nspname ~ '^db_[0-9a-f]{16}' AND nspname <> ALL (current_schemas(false)) LIMIT 1 \\gexec
ANALYZE;
"""


def libpq_env(url: str) -> dict[str, str]:
    """Return the `PG*` variables for a URL. Raises `Invalid`, without quoting the URL, which contains a password."""
    hint = "use postgres://USER:PASSWORD@HOST:PORT/DATABASE, with special characters percent-encoded"
    try:
        parts = urlsplit(url)
        port = parts.port or 5432
    except ValueError:
        raise Invalid("the database URL is malformed", hint=hint) from None
    if parts.scheme not in ("postgres", "postgresql") or not parts.hostname or "\0" in unquote(url):
        raise Invalid("the database URL is not a PostgreSQL URL", hint=hint)
    env = {
        "PGHOST": parts.hostname,
        "PGPORT": str(port),
        "PGUSER": unquote(parts.username or ""),
        "PGPASSWORD": unquote(parts.password or ""),
        "PGDATABASE": unquote(parts.path.removeprefix("/")),
    }
    for name, value in parse_qsl(parts.query):
        if name not in _URL_PARAMETERS:
            raise Invalid(
                "the database URL has an unsupported parameter", hint=f"keep only {', '.join(_URL_PARAMETERS)}"
            )
        env[_URL_PARAMETERS[name]] = value
    return env


def session_env(url: str) -> dict[str, str]:
    """Return the variables for a client of this job. With `sslmode=verify-full`, it trusts the system's CAs."""
    env = libpq_env(url) | {"PGCONNECT_TIMEOUT": "10"}
    return env | {"PGSSLROOTCERT": "system"} if env.get("PGSSLMODE") == "verify-full" else env


def socket_env(socket_dir: Path, port: int) -> dict[str, str]:
    """Return the variables that connect the administrator to a local server."""
    return {
        "PGHOST": str(socket_dir),
        "PGPORT": str(port),
        "PGUSER": "postgres",
        "PGDATABASE": "postgres",
        "PGOPTIONS": ADMIN_OPTIONS,
    }


def catalog_env(admin_env: Mapping[str, str], database: str) -> dict[str, str]:
    """Return the variables that connect the administrator to an app's database, without the settings of its owner.

    The session's statements must not run the app's code. An app that blocks them harms only itself.
    """
    return {**admin_env, "PGDATABASE": database, "PGOPTIONS": _CATALOG_OPTIONS}


async def query(env: Mapping[str, str], sql: str, *, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Run SQL, and return the rows as lines with `|` between columns. Raises `EngineFailed`.

    Errors are terse, because the default format quotes the statement, which may contain a password.
    """
    args = (*PSQL, "--tuples-only", "--no-align", "--set=VERBOSITY=terse")
    return (await run_program(args, env=env, input_text=sql, timeout_s=timeout_s)).strip()


async def has_tables(env: Mapping[str, str]) -> bool:
    """Return whether a database has tables other than those of extensions. Raises `EngineFailed`."""
    return await query(env, _HAS_TABLES_SQL) == "t"


async def require_replaceable(env: Mapping[str, str], *, replaces_data: bool) -> None:
    """Raise `Conflict` if a database has tables, and `replaces_data` is not set."""
    if not replaces_data and await has_tables(env):
        raise Conflict("the database is not empty", hint="add --clean to replace all its data")


async def dump(env: Mapping[str, str], output_fd: int, *, is_for_load: bool = False) -> None:
    """Write a database in pg_dump's custom format. Raises `EngineFailed`.

    A dump that goes straight to `load` is uncompressed. It omits Heroku's own schema, which may be unreadable.
    """
    options = ("--compress=none", "--exclude-schema=_heroku") if is_for_load else ("--compress=gzip:1",)
    args: tuple[str | Path, ...] = (BIN_DIR / "pg_dump", "--no-password", "--format=custom", *options)
    await run_program(args, env=env, stdout=output_fd, timeout_s=TRANSFER_TIMEOUT_S)


def select_entries(table_of_contents: str) -> tuple[str, list[str]]:
    """Return the lines of `pg_restore --list` to restore, and the user's own objects that need a superuser."""
    lines = [line for line in table_of_contents.splitlines() if not _IMPLIED_ENTRY.match(line)]
    skipped = [f"{match[1].lower()} {match[2]}" for line in lines if (match := _SUPERUSER_ENTRY.match(line))]
    for name, schemas in _UNUSED_EXTENSION_SCHEMAS.items():
        if any(re.match(rf"\d+; \d+ \d+ EXTENSION - {name} ", line) for line in lines):
            own = rf"\d+; \d+ \d+ (EXTENSION - {name}|(SCHEMA -|COMMENT - SCHEMA|TABLE DATA|SEQUENCE SET) ({schemas})) "
            lines = [line for line in lines if not re.match(own, line)]
            skipped.append(f"extension {name} with its data")
    return "".join(f"{line}\n" for line in lines if not _SUPERUSER_ENTRY.match(line)), skipped


async def load(env: Mapping[str, str], input_fd: int, *, replaces_data: bool) -> None:
    """Restore a dump in the custom format from a stream, in one transaction.

    pg_restore turns the dump into a script that ends with COMMIT only if the whole dump was readable. psql runs that
    script after the statements that remove the old data, so a damaged dump leaves the old data in place.

    Raises:
        Invalid: The input is not such a dump, or is damaged.
        Conflict: The database has tables, and `replaces_data` is not set.
        DumpNotLoadable: A statement failed.
        EngineFailed: The server is unreachable.
    """
    await require_replaceable(env, replaces_data=replaces_data)
    head, table_of_contents = await _read_table_of_contents(input_fd)
    entries, skipped = select_entries(table_of_contents)
    for name in skipped:
        print(f"skipping {name}, which needs a superuser", file=sys.stderr)
    with tempfile.NamedTemporaryFile("w") as entries_file:
        entries_file.write(entries)
        entries_file.flush()
        # Restricted mode keeps psql from running meta-commands in the dump. Versions before 17.6 lack it, and fail.
        key = secrets.token_hex(32)
        args = (*RESTORE, "--file=-", f"--restrict-key={key}", f"--use-list={entries_file.name}")
        script = await _script_of(head, (*args, "--section=post-data"))
        last_sql, policy_notices = adapt_post_data(script.partition(f"\\restrict {key}\n")[2], table_of_contents)
        creation = await _script_of(head, (*args, "--create", "--section=pre-data", "--schema=pg_catalog"))
        for notice in (*policy_notices, *sort_order_notices(creation)):
            print(notice, file=sys.stderr)
        await _run_restore(env, args, head, input_fd, first_sql=CLEAR_SQL if replaces_data else "", last_sql=last_sql)
    await finish_load(env)


async def finish_load(env: Mapping[str, str]) -> None:
    """Set the search path of a loaded database, and collect its statistics. Raises `EngineFailed`."""
    await query(env, _FINISH_SQL, timeout_s=TRANSFER_TIMEOUT_S)


async def run_script(env: Mapping[str, str], script: Path, *, first_sql: str = "") -> None:
    """Run a dump's SQL in one transaction, without psql's commands. Raises `DumpNotLoadable` or `EngineFailed`."""
    first = (f"--command=\\restrict {secrets.token_hex(32)}", f"--command=SET client_min_messages = error; {first_sql}")
    args = (*PSQL, "--single-transaction", *first, f"--file={script}")
    streams: dict[str, Any] = {"stdout": asyncio.subprocess.DEVNULL, "stderr": asyncio.subprocess.PIPE}
    async with running_process(args, env=env, **streams) as psql:
        _, errors = await asyncio.wait_for(psql.communicate(), TRANSFER_TIMEOUT_S)
    if psql.returncode:
        failure = DumpNotLoadable if psql.returncode == _PSQL_SCRIPT_ERROR_STATUS else EngineFailed
        raise failure(f"the restore failed: {summarize(errors)}", hint="it was rolled back")


async def copy(source_env: Mapping[str, str], target_env: Mapping[str, str], *, replaces_data: bool) -> None:
    """Dump a database straight into another. Raises the errors of `dump` and `load`."""
    await pipe_between(
        lambda fd: dump(source_env, fd, is_for_load=True), lambda fd: load(target_env, fd, replaces_data=replaces_data)
    )


async def _script_of(head: bytes, restore_args: Sequence[str]) -> str:
    """Return the statements of entries without data, which are complete in a dump's table of contents."""
    with tempfile.TemporaryFile() as archive, tempfile.TemporaryFile() as script:
        archive.write(head)
        archive.seek(0)
        await run_program(restore_args, stdin=archive.fileno(), stdout=script.fileno())
        script.seek(0)
        return script.read().decode(errors="surrogateescape")  # It is in the encoding of its source.


def sort_order_notices(script: str) -> list[str]:
    """Return a notice if a dump's CREATE DATABASE has another sort order than the databases here."""
    return [
        f"the source sorts text by the locale {locale}, but this database sorts it by code point; "
        'add COLLATE "und-x-icu" to the columns or queries that need a linguistic order'
        for locale in _DATABASE_LOCALE.findall(script)
        if locale.partition(".")[0] not in ("C", "POSIX")
    ]


async def _read_table_of_contents(input_fd: int) -> tuple[bytes, str]:
    """Read a dump until `pg_restore --list` has parsed it. Return the consumed bytes and the listing."""
    head, pipe = bytearray(), asyncio.subprocess.PIPE
    with tempfile.TemporaryFile() as listing:
        async with running_process(
            (BIN_DIR / "pg_restore", "--list"), stdin=pipe, stdout=listing, stderr=pipe
        ) as process:
            assert process.stdin is not None
            assert process.stderr is not None
            with contextlib.suppress(ConnectionError), contextlib.closing(process.stdin):
                while len(head) < _TABLE_OF_CONTENTS_MAX_BYTES and (chunk := await _read_chunk(input_fd)):
                    head += chunk
                    process.stdin.write(chunk)
                    await process.stdin.drain()
            errors = await process.stderr.read()
            await process.wait()
        if process.returncode:
            raise Invalid(f"the dump cannot be read: {summarize(errors)}", hint="nothing was changed")
        listing.seek(0)
        return bytes(head), listing.read().decode(errors="replace")


async def _read_chunk(fd: int) -> bytes:
    return await asyncio.to_thread(os.read, fd, _CHUNK_BYTES)


async def _run_restore(
    env: Mapping[str, str], restore_args: Sequence[str], head: bytes, input_fd: int, *, first_sql: str, last_sql: str
) -> None:
    """Run a dump's definitions and data between two scripts, in one transaction."""
    args = (*restore_args, "--single-transaction", "--section=pre-data", "--section=data")
    pipe, null = asyncio.subprocess.PIPE, asyncio.subprocess.DEVNULL
    with tempfile.TemporaryFile() as restore_errors, tempfile.TemporaryFile() as psql_errors:
        async with contextlib.AsyncExitStack() as stack:
            streams: dict[str, Any] = {"stdin": pipe, "stdout": null, "stderr": psql_errors}
            psql = await stack.enter_async_context(running_process(PSQL, env=env, **streams))
            read_fd, write_fd = os.pipe()
            script = stack.enter_context(os.fdopen(read_fd, "rb"))
            with os.fdopen(write_fd, "wb") as script_writer:
                streams = {"stdin": pipe, "stdout": script_writer, "stderr": restore_errors}
                restore = await stack.enter_async_context(running_process(args, **streams))
            async with asyncio.TaskGroup() as group:
                group.create_task(_send_dump(restore, head, input_fd))
                with script:
                    await _relay_script(restore, read_fd, psql, first_sql, last_sql)
            await asyncio.gather(restore.wait(), psql.wait())
        restore_errors.seek(0)
        psql_errors.seek(0)
        # If psql fails first, pg_restore dies of SIGPIPE.
        if restore.returncode and restore.returncode > 0:
            raise Invalid(f"the dump is damaged: {summarize(restore_errors.read())}", hint="nothing was changed")
        if psql.returncode or restore.returncode:
            failure = DumpNotLoadable if psql.returncode == _PSQL_SCRIPT_ERROR_STATUS else EngineFailed
            raise failure(f"the restore failed: {summarize(psql_errors.read())}", hint="it was rolled back")


async def _send_dump(restore: asyncio.subprocess.Process, head: bytes, input_fd: int) -> None:
    assert restore.stdin is not None
    with contextlib.suppress(ConnectionError), contextlib.closing(restore.stdin):
        chunk = head
        while chunk:
            restore.stdin.write(chunk)
            await restore.stdin.drain()
            chunk = await _read_chunk(input_fd)


async def _relay_script(
    restore: asyncio.subprocess.Process, script_fd: int, psql: asyncio.subprocess.Process, first_sql: str, last_sql: str
) -> None:
    """Pass pg_restore's script to psql, with `last_sql` before its COMMIT. An incomplete script is not committed."""
    assert psql.stdin is not None
    with contextlib.suppress(ConnectionError), contextlib.closing(psql.stdin):
        pending = f"SET client_min_messages = error; BEGIN; {first_sql}\n".encode()
        while chunk := await _read_chunk(script_fd):
            pending += chunk
            psql.stdin.write(pending[:-_SCRIPT_END_BYTES])
            pending = pending[-_SCRIPT_END_BYTES:]
            await psql.stdin.drain()
        if await restore.wait() == 0:
            last_bytes = last_sql.encode(errors="surrogateescape")
            psql.stdin.write(pending.rsplit(b"\nCOMMIT;\n", 1)[0] + last_bytes + b"\nCOMMIT;\n")
            await psql.stdin.drain()
