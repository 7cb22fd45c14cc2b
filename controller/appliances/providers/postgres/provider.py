"""The PostgreSQL provider."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from msgspec import UNSET

from controller.appliances.providers.base import RUN_DIR, LocalMember, Provider
from controller.appliances.providers.commands import (
    TRANSFER_TIMEOUT_S,
    engine_env,
    run_program,
)
from controller.appliances.providers.postgres import client, cron, roles, seed, settings
from controller.appliances.providers.postgres.client import BIN_DIR, query, session_env, socket_env
from controller.appliances.providers.postgres.continuity import complete_archive, windows_before_gaps
from controller.appliances.providers.postgres.patroni import PatroniSupervisor, member_pgbackrest
from controller.appliances.providers.postgres.pgbackrest import PgBackRest, usable_backups
from controller.appliances.providers.postgres.recovery import (
    archive_marker,
    archive_newest,
    mark_position,
    owner_session,
    primary_env,
    recover,
    unfinished_copy_error,
)
from controller.appliances.providers.postgres.standalone import StandaloneServer
from controller.appliances.providers.postgres.verification import verify_databases
from controller.model.errors import DumpNotLoadable, EngineFailed
from controller.model.rehearsals import TableImpact
from controller.model.resources import (
    ApplianceConfig,
    BackupHistory,
    Database,
    RepositoryAccess,
    SessionUsage,
    WalPosition,
    WriteFailure,
)
from discovery import clock
from hostd.types.limits import Resources
from hostd.types.network import INTERNAL_ROUTER_HOST

SHARED_CONNECTIONS_MAX = 50
_FULL_BACKUP_INTERVAL_S = 6.5 * 86400
_PHYSICAL_HINT = "`flynn pg restore --at latest --dedicated`, or with an earlier time, needs no dump"
_SESSIONS_SQL = """
WITH sessions AS (SELECT datname, usesysid FROM pg_stat_activity WHERE backend_type = 'client backend')
SELECT count(*), current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
    - current_setting('reserved_connections')::int, '' FROM sessions
