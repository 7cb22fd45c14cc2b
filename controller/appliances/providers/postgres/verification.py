"""The test restore. It runs the code of the real restores to the end, and then reads the data as each app.

Every database is dumped from the recovered server and loaded into a new one, as for `fork` and a restore into the
shared server. The last step of a physical restore removes all other tenants, so it is run for one database.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shutil
from collections.abc import Awaitable, Collection, Mapping
from pathlib import Path

import msgspec

from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S, run_program
from controller.appliances.providers.postgres import client, cron, roles, seed, settings
from controller.appliances.providers.postgres.client import BIN_DIR, query
from controller.appliances.providers.postgres.recovery import DUMP_PARAMETERS, owner_session, scratch_server
from controller.appliances.providers.snapshots import scratch_directory
from controller.model.errors import DumpNotLoadable, EngineFailed
from controller.model.resources import (
    DATABASE_TEST_TIMEOUT_S,
    UNLOADABLE_DUMP_TAG,
    UNREADABLE_DATA_TAG,
    Database,
    DumpFailure,
    Login,
)
from discovery.wire.errors import ServiceError
from hostd.types.limits import MIB

_SERVER_MEMORY_BYTES = 512 * MIB
_COUNT_ROWS_SQL = """
SELECT format('SET ROLE %s', datdba::regrole) FROM pg_catalog.pg_database WHERE datname = current_database() \\gexec
BEGIN READ ONLY;
DO $$ DECLARE item record; rows bigint; counts jsonb := '{}'; BEGIN
    FOR item IN SELECT format('%s.%I', relnamespace::regnamespace, relname) AS name, relrowsecurity FROM pg_class c
        WHERE relkind IN ('r', 'p') AND relpersistence <> 't' AND c.oid >= 16384
            AND relnamespace::regnamespace::text <> '_heroku'
            AND (c.tableoid, c.oid) NOT IN (SELECT classid, objid FROM pg_depend WHERE deptype = 'e')
    LOOP
        BEGIN
            EXECUTE 'SELECT count(*) FROM ' || item.name INTO rows;
            -- A policy can depend on the time, so it only matters whether the app sees any row.
            IF item.relrowsecurity THEN rows := least(rows, 1); END IF;
            counts := counts || jsonb_build_object(item.name, rows);
        EXCEPTION WHEN OTHERS THEN
            -- A policy can need a setting that only the app knows, and an owner can revoke its own privileges.
            IF NOT item.relrowsecurity AND SQLSTATE <> '42501' THEN RAISE; END IF;
        END;
    END LOOP;
    counts := counts || jsonb_build_object('large objects', (SELECT count(*) FROM pg_largeobject_metadata));
    PERFORM set_config('flynn.counts', counts::text, true);
