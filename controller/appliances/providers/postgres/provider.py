"""The PostgreSQL provider.

Each resource is a database and a group role of the same name, which owns everything in it. Logins are members of that
role and switch to it when they connect, so objects keep their owner when a password is rotated.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shutil
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NoReturn

from controller.appliances.providers.base import LocalMember, Provider, pipe_between
from controller.appliances.providers.commands import (
    TRANSFER_TIMEOUT_S,
    engine_env,
    run_program,
    running_process,
    summarize,
)
from controller.appliances.providers.postgres import client, settings
from controller.appliances.providers.postgres.client import BIN_DIR, query, session_env, socket_env
from controller.appliances.providers.postgres.patroni import PatroniSupervisor, member_pgbackrest
from controller.appliances.providers.postgres.pgbackrest import PgBackRest, usable_backups
from controller.model.errors import EngineFailed
from controller.model.resources import (
    ApplianceConfig,
    BackupHistory,
    Database,
    RepositoryAccess,
    WriteFailure,
    format_time,
)
from discovery import clock
from discovery.kit.files import write_private
from hostd.types import INTERNAL_ROUTER_HOST, Resources

SHARED_CONNECTIONS_MAX = 50
ARCHIVE_TIMEOUT_S = 60.0
"""How long a marker may take to reach the repository."""
_FULL_BACKUP_INTERVAL_S = 6.5 * 86400
_POLL_INTERVAL_S = 0.25
_SCRATCH_SETTINGS = """
listen_addresses = ''
hot_standby = off
fsync = off
max_wal_size = 256MB
max_locks_per_transaction = 1024
log_min_messages = error
"""
_DUMP_LOGIN_SUFFIX = "_dump"
"""Each login has a second role with the same password. That role bypasses row security, as pg_dump requires.

It adds no privilege, because the owner can turn row security off. It has its own connection limit and can use the
reserved connections, so dumps and diagnostics work when apps have used up theirs.
"""
_REVOKE_SQL = """
-- A user can lock the catalog rows of its own role and database. That must not delay other users or a revocation.
SET lock_timeout = '2s';
-- Without its group, an old login matches no rule of pg_hba.conf. It cannot reconnect to lock its row again.
SELECT format('REVOKE {name} FROM %I', rolname) FROM pg_roles r JOIN pg_auth_members m ON m.member = r.oid
WHERE roleid = to_regrole('{name}') AND rolname <> ALL (ARRAY[{usernames}]::name[]) AND rolcanlogin \\gexec
SELECT pg_terminate_backend(pid, 2000) FROM pg_stat_activity WHERE starts_with(usename, '{name}_') AND (
    usename <> ALL (ARRAY[{usernames}]::name[]) OR pid IN (
        SELECT pid FROM pg_locks WHERE locktype = 'relation' AND database = 0 AND mode <> 'AccessShareLock'));
-- An old login may own objects, so it is disabled instead of dropped.
SELECT format('ALTER ROLE %I NOLOGIN PASSWORD NULL', rolname) FROM pg_roles
WHERE starts_with(rolname, '{name}_') AND rolname <> ALL (ARRAY[{usernames}]::name[]) AND rolcanlogin \\gexec
-- A session that is still starting is not in pg_stat_activity. Its login is unknown, so a revocation ends all of them.
SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_database d ON classid = d.tableoid AND objid = d.oid
WHERE datname = '{name}' AND pid NOT IN (SELECT pid FROM pg_stat_activity) AND EXISTS (
    SELECT FROM pg_roles WHERE starts_with(rolname, '{name}_') AND NOT pg_has_role(oid, datdba, 'MEMBER'));
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE starts_with(usename, '{name}_') AND usename <> ALL (ARRAY[{usernames}]::name[]);
-- The old logins are disabled now. Views and functions that they own need the group's privileges, as does a recovery.
SELECT format('GRANT {name} TO %I', r.rolname) FROM pg_roles r JOIN pg_roles g ON g.rolname = '{name}'
WHERE starts_with(r.rolname, '{name}_') AND (g.oid, r.oid) NOT IN (SELECT roleid, member FROM pg_auth_members) \\gexec
"""
_DROP_SQL = """
SELECT 'ALTER DATABASE {name} IS_TEMPLATE false' FROM pg_database WHERE datname = '{name}' AND datistemplate \\gexec
DROP DATABASE IF EXISTS {name} WITH (FORCE);
DO $$ DECLARE role name; BEGIN
    FOR role IN SELECT rolname FROM pg_roles WHERE starts_with(rolname, '{name}') LOOP
        BEGIN
            EXECUTE format('DROP ROLE %I', role);
        EXCEPTION WHEN dependent_objects_still_exist THEN
            NULL; -- Another user has granted it something. It cannot log in.
        END;
    END LOOP;
