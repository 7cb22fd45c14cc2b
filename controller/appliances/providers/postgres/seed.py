"""Fill the first member of a new appliance with a physical restore or copy, before its server starts.

The restore is prepared beside the data directory and then renamed, so an interrupted one starts over. The controller
removes the seed from the configuration once it is reported as done. Patroni starts only after that, so it never
initializes an empty server instead, and no app connects while the configuration has the source's credentials.

A *live* seed copies a running server. The controller may have cloned that server's whole volume for it. Otherwise, and
after an interruption, the member takes a base backup.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import msgspec

from controller import tables
from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S, describe_error, run_program
from controller.appliances.providers.postgres import roles, settings
from controller.appliances.providers.postgres.client import BIN_DIR, query
from controller.appliances.providers.postgres.pgbackrest import PgBackRest
from controller.appliances.providers.postgres.recovery import (
    HOLD_WAL,
    RecoveryProgress,
    archive_newest,
    primary_env,
    recover,
    remove_inherited_settings,
    scratch_server,
    unfinished_copy_error,
)
from controller.appliances.providers.snapshots import ensure_initialized, scratch_directory
from controller.model.errors import EngineFailed
from controller.model.resources import PrimaryAccess, SeedConfig, SeedReport
from discovery.fsync import sync_path
from discovery.kit.backoff import Backoff
from discovery.kit.files import write_private
from discovery.kit.supervisor import supervise
from discovery.wire.errors import ServiceError

log = logging.getLogger(__name__)
PROGRESS_INTERVAL_S = 5.0
_RETRY_BACKOFF = Backoff(min_s=5.0, max_s=300.0)
_REPORT_FILE = "seed.json"
_CLONE_DIR = "pgdata.clone"
_KEEPALIVES = "keepalives_idle=10 keepalives_interval=5 keepalives_count=4"
_DATABASES_SQL = "SELECT datname FROM pg_database WHERE datname ~ '^db_[0-9a-f]+$' AND datconnlimit <> -2 ORDER BY 1"
"""A limit of -2 marks a database whose deletion was interrupted."""
_TENANTS_SQL = "SELECT rolname FROM pg_roles WHERE rolname ~ '^db_[0-9a-f]+$'"
_RESET_LOGINS_SQL = """
-- The backup may have passwords that were revoked since. The primary enables the current logins.
SELECT format('ALTER ROLE %I NOLOGIN PASSWORD NULL', rolname) FROM pg_roles WHERE rolname ~ '^(reader_)?db_' \\gexec
DROP TABLE IF EXISTS rotation;
ALTER ROLE postgres PASSWORD '{password}';
ALTER ROLE replicator PASSWORD '{password}';
"""
_DISABLE_SUBSCRIPTIONS_SQL = "UPDATE pg_subscription SET subenabled = false, subslotname = NULL"
"""With a slot name, dropping the copy's subscription would drop the original's slot at the publisher."""
_DROP_OTHER_SUBSCRIPTIONS_SQL = """
DELETE FROM pg_subscription WHERE subdbid <> (SELECT oid FROM pg_database WHERE datname = '{name}');
"""
_REWRITE_SHARED_CATALOGS_SQL = (
    "SELECT 'VACUUM FULL ' || relname FROM pg_class WHERE relisshared AND relkind = 'r' \\gexec"
)
_DROP_SHARED_STATISTICS_SQL = """
DELETE FROM pg_statistic WHERE starelid IN (SELECT oid FROM pg_class WHERE relisshared)
VACUUM FULL pg_statistic
"""
"""Each database has its own samples of the shared catalogs, which include password hashes."""


async def wait_until_seeded(member: LocalMember) -> None:
    """Restore the member's seed, if it has one. Failures are reported and retried."""
    if member.config.seed:
        progress = RecoveryProgress()
        async with supervise(member.health) as supervisor:
            member.loop(supervisor, "restore", partial(_seed_and_report, member, progress), _RETRY_BACKOFF)
            supervisor.every("restore progress", PROGRESS_INTERVAL_S, partial(_report_progress, member, progress))
            await member.notifier.wait_until(lambda: not member.config.seed, None)


