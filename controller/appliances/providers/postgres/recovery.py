"""Restore a backup into a data directory and replay its WAL. Every kind of restore, and the test restore, starts here.

Nothing in this module writes to a repository. A restored server that archived its new timeline to the source's
repository would make later restores lose rows.

Source: PostgreSQL 17 manual, chapters 19.5 and 25.3; pgBackRest 2.55 command reference, "Restore".
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import shlex
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from controller.appliances.providers.base import COPY_STARTED
from controller.appliances.providers.commands import running_process, stop_process, summarize
from controller.appliances.providers.postgres.client import ADMIN_OPTIONS, BIN_DIR, query, session_env, socket_env
from controller.appliances.providers.postgres.pgbackrest import (
    PROCESS_COUNT,
    WITHOUT_FSYNC,
    BackupSet,
    PgBackRest,
    WalArchive,
    segment_number,
)
from controller.appliances.providers.postgres.roles import owner_env
from controller.model.errors import EngineFailed
from controller.model.resources import PrimaryAccess, WalPosition, format_time
from discovery import clock
from discovery.kit.files import write_private
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST

log = logging.getLogger(__name__)
ARCHIVE_TIMEOUT_S = 60.0
"""How long the archive may make no progress towards a marker. After a bulk load, it can be minutes behind."""
SCRATCH_HBA_RULES = ("local all postgres trust", "local samerole all trust")
_POLL_INTERVAL_S = 0.05
_ARCHIVE_ERROR_CHARS_MAX = 160
_PREFETCH_SEGMENTS_MIN = 8
"""Less WAL is fetched on demand. pgBackRest polls for its background process, which delays each missing segment."""
_PREFETCH_TIMEOUT_S = 3
_SCRATCH_PARAMETERS = {
    "listen_addresses": "",
    "hot_standby": "off",
    "fsync": "off",
    "autovacuum": "off",
    "shared_buffers": "64MB",
    "max_wal_size": "256MB",
    "max_logical_replication_workers": 0,  # A subscription would take changes that belong to the original.
    "log_min_messages": "fatal",
}
HOLD_WAL = {"archive_mode": "on", "archive_command": ""}
"""Parameters that keep new WAL and timeline histories pending, for the server that uses the directory next."""
DUMP_PARAMETERS = {"max_locks_per_transaction": 1024}
_INHERITED_FILES = ("patroni.dynamic.json", "postmaster.opts", "standby.signal", "postgresql.conf.backup")
_MARKER_SQL = """
CREATE TABLE IF NOT EXISTS marker (token text PRIMARY KEY, written_at timestamptz NOT NULL DEFAULT now());
DELETE FROM marker WHERE written_at < now() - interval '1 day';
INSERT INTO marker VALUES ('{token}');
SELECT pg_walfile_name(pg_switch_wal() - 1);
"""
_POSITION_SQL = """
INSERT INTO marker VALUES ('{token}');
SELECT pg_current_wal_insert_lsn() - '0/0', extract(epoch FROM now()), pg_database_size('{database}');
-- Recovery stops at a later record. Its commit also waits until a synchronous standby has the position.
UPDATE marker SET written_at = now() WHERE token = '{token}';
SELECT FROM pg_switch_wal();
"""
_RESULT_SQL = f"""
SELECT coalesce(extract(epoch FROM pg_last_xact_replay_timestamp()), 0);
SELECT datname FROM pg_database WHERE datname ~ '^db_[0-9a-f]+$'
    AND shobj_description(oid, 'pg_database') = '{COPY_STARTED}';
"""  # noqa: S608
_ENDED_EARLY_SQL = "SELECT pg_last_wal_replay_lsn() - '0/0' <= {number} * pg_size_bytes('16MB')"
_RESET_SETTINGS_SQL = (
    "DELETE FROM pg_db_role_setting; UPDATE pg_database SET datallowconn = true WHERE datname ~ '^db_';"
)
"""An owner's settings for its database would otherwise apply to the administrator in a restored copy."""
_TIME_HINT = "choose another time; `flynn pg backups` shows the recovery window and any gap"


class _TargetNotReached(EngineFailed):
    """The WAL has ended before a record that is later than the target."""


@dataclass(frozen=True)
class RecoveryPoint:
    """The time of the last replayed commit, or of the backup if that is later, and whether later WAL was missing."""

    reached_at: float
    is_at_gap: bool
    archive_error: str = ""
    """Why the running source has not archived its newest changes."""
    unfinished_copies: tuple[str, ...] = ()
    """The databases that were still being filled."""

    @property
    def end_at(self) -> int:
        """The first whole second that includes this point."""
        return int(self.reached_at) + 1

    def gap_error(self) -> EngineFailed:
        end = format_time(self.end_at)
        reason = "the WAL archive has a gap"
        if self.archive_error:
            reason = f"the running server has not archived its newest WAL ({self.archive_error})"
        return EngineFailed(
            f"{reason}, so the changes after {end} cannot be restored",
            hint=f"to accept their loss, restore with --at {end}",
        )