END $$;
"""
_CREATE_SQL = """
SELECT 'CREATE ROLE {name}' WHERE to_regrole('{name}') IS NULL \\gexec
SELECT 'CREATE DATABASE {name} OWNER {name}' WHERE '{name}' NOT IN (SELECT datname FROM pg_database) \\gexec
SELECT 'REVOKE ALL ON DATABASE {name} FROM PUBLIC' FROM pg_database WHERE datname = '{name}' AND datacl IS NULL \\gexec
"""
_LOGIN_SQL = """
-- A working login is left as it is. Its user could lock its row, and thereby block a rotation.
SELECT count(*) < 2 AS needs_setup FROM pg_roles WHERE rolname IN ('{user}', '{dump_user}') AND rolcanlogin \\gset
\\if :needs_setup
BEGIN;
SELECT 'CREATE ROLE {user} IN ROLE {name}' WHERE to_regrole('{user}') IS NULL \\gexec
SELECT 'CREATE ROLE {dump_user} IN ROLE {name}' WHERE to_regrole('{dump_user}') IS NULL \\gexec
ALTER ROLE {user} SET role = {name};
ALTER ROLE {user} LOGIN CONNECTION LIMIT {connections_max} PASSWORD '{password}';
ALTER ROLE {dump_user} LOGIN BYPASSRLS CONNECTION LIMIT 4 PASSWORD '{password}';
GRANT {user}, pg_use_reserved_connections TO {dump_user};
COMMIT;
\\endif
"""
_RESET_SETTINGS_SQL = (
    "DELETE FROM pg_db_role_setting; UPDATE pg_database SET datallowconn = true WHERE datname ~ '^db_';"
)
"""An owner's settings for its database would otherwise apply to the administrator in a restored copy."""
SCRATCH_HBA_RULES = ("local all postgres trust", "local samerole all trust")
_RESTORE_LOGIN_SQL = """
CREATE ROLE restore_{name} LOGIN BYPASSRLS;
-- Current and former logins may own objects too.
SELECT format('GRANT %I TO restore_{name}', rolname) FROM pg_roles WHERE starts_with(rolname, '{name}') \\gexec
GRANT CONNECT ON DATABASE {name} TO restore_{name};
ALTER DATABASE {name} CONNECTION LIMIT -1;
"""
_REGRANT_SQL = """
SET search_path = pg_catalog;
SELECT format('GRANT USAGE ON SCHEMA %I TO %s', nspname, nspowner::regrole) FROM pg_namespace
WHERE pg_has_role(nspowner, 'USAGE') AND NOT has_schema_privilege(oid, 'USAGE') \\gexec
SELECT format('GRANT SELECT ON %s TO %s', oid::regclass, relowner::regrole) FROM pg_class
WHERE pg_has_role(relowner, 'USAGE') AND relpersistence <> 't' AND NOT has_table_privilege(oid, 'SELECT') \\gexec
SELECT format('GRANT SELECT ON LARGE OBJECT %s TO %s', oid, lomowner::regrole) FROM pg_largeobject_metadata
WHERE pg_has_role(lomowner, 'USAGE') AND lomacl IS NOT NULL \\gexec
"""
"""An owner can revoke its own privileges, and grant them again. `pg_read_all_data` would also expose `pg_authid`."""
_MARKER_SQL = """
CREATE TABLE IF NOT EXISTS marker (token text PRIMARY KEY, written_at timestamptz NOT NULL DEFAULT now());
DELETE FROM marker WHERE written_at < now() - interval '1 day';
INSERT INTO marker VALUES ('{token}');
SELECT pg_walfile_name(pg_switch_wal() - 1);
"""
_LAST_COMMIT_SQL = "SELECT coalesce(extract(epoch FROM pg_last_xact_replay_timestamp()), 0)"
_COMMENT_SQL = "SELECT shobj_description(oid, 'pg_database') FROM pg_database WHERE datname = current_database()"