async def _report_progress(member: LocalMember, progress: RecoveryProgress) -> None:
    def add_progress(report: SeedReport | None) -> SeedReport:
        report = report or SeedReport()
        return report if report.is_done else msgspec.structs.replace(report, progress=text)

    with contextlib.suppress(OSError, ServiceError):  # Files may vanish meanwhile, and the next report follows soon.
        if text := await asyncio.to_thread(progress.describe):
            await tables.SEED_REPORTS.update(member.store, f"{member.config.id}/seed", add_progress)


async def _seed_and_report(member: LocalMember, progress: RecoveryProgress) -> None:
    name = f"{member.config.id}/seed"
    if not member.config.seed:
        return
    try:
        report = await seed_member(member, member.config.seed, progress)
    except (EngineFailed, OSError) as error:
        reason = describe_error(error) if isinstance(error, EngineFailed) else str(error)
        await tables.SEED_REPORTS.put(member.store, name, SeedReport(error=reason))
        raise
    await tables.SEED_REPORTS.put(member.store, name, report)


async def seed_member(member: LocalMember, seed: SeedConfig, progress: RecoveryProgress | None = None) -> SeedReport:
    """Create the member's data directory, unless it exists. Raises `EngineFailed` or `OSError`."""
    report_file = member.data_dir / _REPORT_FILE

    async def fill(data_dir: Path) -> None:
        try:
            if seed.is_live:
                report = await _copy_live(member, seed, data_dir)
            else:
                report = await _restore(member, seed, data_dir, progress)
        except (EngineFailed, OSError):
            await asyncio.to_thread(shutil.rmtree, data_dir, ignore_errors=True)
            raise
        write_private(report_file, msgspec.json.encode(report).decode(), sync=True)

    if seed.is_live:
        await asyncio.to_thread(_claim_volume, member)
    await ensure_initialized(settings.data_directory(member), fill)
    if not report_file.exists():  # This was a standby, and an old snapshot of the store has brought the seed back.
        return SeedReport(is_done=True)
    return msgspec.json.decode(report_file.read_bytes(), type=SeedReport)


def _claim_volume(member: LocalMember) -> None:
    """On the first start, set aside the data directory of a cloned volume, so that no server can start on it."""
    claim_file, data_dir = member.data_dir / f"claimed-{member.config.id}", settings.data_directory(member)
    if claim_file.exists():
        return
    if (data_dir / "postmaster.pid").exists() and not any(data_dir.glob("*.signal")):
        data_dir.rename(member.data_dir / _CLONE_DIR)
    elif data_dir.exists():  # The original was no longer a running primary, and may have been rewinding.
        shutil.rmtree(data_dir)
    sync_path(member.data_dir)
    claim_file.touch()
    sync_path(member.data_dir)


async def _copy_live(member: LocalMember, seed: SeedConfig, data_dir: Path) -> SeedReport:
    if (clone := member.data_dir / _CLONE_DIR).exists():
        log.info("using the clone of the original's volume")
        clone.rename(data_dir)
        await asyncio.to_thread(sync_path, member.data_dir)  # Recovery does not sync, so a crash must discard it.
        (data_dir / "postmaster.pid").unlink()
        for slot in (data_dir / "pg_replslot").iterdir():
            shutil.rmtree(slot)
    else:
        await _take_base_backup(seed.primary, data_dir)
    remove_inherited_settings(data_dir)
    # A dedicated server has no other tenants to remove.
    names = await prepare_server(data_dir, member.config.secrets.admin_password, is_isolated=True, database="")
    if names != [seed.database]:
        raise EngineFailed("the original server does not have exactly this database")
    return SeedReport(is_done=True)


