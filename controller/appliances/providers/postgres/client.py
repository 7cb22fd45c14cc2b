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
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from controller.appliances.providers.commands import (
    COMMAND_TIMEOUT_S,
    TRANSFER_TIMEOUT_S,
    run_program,
    running_process,
    summarize,
)
from controller.model.errors import EngineFailed
from discovery.wire.errors import Conflict, Invalid

BIN_DIR = Path("/usr/lib/postgresql/17/bin")
ADMIN_OPTIONS = "-c log_min_error_statement=panic -c pg_stat_statements.track=none -c client_min_messages=error"
"""The administrator's statements contain passwords, so they are neither logged nor recorded."""
_PSQL = (BIN_DIR / "psql", "--no-psqlrc", "--no-password", "--quiet", "--set=ON_ERROR_STOP=1")
_CHUNK_BYTES = 256 * 1024
_TABLE_OF_CONTENTS_MAX_BYTES = 256 * 1024 * 1024
_URL_PARAMETERS = {"sslmode": "PGSSLMODE", "options": "PGOPTIONS", "channel_binding": "PGCHANNELBINDING"}
_IMPLIED_ENTRY = re.compile(
    r"\d+; \d+ \d+ ((COMMENT - SCHEMA|SCHEMA -) (public|_heroku)|COMMENT - (EXTENSION|EVENT TRIGGER|SUBSCRIPTION)"
    r"|[A-Z ]+ _heroku) "
)
"""Entries of a dump that already exist, that only a superuser may change, or that belong to Heroku's own schema."""
_SUPERUSER_ENTRY = re.compile(r"\d+; \d+ \d+ (EVENT TRIGGER|SUBSCRIPTION) - (\S+)")
_USER_SCHEMAS = "SELECT oid, nspname FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'"
_HAS_TABLES_SQL = f"""
SELECT EXISTS (SELECT FROM pg_class c JOIN ({_USER_SCHEMAS}) n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p') AND c.oid NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e'));
"""  # noqa: S608 — no outside input
_CLEAR_SQL = f"""
DO $$ DECLARE name text; BEGIN
    FOR name IN SELECT nspname FROM ({_USER_SCHEMAS}) n LOOP EXECUTE format('DROP SCHEMA %I CASCADE', name); END LOOP;
    FOR name IN SELECT pubname FROM pg_publication LOOP EXECUTE format('DROP PUBLICATION %I', name); END LOOP;
    PERFORM lo_unlink(oid) FROM pg_largeobject_metadata;
END $$;
CREATE SCHEMA public;
"""  # noqa: S608 — no outside input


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