def database_sql(database: Database) -> str:
    """Return an idempotent psql script that gives a database its desired state. All inserted values are generated."""
    name, logins = database.name, database.logins if database.state == "active" else ()
    usernames = [login.username + suffix for login in logins for suffix in ("", _DUMP_LOGIN_SUFFIX)]
    values = {"name": name, "usernames": ", ".join(f"'{username}'" for username in usernames)}
    script = _REVOKE_SQL.format(**values)
    if database.state == "deleted":
        script += _DROP_SQL.format(**values)
    if database.state == "active":
        script += _CREATE_SQL.format(**values)
    for login in logins:
        script += _LOGIN_SQL.format(
            name=name,
            user=login.username,
            dump_user=login.username + _DUMP_LOGIN_SUFFIX,
            password=login.password,
            connections_max=database.connections_max,
        )
    return script


class PostgresProvider(Provider):
    """PostgreSQL 17 with up to three members."""

    name = image = url_scheme = "postgres"
    variable = "DATABASE_URL"
    members_max = 3
    port_count = 2
    uses_secrets = True
    is_shareable = True
    task_memory_bytes = Resources().memory_bytes  # The scheduler reserves no memory for the default limit.

    def client_env(self, url: str) -> dict[str, str]:
        return client.libpq_env(url)

    def connections_max(self, *, is_shared: bool) -> int:
        return SHARED_CONNECTIONS_MAX if is_shared else settings.CONNECTIONS_MAX - 20

    async def serve(self, member: LocalMember) -> None:
        await PatroniSupervisor(member).run()

    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        await query(socket_env(member.run_dir, member.ports[0]), database_sql(database))

    async def probe_write(self, member: LocalMember) -> list[WriteFailure]:
        script = Path(__file__).with_name("write_probe.sql").read_text()
        rows = await query(socket_env(member.run_dir, member.ports[0]), script)
        return [WriteFailure(*row.split("|", 1)) for row in rows.splitlines()]

    async def back_up(self, member: LocalMember, repository: RepositoryAccess, *, is_full: bool) -> None:
        pgbackrest = member_pgbackrest(member)
        full_times_s = [backup.timestamp.stop for backup in await pgbackrest.backups() if backup.type == "full"]
        has_recent_full = any(0 <= clock.now_s() - time_s < _FULL_BACKUP_INTERVAL_S for time_s in full_times_s)
        kind = "diff" if has_recent_full and not is_full else "full"
        await pgbackrest.run("backup", f"--type={kind}", timeout_s=TRANSFER_TIMEOUT_S)
        await pgbackrest.expire_generations(repository, clock.now_s())

    async def backup_history(self, member: LocalMember, repository: RepositoryAccess) -> BackupHistory:
        if repository.bucket and not repository.bucket.url.startswith("https:"):
            raise EngineFailed(
                f"pgBackRest cannot use {repository.bucket.url}; set an https URL with `hostd blobstore s3`"
            )
        pgbackrest = member_pgbackrest(member)
        pgbackrest.configure(repository, settings.wal_limit_bytes(member.config.volume_bytes))
        await pgbackrest.ensure_stanza()
        marked_at = clock.now_s()
        await _archive_marker(socket_env(member.run_dir, member.ports[0]), pgbackrest)
        backups = await pgbackrest.backups()
        error = "the newest backup has pages with a wrong checksum" if backups and backups[-1].error else ""
        usable = tuple(usable_backups(backups, await pgbackrest.segments()))
        return BackupHistory(
            backups=usable,
            oldest_backup_at=backups[0].timestamp.stop if backups else 0,
            restorable_until_at=marked_at if usable else 0,
            error=error,
        )

    async def verify(self, config: ApplianceConfig) -> None:
        with _scratch_pgbackrest(config) as (pgbackrest, directory):
            token = await _archive_marker(_primary_env(config, directory), pgbackrest)
            async with _restored_server(pgbackrest, directory, 0) as env:
                if await query(env, f"SELECT count(*) FROM marker WHERE token = '{token}'") != "1":  # noqa: S608
                    last_time = await query(env, "SELECT date_trunc('second', max(written_at)) FROM marker")
                    raise EngineFailed(f"the restore stopped near {last_time}, because the WAL archive has a gap")
                for name in (await query(env, "SELECT datname FROM pg_database WHERE datname ~ '^db_'")).split():
                    await query(env | {"PGDATABASE": name}, "SELECT pg_catalog.count(*) FROM pg_catalog.pg_class")

    async def restore(self, config: ApplianceConfig, database: str, target_at: float, url: str) -> None:
        with _scratch_pgbackrest(config) as (pgbackrest, directory):
            # Recovery to a time fails unless a later commit is archived. Without a primary, the archive is used as is.
            token = ""
            try:
                if not config.is_repository_retired:
                    token = await _archive_marker(_primary_env(config, directory), pgbackrest)
            except EngineFailed as error:
                print(f"the newest changes may not be archived: {error.message}", file=sys.stderr)
            async with _server_for_restore(pgbackrest, directory, target_at) as env:
                marker_sql = f"SELECT count(*) FROM marker WHERE token = '{token}'"  # noqa: S608
                if token and not target_at and await query(env, marker_sql) != "1":
                    raise EngineFailed("the WAL archive has a gap", hint="restore to an earlier time")
                await _copy(await owner_env(env, database), session_env(url), replaces_data=True)

    def console(self, url: str, args: Sequence[str]) -> NoReturn:
        os.execve(BIN_DIR / "psql", ["psql", *args], engine_env(session_env(url)))  # noqa: S606

    async def dump(self, url: str, output_fd: int) -> None:
        await client.dump(_dump_env(url), output_fd)

    async def load(self, url: str, input_fd: int, *, replaces_data: bool) -> None:
        # Receive the whole dump first, so that a slow upload does not hold the transaction's locks.
        with tempfile.TemporaryFile() as file:
            await run_program(("cat",), stdin=input_fd, stdout=file.fileno(), timeout_s=TRANSFER_TIMEOUT_S)
            file.seek(0)
            await client.load(session_env(url), file.fileno(), replaces_data=replaces_data)

    async def copy(self, source_url: str, url: str, *, replaces_data: bool) -> None:
        await _copy(_dump_env(source_url), session_env(url), replaces_data=replaces_data)

    async def is_empty(self, url: str) -> bool:
        return not await client.has_tables(session_env(url))

    async def copy_marker(self, url: str) -> str:
        return await query(session_env(url), _COMMENT_SQL)

    async def set_copy_marker(self, url: str, marker: str) -> None:
        env = session_env(url)
        await query(env, f"COMMENT ON DATABASE {env['PGDATABASE']} IS '{marker}'")

    async def diagnose(self, url: str) -> None:
        env = _dump_env(url)
        script = Path(__file__).with_name("diagnose.sql")
        args = (BIN_DIR / "psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", f"--file={script}")
        await run_program(args, env=env, stdout=sys.stdout.fileno())