async def _take_base_backup(primary: PrimaryAccess | None, data_dir: Path) -> None:
    """Copy a running server without pausing it. The WAL is streamed through a slot that ends with the connection."""
    if primary is None:
        raise EngineFailed("the server to copy no longer exists")
    log.info("taking a base backup of the original")
    with scratch_directory() as directory:
        env = primary_env(primary, directory) | {"PGUSER": "replicator", "PGOPTIONS": ""}
        options = ("--no-password", "--checkpoint=fast", "--no-sync", "--no-manifest", f"--dbname={_KEEPALIVES}")
        args = (BIN_DIR / "pg_basebackup", f"--pgdata={data_dir}", *options)
        await run_program(args, env=env, timeout_s=TRANSFER_TIMEOUT_S)


async def _restore(
    member: LocalMember, seed: SeedConfig, data_dir: Path, progress: RecoveryProgress | None
) -> SeedReport:
    if seed.repository is None:
        raise EngineFailed("the backups to restore no longer exist")
    log.info("restoring from %s", seed.repository.name)
    with scratch_directory() as directory:
        pgbackrest = PgBackRest(directory, data_dir)
        pgbackrest.configure(seed.repository)
        marker, archive_error = await archive_newest(seed.primary, pgbackrest, directory)
        point = await recover(
            pgbackrest,
            seed.position or seed.target_at,
            marker=marker,
            archive_error=archive_error,
            database=seed.database,
            accepts_gap=not seed.database,
            progress=progress,
        )
    password = member.config.secrets.admin_password
    names = await prepare_server(data_dir, password, is_isolated=seed.is_isolated, database=seed.database)
    warnings = [point.gap_error().message] if point.is_at_gap else []
    missing = [item.name for item in member.config.databases if item.state == "active" and item.name not in names]
    incomplete = (*missing, *point.unfinished_copies)
    if seed.database in incomplete:
        raise unfinished_copy_error()
    return SeedReport(
        is_done=True,
        restored_until_at=point.reached_at,
        warning="; ".join(warnings),
        incomplete_databases=incomplete or msgspec.UNSET,
    )


async def tenant_databases(admin_env: Mapping[str, str]) -> list[str]:
    """Return the names of the apps' databases in a server."""
    return (await query(admin_env, _DATABASES_SQL)).split()


async def prepare_server(data_dir: Path, admin_password: str, *, is_isolated: bool, database: str) -> list[str]:
    """Turn a recovered directory into that of a new appliance, and return its databases. Raises `EngineFailed`.

    If `database` is set, all other tenants are removed, including their traces in catalog pages and in the WAL.
    """
    async with scratch_server(data_dir, HOLD_WAL) as env:
        await query(env, _RESET_LOGINS_SQL.format(password=admin_password))
        if is_isolated:
            await query(env, _DISABLE_SUBSCRIPTIONS_SQL)
        names = await tenant_databases(env)
        if not database:
            return names
        if database not in names:
            raise EngineFailed("the database did not exist at that time", hint="choose a later time")
        await query(env, _DROP_OTHER_SUBSCRIPTIONS_SQL.format(name=database))
        others = [name for name in (await query(env, _TENANTS_SQL)).split() if name != database]
        await query(env, roles.drop_sql(others) + _REWRITE_SHARED_CATALOGS_SQL, timeout_s=TRANSFER_TIMEOUT_S)
    for name in ("template0", "template1", "postgres", database):
        # Single-user mode ignores the settings that the owner has made for its database.
        options = ("-F", "--exit_on_error=on", "--search_path=pg_catalog", "--shared_buffers=16MB")
        args = (BIN_DIR / "postgres", "--single", "-D", data_dir, *options, name)
        await run_program(args, input_text=_DROP_SHARED_STATISTICS_SQL)
    await run_program((BIN_DIR / "pg_resetwal", data_dir))  # It refuses a server that was not shut down cleanly.
    # pg_resetwal records `wal_level = minimal`, with which Patroni could not start the server. A start corrects that.
    async with scratch_server(data_dir, HOLD_WAL) as env:
        return await tenant_databases(env)