END $$;
SHOW flynn.counts;
"""


async def verify_databases(
    data_dir: Path, volume_bytes: int, *, is_dedicated: bool, extensions: Collection[str] = ()
) -> dict[str, str]:
    """Restore each database of a recovered server, and return the errors by name. This uses up `data_dir`.

    A dedicated server is restored physically. An error that would affect such a restore is raised as `EngineFailed`.
    """
    async with scratch_server(data_dir, {}) as env:
        timeouts_s = {name: await _time_limit_s(env, name) for name in await seed.tenant_databases(env)}
    # The number of connections determines the size of the lock table, which limits the tables in one load.
    granted_bytes = int(os.environ.get("MEMORY_LIMIT_BYTES", 2 * _SERVER_MEMORY_BYTES))  # Two servers share it.
    parameters = settings.server_parameters(min(_SERVER_MEMORY_BYTES, granted_bytes // 2), volume_bytes)
    parameters["max_connections"] = settings.CONNECTIONS_MAX
    errors = {}
    with scratch_directory() as empty_dir:
        options = (f"--{name}={value}" for name, value in settings.LOCALE_OPTIONS.items())
        await run_program((f"{BIN_DIR}/initdb", "--no-sync", "--username=postgres", *options, str(empty_dir)))
        for name, timeout_s in timeouts_s.items():
            restore = _restore_logically(data_dir, name, empty_dir, parameters, extensions)
            if error := await _error_of(restore, timeout_s):
                errors[name] = error
    for name in errors:  # Tell damaged data from a schema that cannot be loaded.
        try:
            await _read_all_data(data_dir, name, None if is_dedicated else timeouts_s[name])
        except EngineFailed as failure:
            if is_dedicated:
                raise
            errors[name] = UNREADABLE_DATA_TAG + failure.message
    for name in [*errors, *timeouts_s][:1]:
        await seed.prepare_server(data_dir, secrets.token_hex(24), is_isolated=True, database=name)
        if error := await _error_of(_read_as_app(data_dir, name, parameters), timeouts_s[name]):
            if is_dedicated:
                raise EngineFailed(error)
            if name not in errors or DumpFailure.decode(errors[name]).is_unloadable:  # It has no fallback after all.
                errors[name] = error
    return errors


async def _read_all_data(data_dir: Path, name: str, timeout_s: float | None) -> None:
    """Dump a database and discard the result. Raises `EngineFailed`. A timeout is no evidence of damage."""
    with contextlib.suppress(TimeoutError), Path(os.devnull).open("wb") as null:
        async with asyncio.timeout(timeout_s), owner_session(data_dir, name) as env:
            await client.dump(env, null.fileno(), is_for_load=True)


async def _time_limit_s(admin_env: Mapping[str, str], name: str) -> float:
    return DATABASE_TEST_TIMEOUT_S + int(await query(admin_env, f"SELECT pg_database_size('{name}')")) / MIB


async def _error_of(step: Awaitable[None], timeout_s: float) -> str:
    """Run a step that executes a tenant's code. Each has its own server processes, so it cannot affect the next."""
    try:
        async with asyncio.timeout(timeout_s):
            await step
    except TimeoutError:
        return f"it did not finish within {timeout_s:.0f} s"
    except DumpNotLoadable as error:
        return UNLOADABLE_DUMP_TAG + error.message
    except ServiceError as error:
        return error.message
    return ""


async def _restore_logically(
    data_dir: Path, name: str, empty_dir: Path, parameters: Mapping[str, object], extensions: Collection[str]
) -> None:
    target_name = f"db_{secrets.token_hex(8)}"
    parameters = {**parameters, **settings.extension_parameters(extensions, target_name, is_in_use=False)}
    with scratch_directory() as target_dir:
        await asyncio.to_thread(shutil.copytree, empty_dir, target_dir, dirs_exist_ok=True)
        async with owner_session(data_dir, name) as source_env, scratch_server(target_dir, parameters) as admin_env:
            target_env = await _app_env(admin_env, target_name)
            if "pg_cron" in extensions:
                await cron.prepare_database(admin_env, target_name)
            await client.copy(source_env, target_env, replaces_data=True)
            expected, restored = await _count_rows(source_env), await _count_rows(target_env)
    for table, count in expected.items():
        if restored.get(table) != count:
            raise EngineFailed(f"the app does not see the same rows of {table} in the copy as in the backup")


async def _read_as_app(data_dir: Path, name: str, parameters: Mapping[str, object]) -> None:
    async with scratch_server(data_dir, {**parameters, **DUMP_PARAMETERS}) as admin_env:
        await _count_rows(await _app_env(admin_env, name))


async def _app_env(admin_env: dict[str, str], name: str) -> dict[str, str]:
    """Give a database a new login, as a primary does for a new resource, and return that login's variables."""
    login = Login(f"{name}_test", secrets.token_hex(24))
    await roles.ensure_database(admin_env, Database(name=name, logins=(login,), connections_max=10), may_convert=True)
    return admin_env | {"PGUSER": login.username, "PGDATABASE": name, "PGOPTIONS": ""}


async def _count_rows(env: Mapping[str, str]) -> dict[str, int]:
    try:
        return msgspec.json.decode(await query(env, _COUNT_ROWS_SQL, timeout_s=TRANSFER_TIMEOUT_S), type=dict[str, int])
    except msgspec.DecodeError:  # The tenant's functions can take the place of those in the query.
        raise EngineFailed("its rows cannot be counted") from None