async def _copy(source_env: Mapping[str, str], target_env: Mapping[str, str], *, replaces_data: bool) -> None:
    await pipe_between(
        lambda fd: client.dump(source_env, fd, is_for_load=True),
        lambda fd: client.load(target_env, fd, replaces_data=replaces_data),
    )


async def owner_env(admin_env: dict[str, str], database: str) -> dict[str, str]:
    """Create a login in a restored server with only the rights of a database's owner, and return its variables.

    The owner defines the objects that pg_dump reads. `SET ROLE` would not confine their code, which could reset it.
    """
    await query(admin_env, _RESTORE_LOGIN_SQL.format(name=database))
    env = admin_env | {"PGUSER": f"restore_{database}", "PGDATABASE": database, "PGOPTIONS": ""}
    await query(env, _REGRANT_SQL, timeout_s=TRANSFER_TIMEOUT_S)
    return env


def _dump_env(url: str) -> dict[str, str]:
    env = session_env(url)
    return env | {"PGUSER": env["PGUSER"] + _DUMP_LOGIN_SUFFIX} if env["PGHOST"] == INTERNAL_ROUTER_HOST else env


def _primary_env(config: ApplianceConfig, directory: Path) -> dict[str, str]:
    write_private(directory / "tls.crt", config.secrets.trusted_pem)
    url = f"postgres://postgres:{config.secrets.admin_password}@{INTERNAL_ROUTER_HOST}:{config.port}/postgres"
    tls = {"PGSSLMODE": "verify-ca", "PGSSLROOTCERT": str(directory / "tls.crt")}
    return session_env(url) | tls | {"PGOPTIONS": client.ADMIN_OPTIONS}


async def _archive_marker(env: Mapping[str, str], pgbackrest: PgBackRest) -> str:
    """Commit a marker row on the primary, wait until its WAL is in the repository, and return the row's token.

    The repository itself is checked, because pgBackRest reports success for WAL that it drops from a full queue.
    """
    token = secrets.token_hex(8)
    segment = await query(env, _MARKER_SQL.format(token=token), timeout_s=ARCHIVE_TIMEOUT_S)
    deadline_s, delay_s = clock.monotonic_s() + ARCHIVE_TIMEOUT_S, _POLL_INTERVAL_S
    while True:
        await asyncio.sleep(delay_s)
        if segment in await pgbackrest.segments():
            return token
        if clock.monotonic_s() > deadline_s:
            raise EngineFailed(
                f"WAL segment {segment} did not reach the repository within {ARCHIVE_TIMEOUT_S:g} s; "
                "the destination may be unreachable, or too full to accept it"
            )
        delay_s = min(2 * delay_s, 4.0)