async def query(env: Mapping[str, str], sql: str, *, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
    """Run SQL, and return the rows as lines with `|` between columns. Raises `EngineFailed`.

    Errors are terse, because the default format quotes the statement, which may contain a password.
    """
    args = (*_PSQL, "--tuples-only", "--no-align", "--set=VERBOSITY=terse")
    return (await run_program(args, env=env, input_text=sql, timeout_s=timeout_s)).strip()


async def has_tables(env: Mapping[str, str]) -> bool:
    """Return whether a database has tables other than those of extensions. Raises `EngineFailed`."""
    return await query(env, _HAS_TABLES_SQL) == "t"


async def dump(env: Mapping[str, str], output_fd: int, *, is_for_load: bool = False) -> None:
    """Write a database in pg_dump's custom format. Raises `EngineFailed`.

    A dump that goes straight to `load` is uncompressed. It omits Heroku's own schema, which may be unreadable.
    """
    options = ("--compress=none", "--exclude-schema=_heroku") if is_for_load else ("--compress=gzip:1",)
    args = (BIN_DIR / "pg_dump", "--no-password", "--format=custom", *options)
    await run_program(args, env=env, stdout=output_fd, timeout_s=TRANSFER_TIMEOUT_S)


def select_entries(table_of_contents: str) -> tuple[str, list[str]]:
    """Return the lines of `pg_restore --list` to restore, and the user's own objects that need a superuser."""
    lines = [line for line in table_of_contents.splitlines() if not _IMPLIED_ENTRY.match(line)]
    skipped = [f"{match[1].lower()} {match[2]}" for line in lines if (match := _SUPERUSER_ENTRY.match(line))]
    return "".join(f"{line}\n" for line in lines if not _SUPERUSER_ENTRY.match(line)), skipped


async def load(env: Mapping[str, str], input_fd: int, *, replaces_data: bool) -> None:
    """Restore a dump in the custom format from a stream, in one transaction.

    pg_restore turns the dump into a script that ends with COMMIT only if the whole dump was readable. psql runs that
    script after the statements that remove the old data, so a damaged dump leaves the old data in place.

    Raises:
        Invalid: The input is not such a dump, or is damaged.
        Conflict: The database has tables, and `replaces_data` is not set.
        EngineFailed: A statement failed.
    """
    if not replaces_data and await has_tables(env):
        raise Conflict("the database is not empty", hint="add --clean to replace all its data")
    head, table_of_contents = await _read_table_of_contents(input_fd)
    entries, skipped = select_entries(table_of_contents)
    for name in skipped:
        print(f"skipping {name}, which needs a superuser", file=sys.stderr)
    with tempfile.NamedTemporaryFile("w") as entries_file:
        entries_file.write(entries)
        entries_file.flush()
        await _run_restore(env, entries_file.name, head, input_fd, _CLEAR_SQL if replaces_data else "")
    await query(env, "SET client_min_messages = error; ANALYZE;", timeout_s=TRANSFER_TIMEOUT_S)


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
        if not head.startswith(b"PGDMP"):
            hint = "use `pg_dump --format=custom`, without gzip; run an SQL file with `flynn pg psql < FILE`"
            raise Invalid(
                "the input is not a dump in PostgreSQL's custom format" if head else "the input is empty", hint=hint
            )
        if process.returncode:
            raise Invalid(f"the dump cannot be read: {summarize(errors)}", hint="nothing was changed")
        listing.seek(0)
        return bytes(head), listing.read().decode(errors="replace")


async def _read_chunk(fd: int) -> bytes:
    return await asyncio.to_thread(os.read, fd, _CHUNK_BYTES)


async def _run_restore(env: Mapping[str, str], entries_path: str, head: bytes, input_fd: int, first_sql: str) -> None:
    options = ("--single-transaction", "--no-owner", "--no-privileges", "--no-tablespaces", "--no-security-labels")
    # Restricted mode keeps psql from running meta-commands in the dump. Versions before 17.6 lack it, and fail here.
    restrict_option = f"--restrict-key={secrets.token_hex(32)}"
    restore_args = (BIN_DIR / "pg_restore", *options, restrict_option, f"--use-list={entries_path}", "--file=-")
    read_fd, write_fd = os.pipe()
    with tempfile.TemporaryFile() as restore_errors, tempfile.TemporaryFile() as psql_errors:
        async with contextlib.AsyncExitStack() as stack:
            with os.fdopen(read_fd, "rb") as script_reader, os.fdopen(write_fd, "wb", buffering=0) as script_writer:
                script_writer.write(f"SET client_min_messages = error; BEGIN; {first_sql}\n".encode())
                streams = {"stdin": script_reader, "stdout": asyncio.subprocess.DEVNULL, "stderr": psql_errors}
                psql = await stack.enter_async_context(running_process(_PSQL, env=env, **streams))  # type: ignore[arg-type]
                restore = await stack.enter_async_context(
                    running_process(
                        restore_args, stdin=asyncio.subprocess.PIPE, stdout=script_writer, stderr=restore_errors
                    )
                )
            assert restore.stdin is not None
            with contextlib.suppress(ConnectionError), contextlib.closing(restore.stdin):
                chunk = head
                while chunk:
                    restore.stdin.write(chunk)
                    await restore.stdin.drain()
                    chunk = await _read_chunk(input_fd)
            await asyncio.gather(restore.wait(), psql.wait())
        restore_errors.seek(0)
        psql_errors.seek(0)
        # If psql fails first, pg_restore dies of SIGPIPE.
        if restore.returncode and restore.returncode > 0:
            raise Invalid(f"the dump is damaged: {summarize(restore_errors.read())}", hint="nothing was changed")
        if psql.returncode or restore.returncode:
            raise EngineFailed(f"the restore failed: {summarize(psql_errors.read())}", hint="it was rolled back")