UNION ALL
SELECT count(*), rolconnlimit, datname FROM sessions JOIN pg_authid r ON r.oid = usesysid
WHERE rolconnlimit > 0 AND NOT rolbypassrls AND datname ~ '^db_[0-9a-f]+$' GROUP BY datname, rolname, rolconnlimit
"""
_COMMENT_SQL = "SELECT shobj_description(oid, 'pg_database') FROM pg_database WHERE datname = current_database()"


class PostgresProvider(Provider):
    """PostgreSQL 17 with up to three members."""

    name = image = url_scheme = "postgres"
    variable = "DATABASE_URL"
    members_max = 3
    port_count = 2
    uses_secrets = True
    has_reserved_connections = True
    is_shareable = True
    has_physical_restore = True
    can_observe = True
    has_wal_positions = True
    task_memory_bytes = Resources().memory_bytes  # The scheduler reserves no memory for the default limit.

    def client_env(self, url: str) -> dict[str, str]:
        return client.libpq_env(url)

    def connections_max(self, *, is_shared: bool) -> int:
        return SHARED_CONNECTIONS_MAX if is_shared else settings.CONNECTIONS_MAX - 20

    def checkpoint_args(self, port: int) -> tuple[str, ...]:
        server = f"host={RUN_DIR} port={port} user=postgres dbname=postgres"
        return (f"{BIN_DIR}/psql", "--no-psqlrc", "--command=CHECKPOINT", server)

    async def serve(self, member: LocalMember) -> None:
        await seed.wait_until_seeded(member)
        await (StandaloneServer(member) if member.config.is_disposable else PatroniSupervisor(member)).run()

    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        may_convert = bool(member.config.has_owner_logins)
        env = socket_env(member.run_dir, member.ports[0])
        await roles.ensure_database(env, database, may_convert=may_convert)
        if "pg_cron" in member.extensions and database.state == "active":
            await cron.prepare_database(env, database.name)

    async def probe_write(self, member: LocalMember) -> list[WriteFailure]:
        script = Path(__file__).with_name("write_probe.sql").read_text()
        rows = await query(socket_env(member.run_dir, member.ports[0]), script)
        return [WriteFailure(*row.split("|", 1)) for row in rows.splitlines()]

    async def session_usage(self, member: LocalMember) -> list[SessionUsage]:
        output = await query(socket_env(member.run_dir, member.ports[0]), _SESSIONS_SQL)
        rows = (line.split("|") for line in output.splitlines())
        return [SessionUsage(int(used), int(maximum), database) for used, maximum, database in rows]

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
        if member.archive_repository not in ("", repository.name):
            with contextlib.suppress(EngineFailed):  # Extend the old repository's window to now, if it is reachable.
                await archive_marker(socket_env(member.run_dir, member.ports[0]), pgbackrest)
        member.archive_repository = repository.name
        pgbackrest.configure(repository, settings.wal_limit_bytes(member.config.volume_bytes))
        await pgbackrest.ensure_stanza()
        marked_at = clock.now_s()
        await archive_marker(socket_env(member.run_dir, member.ports[0]), pgbackrest)
        backups = await pgbackrest.backups()
        error = "the newest backup has pages with a wrong checksum" if backups and backups[-1].error else ""
        segments = await complete_archive(pgbackrest, settings.data_directory(member) / "pg_wal")
        usable = tuple(usable_backups(backups, segments))
        return BackupHistory(
            backups=usable,
            earlier_windows=await windows_before_gaps(pgbackrest, repository.name, backups, segments) or UNSET,
            oldest_backup_at=backups[0].timestamp.stop if backups else 0,
            restorable_until_at=marked_at if usable else 0,
            error=error,
        )

    async def mark_position(self, member: LocalMember, database: str) -> tuple[WalPosition, int]:
        return await mark_position(socket_env(member.run_dir, member.ports[0]), database)

    async def confirm_archive(self, member: LocalMember) -> None:
        if (repository := member.config.repository) is None or repository.name != member.archive_repository:
            raise EngineFailed("the destination of its backups is changing")
        pgbackrest = member_pgbackrest(member)
        pgbackrest.configure(repository, settings.wal_limit_bytes(member.config.volume_bytes))
        await archive_marker(socket_env(member.run_dir, member.ports[0]), pgbackrest)
        if not usable_backups(*await asyncio.gather(pgbackrest.backups(), pgbackrest.segments())):
            raise EngineFailed("its WAL archive has a gap, so it needs a new backup")

    async def verify(self, config: ApplianceConfig) -> dict[str, str]:
        with _scratch_pgbackrest(config) as (pgbackrest, directory):
            marker = await archive_marker(primary_env(config.primary_access, directory), pgbackrest)
            await recover(pgbackrest, 0, marker=marker)
            is_dedicated = bool(config.databases)  # Those of a shared server are not listed.
            return await verify_databases(
                pgbackrest.data_dir, config.volume_bytes, is_dedicated=is_dedicated, extensions=config.extensions or ()
            )

    async def restore(self, config: ApplianceConfig, database: str, target_at: float, url: str) -> None:
        await self._restore(config, database, target_at, url)

    async def restore_position(self, config: ApplianceConfig, database: str, position: WalPosition, url: str) -> None:
        await self._restore(config, database, position, url)

    async def _restore(self, config: ApplianceConfig, database: str, target: float | WalPosition, url: str) -> None:
        with _scratch_pgbackrest(config) as (pgbackrest, directory):
            primary = None if config.is_repository_retired else config.primary_access
            marker, archive_error = await archive_newest(primary, pgbackrest, directory)
            point = await recover(pgbackrest, target, marker=marker, archive_error=archive_error, database=database)
            if database in point.unfinished_copies:
                raise unfinished_copy_error()
            async with owner_session(pgbackrest.data_dir, database) as env:
                await _copy_managed(env, url, replaces_data=True)

    def console(self, url: str, args: Sequence[str]) -> NoReturn:
        os.execve(BIN_DIR / "psql", ["psql", *args], engine_env(session_env(url)))  # noqa: S606

    async def dump(self, url: str, output_fd: int) -> None:
        await client.dump(_dump_env(url), output_fd)

    async def load(self, url: str, input_fd: int, *, replaces_data: bool) -> None:
        await self.load_database(url, input_fd, "", replaces_data=replaces_data)

    async def load_database(self, url: str, input_fd: int, database: str, *, replaces_data: bool) -> None:
        from controller.appliances.providers.postgres.importing import importer  # Only a one-off job needs it.

        await importer.import_dump(session_env(url), input_fd, database, replaces_data=replaces_data)

    async def copy(self, source_url: str, url: str, *, replaces_data: bool) -> None:
        from controller.appliances.providers.postgres.importing import importer

        source_env = _dump_env(source_url)
        if source_env["PGHOST"] == INTERNAL_ROUTER_HOST:
            await _copy_managed(source_env, url, replaces_data=replaces_data)
        else:
            await importer.import_server(source_env, session_env(url), _dump_env(url), replaces_data=replaces_data)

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

    async def observe(self, url: str, on_ready: Callable[[], None], stop: asyncio.Event) -> list[TableImpact]:
        from controller.appliances.providers.postgres import locks  # Only a one-off job needs it.

        return await locks.observe(session_env(url), on_ready, stop)


async def _copy_managed(source_env: Mapping[str, str], url: str, *, replaces_data: bool) -> None:
    """Copy a database that has backups, which can still be restored physically if this fails."""
    try:
        await client.copy(source_env, session_env(url), replaces_data=replaces_data)
    except DumpNotLoadable:
        raise  # The controller does that by itself.
    except EngineFailed as error:
        raise EngineFailed(error.message, hint=_PHYSICAL_HINT) from error


def _dump_env(url: str) -> dict[str, str]:
    env = session_env(url)
    return env | {"PGUSER": env["PGUSER"] + roles.DUMP_LOGIN_SUFFIX} if env["PGHOST"] == INTERNAL_ROUTER_HOST else env


@contextlib.contextmanager
def _scratch_pgbackrest(config: ApplianceConfig) -> Iterator[tuple[PgBackRest, Path]]:
    """Yield pgBackRest for a temporary data directory, and the directory that contains it."""
    if config.repository is None:
        raise EngineFailed(f"{config.name} has no backup repository")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:  # pgBackRest may still be fetching WAL.
        pgbackrest = PgBackRest(Path(name), Path(name, "pgdata"))
        pgbackrest.configure(config.repository)
        yield pgbackrest, Path(name)