@contextlib.contextmanager
def _scratch_pgbackrest(config: ApplianceConfig) -> Iterator[tuple[PgBackRest, Path]]:
    """Yield pgBackRest for a temporary data directory, and the directory that contains it."""
    if config.repository is None:
        raise EngineFailed(f"{config.name} has no backup repository")
    with tempfile.TemporaryDirectory() as name:
        pgbackrest = PgBackRest(Path(name), Path(name, "pgdata"))
        pgbackrest.configure(config.repository)
        yield pgbackrest, Path(name)


@contextlib.asynccontextmanager
async def _server_for_restore(
    pgbackrest: PgBackRest, directory: Path, target_at: float
) -> AsyncIterator[dict[str, str]]:
    """Like `_restored_server`, but raise `EngineFailed` with the last restorable time if a gap precedes the target.

    Recovery to a time needs a later commit, so it cannot reach the last commit before a gap. For the time that the
    error names, all WAL up to the gap is replayed instead.
    """
    newest = (await pgbackrest.backups())[-1:]
    has_gap = newest and not usable_backups(newest, await pgbackrest.segments())
    if has_gap and (not target_at or target_at >= newest[0].timestamp.stop):
        async with _restored_server(pgbackrest, directory, 0) as env:
            last_commit_at = float(await query(env, _LAST_COMMIT_SQL))
            end_at = int(max(last_commit_at, newest[0].timestamp.stop)) + 1
            if not target_at or target_at > end_at:
                end = format_time(end_at)
                raise EngineFailed(
                    f"the WAL archive has a gap, so the changes after {end} cannot be restored",
                    hint=f"to accept their loss, restore with --at {end}",
                )
            if target_at >= last_commit_at:
                yield env
                return
        shutil.rmtree(directory / "pgdata")
    async with _restored_server(pgbackrest, directory, target_at) as env:
        yield env


@contextlib.asynccontextmanager
async def _restored_server(pgbackrest: PgBackRest, directory: Path, target_at: float) -> AsyncIterator[dict[str, str]]:
    """Restore a backup, replay its WAL to `target_at` (0 for all of it), and yield the variables to connect with.

    The server does not archive. Its new timeline would make later restores from the same repository lose rows.
    """
    target_time = f"{datetime.fromtimestamp(target_at, UTC):%Y-%m-%d %H:%M:%S.%f}+00"
    target = ("--type=time", f"--target={target_time}", "--target-action=promote") if target_at else ()
    await pgbackrest.run("restore", "--archive-mode=off", *target, timeout_s=TRANSFER_TIMEOUT_S)
    write_private(directory / "pgdata/pg_hba.conf", "\n".join(SCRATCH_HBA_RULES) + "\n")
    write_private(
        directory / "pgdata/postgresql.conf", _SCRATCH_SETTINGS + f"unix_socket_directories = '{directory}'\n"
    )
    args, log_path = (BIN_DIR / "postgres", "-D", directory / "pgdata"), directory / "server.log"
    with log_path.open("wb") as log:
        async with running_process(args, stop_signal=signal.SIGQUIT, stdout=log, stderr=log) as server:
            while not _is_ready(directory / "pgdata/postmaster.pid"):
                if server.returncode is not None:
                    errors = b" ".join(line for line in log_path.read_bytes().splitlines() if b"FATAL" in line)
                    if b"recovery ended before configured recovery target" in errors:
                        raise EngineFailed(
                            "the backups do not cover that time, because the WAL archive has a gap or ends before it",
                            hint="choose another time; `flynn pg backups` shows the recovery window and any gap",
                        )
                    raise EngineFailed(f"the restored server did not start: {summarize(errors)}")
                await asyncio.sleep(_POLL_INTERVAL_S)
            await query(env := socket_env(directory, 5432), _RESET_SETTINGS_SQL)
            yield env


def _is_ready(pid_file: Path) -> bool:
    """Return whether a server accepts connections. `pg_ctl --wait` would already return during recovery."""
    with contextlib.suppress(FileNotFoundError):
        return pid_file.read_text().split()[-1:] == ["ready"]
    return False