@dataclass
class RecoveryProgress:
    """The work of `recover`: a backup, and the numbers of the archived segments from its start."""

    data_dir: Path | None = None
    size_bytes: int = 0
    segments: range = range(0)

    def describe(self) -> str:
        """Return how far the data directory is, or "" if there is none. Blocks, and raises `OSError`."""
        if self.data_dir is None or not self.data_dir.exists():
            return ""
        if not (self.data_dir / "global/pg_control").exists():  # pgBackRest restores this file last.
            restored_bytes = sum(path.stat().st_size for path in self.data_dir.rglob("*") if path.is_file())
            percent = min(100, 100 * restored_bytes // max(1, self.size_bytes))
            return f"restoring the files: {percent}% of {self.size_bytes // MIB} MiB"
        if not (self.data_dir / "recovery.signal").exists():
            return "preparing the restored server"
        numbers = [segment_number(path.name) for path in self.data_dir.glob(f"pg_wal/{'[0-9A-F]' * 24}")]
        replayed_count = max(numbers, default=self.segments.start) - self.segments.start
        return f"replaying the WAL: {replayed_count} of at most {len(self.segments)} segments"


def primary_env(primary: PrimaryAccess, directory: Path) -> dict[str, str]:
    """Return the variables that connect the administrator to another job's server. Its CA is written to `directory`."""
    write_private(directory / "primary.crt", primary.trusted_pem)
    url = f"postgres://postgres:{primary.admin_password}@{INTERNAL_ROUTER_HOST}:{primary.port}/postgres"
    tls = {"PGSSLMODE": "verify-ca", "PGSSLROOTCERT": str(directory / "primary.crt")}
    return session_env(url) | tls | {"PGOPTIONS": ADMIN_OPTIONS}


async def archive_marker(env: Mapping[str, str], pgbackrest: PgBackRest) -> str:
    """Commit a marker row on the primary, wait until its WAL is in the repository, and return the row's token.

    The repository itself is checked, because pgBackRest reports success for WAL that it drops from a full queue.
    """
    token = secrets.token_hex(8)
    segment = await query(env, _MARKER_SQL.format(token=token), timeout_s=ARCHIVE_TIMEOUT_S)
    advanced_s, delay_s, last_archived = clock.monotonic_s(), 0.25, ""
    while True:
        await asyncio.sleep(delay_s)
        archived = max((name for name in await pgbackrest.segments() if name <= segment), default="")
        if archived == segment:
            return token
        if archived > last_archived:
            advanced_s, last_archived = clock.monotonic_s(), archived
        elif clock.monotonic_s() > advanced_s + ARCHIVE_TIMEOUT_S:
            raise EngineFailed(
                f"WAL segment {segment} did not reach the repository within {ARCHIVE_TIMEOUT_S:g} s; "
                "the destination may be unreachable, or too full to accept it"
            )
        delay_s = min(2 * delay_s, 4.0)


async def mark_position(env: Mapping[str, str], database: str) -> tuple[WalPosition, int]:
    """Return the primary's WAL position and a database's size. Start to archive the position, without waiting."""
    token = secrets.token_hex(8)
    lsn, created_at, size_bytes = (await query(env, _POSITION_SQL.format(token=token, database=database))).split("|")
    return WalPosition(lsn=int(lsn), marker=token, created_at=float(created_at)), int(size_bytes)


async def archive_newest(primary: PrimaryAccess | None, pgbackrest: PgBackRest, directory: Path) -> tuple[str, str]:
    """Return the token and the error of `archive_marker`. Without a reachable primary, both are empty."""
    if primary is None:
        return "", ""
    env = primary_env(primary, directory)
    try:
        return await archive_marker(env, pgbackrest), ""
    except EngineFailed as error:
        log.warning("the newest changes may not be archived: %s", error.message)
        with contextlib.suppress(EngineFailed):
            await query(env, "SELECT 'reachable'")
            return "", error.message[:_ARCHIVE_ERROR_CHARS_MAX]
        return "", ""


async def recover(
    pgbackrest: PgBackRest,
    target: float | WalPosition,
    *,
    marker: str = "",
    archive_error: str = "",
    database: str = "",
    accepts_gap: bool = False,
    progress: RecoveryProgress | None = None,
) -> RecoveryPoint:
    """Fill `pgbackrest.data_dir` with the state at a position or a time, or the newest for 0. Files are not synced.

    The newest state must contain `marker`. If `database` is set, the other tenants' databases may be unusable.

    Recovery to a time needs a later commit, so it cannot reach the last commit before a gap. For the time that the
    error names, all WAL up to the gap is replayed instead. With `archive_error`, the archive's end is a gap too.

    Raises:
        EngineFailed: The backups do not cover the target, or cannot be read.
    """
    segments = await pgbackrest.segments()  # This is first, because `info` hides an unreachable repository.
    archive = WalArchive(segments)
    backups = [backup for backup in await pgbackrest.backups() if archive.follows(backup)]
    if not backups:
        raise EngineFailed("the repository has no complete backup that its passphrase can read")
    recovered_server = partial(_recovered_server, pgbackrest, archive, database, progress or RecoveryProgress())
    if isinstance(target, WalPosition):
        return await _recover_position(recovered_server, backups, target)
    target_at = target
    earlier = [backup for backup in backups if not target_at or backup.timestamp.stop + 1 <= target_at]
    if not earlier:
        oldest = format_time(backups[0].timestamp.stop + 1)
        raise EngineFailed("the backups do not cover that time", hint=f"choose {oldest} or later")
    backup = earlier[-1]
    is_incomplete = bool(archive_error) or not archive.is_contiguous_from(backup)
    if not target_at or (backup is backups[-1] and is_incomplete):
        async with recovered_server(backup, 0) as env:
            is_at_gap = is_incomplete or await _has_ended_early(env, archive, marker)
            point = await _reached_point(env, backup, is_at_gap=is_at_gap, archive_error=archive_error)
        if point.is_at_gap and not accepts_gap and not 0 < target_at <= point.end_at:
            raise point.gap_error()
        if not target_at or target_at >= point.reached_at:
            return point
        await asyncio.to_thread(shutil.rmtree, pgbackrest.data_dir)
    try:
        async with recovered_server(backup, target_at) as env:
            return await _reached_point(env, backup)
    except _TargetNotReached:
        # A lost server's archive has no commit after the time at which its last segment was stored.
        last_segment = max(segments, key=segment_number)
        if marker or is_incomplete or target_at > await pgbackrest.archived_at(last_segment) + 1:
            raise
    await asyncio.to_thread(shutil.rmtree, pgbackrest.data_dir)
    async with recovered_server(backup, 0) as env:
        return await _reached_point(env, backup, is_at_gap=await _has_ended_early(env, archive, marker))


async def _recover_position(
    recovered_server: Callable[[BackupSet, WalPosition], contextlib.AbstractAsyncContextManager[dict[str, str]]],
    backups: Sequence[BackupSet],
    position: WalPosition,
) -> RecoveryPoint:
    """A gap after the position does not matter. PostgreSQL fails at one before it."""
    earlier = [backup for backup in backups if backup.ends_before(position.lsn)]
    if not earlier:
        raise EngineFailed("the restore point has expired, because no backup precedes it", hint=_TIME_HINT)
    async with recovered_server(earlier[-1], position) as env:
        if not await _has_marker(env, position.marker):
            raise EngineFailed("the restore point was lost in a failover or a restore of the server", hint=_TIME_HINT)
        return await _reached_point(env, earlier[-1])


async def _has_marker(env: Mapping[str, str], token: str) -> bool:
    return await query(env, f"SELECT count(*) FROM marker WHERE token = '{token}'") == "1"  # noqa: S608


async def _reached_point(
    env: Mapping[str, str], backup: BackupSet, *, is_at_gap: bool = False, archive_error: str = ""
) -> RecoveryPoint:
    last_commit_at, *unfinished_copies = (await query(env, _RESULT_SQL)).split()
    reached_at = max(float(last_commit_at), backup.timestamp.stop)
    return RecoveryPoint(reached_at, is_at_gap, archive_error, tuple(unfinished_copies))


def unfinished_copy_error() -> EngineFailed:
    return EngineFailed("the database was still being filled at that time", hint=_TIME_HINT)


async def _has_ended_early(env: Mapping[str, str], archive: WalArchive, marker: str) -> bool:
    """PostgreSQL takes an invalid record or a missing timeline history for the end of the WAL."""
    if marker:
        return not await _has_marker(env, marker)
    return await query(env, _ENDED_EARLY_SQL.format(number=archive.last_number)) == "t"


@contextlib.asynccontextmanager
async def _recovered_server(
    pgbackrest: PgBackRest,
    archive: WalArchive,
    database: str,
    progress: RecoveryProgress,
    backup: BackupSet,
    target: float | WalPosition,
) -> AsyncIterator[dict[str, str]]:
    assert backup.archive.start
    segments = range(segment_number(backup.archive.start), archive.last_number + 1)
    progress.data_dir, progress.size_bytes, progress.segments = pgbackrest.data_dir, backup.info.size, segments
    others = [name for name in await pgbackrest.databases(backup) if name != database] if database else []
    # `--db-include` refuses a database that is newer than the backup.
    exclusions = [f"--db-exclude={name}" for name in others if name.startswith("db_")]
    await pgbackrest.restore(backup, *exclusions)
    remove_inherited_settings(pgbackrest.data_dir)
    fetch = _restore_command(await pgbackrest.read_command(), prefetches=len(segments) >= _PREFETCH_SEGMENTS_MIN)
    parameters = HOLD_WAL | {"restore_command": fetch, "recovery_target_action": "promote"}
    if isinstance(target, WalPosition):
        lsn = f"{target.lsn >> 32:X}/{target.lsn & 0xFFFFFFFF:X}"
        parameters |= {"recovery_target_lsn": lsn, "recovery_target_inclusive": "off"}
    elif target:
        parameters["recovery_target_time"] = f"{datetime.fromtimestamp(target, UTC):%Y-%m-%d %H:%M:%S.%f}+00"
    async with scratch_server(pgbackrest.data_dir, parameters) as env:
        yield env


def _restore_command(command: Sequence[str], *, prefetches: bool) -> str:
    """Return the shell command with which PostgreSQL fetches one file of the archive."""
    fetch = f'{shlex.join(command)} archive-get %f "%p"'
    # PostgreSQL takes every status up to 125 for the end of the archive. Only 1 means that the file does not exist.
    on_demand = f"{fetch} || exit $(($? == 1 ? 1 : 255))"
    if not prefetches:
        return on_demand
    # pgBackRest starts its background process once per call. On a busy node, that of the previous call can take the
    # lock first, and then neither fetches the first segment of a new timeline (pgBackRest issue 2423).
    options = f"--archive-async --process-max={PROCESS_COUNT} --archive-timeout={_PREFETCH_TIMEOUT_S}"
    return f"{fetch} {options} 2>/dev/null || {on_demand}"


def remove_inherited_settings(data_dir: Path) -> None:
    """Remove the settings by which a copy of a server would archive, replicate or wait for standbys as its original."""
    for name in _INHERITED_FILES:
        (data_dir / name).unlink(missing_ok=True)
    for name in ("postgresql.conf", "postgresql.auto.conf"):
        write_private(data_dir / name, "")


@contextlib.asynccontextmanager
async def scratch_server(data_dir: Path, parameters: Mapping[str, object]) -> AsyncIterator[dict[str, str]]:
    """Run a server without a network port, and yield its administrator's variables. Raises `EngineFailed`.

    It is shut down cleanly, unless the caller raises.
    """
    with tempfile.TemporaryDirectory() as name, (log_path := Path(name, "server.log")).open("wb") as output:
        write_private(hba_file := Path(name, "pg_hba.conf"), "\n".join(SCRATCH_HBA_RULES) + "\n")
        parameters = {**parameters, **_SCRATCH_PARAMETERS, "hba_file": hba_file, "unix_socket_directories": name}
        args = (f"{BIN_DIR}/postgres", f"-D{data_dir}", *(f"--{key}={value}" for key, value in parameters.items()))
        async with running_process(
            args, env=WITHOUT_FSYNC, stop_signal=signal.SIGQUIT, stdout=output, stderr=output
        ) as server:
            while not _is_ready(data_dir / "postmaster.pid"):
                if server.returncode is not None:
                    raise _server_error(log_path, "did not start")
                await asyncio.sleep(_POLL_INTERVAL_S)
            yield socket_env(Path(name), 5432)
            if await stop_process(server, signal.SIGINT) not in (0, -signal.SIGINT):
                raise _server_error(log_path, "did not shut down cleanly")


@contextlib.asynccontextmanager
async def owner_session(data_dir: Path, database: str) -> AsyncIterator[dict[str, str]]:
    """Start a recovered server, and yield the variables with which to dump one of its databases."""
    async with scratch_server(data_dir, DUMP_PARAMETERS) as env:
        await query(env, _RESET_SETTINGS_SQL)
        yield await owner_env(env, database)


def _server_error(log_path: Path, event: str) -> EngineFailed:
    lines = log_path.read_bytes().splitlines()
    errors = b" ".join(line for line in lines if any(level in line for level in (b"ERROR", b"FATAL", b"PANIC")))
    if b"recovery ended before configured recovery target" in errors:
        reason = "the WAL archive has a gap or ends before it"
        return _TargetNotReached(f"the backups do not cover that time, because {reason}", hint=_TIME_HINT)
    return EngineFailed(f"the restored server {event}: {summarize(errors)}")


def _is_ready(pid_file: Path) -> bool:
    """Return whether a server accepts connections. `pg_ctl --wait` would already return during recovery."""
    with contextlib.suppress(FileNotFoundError):
        return pid_file.read_text().split()[-1:] == ["ready"]
    return False
