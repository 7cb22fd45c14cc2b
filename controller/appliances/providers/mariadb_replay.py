"""Fetch and replay MariaDB's binary logs in a one-off job. `mariadb_chain` defines the terms."""

from __future__ import annotations

import asyncio
import logging
import math
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from controller.appliances.providers.base import pipe_between
from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S, run_program
from controller.appliances.providers.mariadb_chain import LogBatch, LogName, LogSpan, batches_in, dumps_in, spans_in
from controller.appliances.providers.mariadb_events import alter_database_positions, find_all, opened_at, position_at
from controller.appliances.providers.mariadb_shipper import LOG_STATUS_SQL
from controller.appliances.providers.restic import ResticRepository, ResticSnapshot
from controller.appliances.providers.snapshots import newest_dump
from controller.model.errors import EngineFailed
from controller.model.resources import ApplianceConfig
from discovery import clock

log = logging.getLogger(__name__)

SHIPMENT_TIMEOUT_S = 180.0
_POLL_INTERVAL_S = 3.0
_NO_CONNECTION_ERROR = re.compile(r"ERROR 20\d\d ")
"""The client's own errors. A server that refuses a login replies with another number."""
_BINLOG_ARGS = ("mariadb-binlog", "--no-defaults", "--verify-binlog-checksum")

SqlRunner = Callable[[int], Awaitable[None]]
"""Runs the statements that it reads from a file descriptor, in a new session."""


async def wait_for_shipment(
    config: ApplianceConfig, restic: ResticRepository, query_source: Callable[[str], Awaitable[str]], target_at: float
) -> LogSpan:
    """Return the span for `target_at`, once it has all commits until then that a running source can still ship."""
    deadline_s, status = clock.monotonic_s() + SHIPMENT_TIMEOUT_S, ""
    while True:
        snapshots = await restic.snapshots()
        dump = newest_dump(config, dumps_in(snapshots), target_at)
        span = next(span for span in spans_in(snapshots) if dump in span.dumps)
        if not span.end.chain or span.has_gap or config.is_repository_retired or 0 < target_at <= span.until_at:
            return span
        try:
            status = status or await query_source(LOG_STATUS_SQL)
            name, gtid = status.split()
            open_log = LogName.parse(name)
            is_idle = any(batch.snapshot.tag("gtid") == gtid for batch in span.batches[-1:])
            if open_log.chain != span.end.chain or open_log < span.end or is_idle:
                return span
            reason = f"the server has not shipped binary log {span.end}"
        except EngineFailed as error:
            if _NO_CONNECTION_ERROR.search(error.message):
                log.warning("the server is unreachable, so the restore ends with its last shipped commit")
                return span
            reason = f"the server runs, but does not report its last commit: {error.message}"
        if clock.monotonic_s() > deadline_s:
            raise span.failure(reason, span.until_at)
        await asyncio.sleep(_POLL_INTERVAL_S)


@dataclass
class LogReplay:
    """The replay of `batches` on top of the dump `snapshot`. `target_at` is infinite for the newest state.

    A log records whole seconds. The replay ends before the first commit in the second of `target_at`.
    """

    span: LogSpan
    snapshot: ResticSnapshot
    batches: Sequence[LogBatch]
    directory: Path
    target_at: float
    _logs: list[Path] = field(default_factory=list)
    _position: int = 0

    async def download(self, restic: ResticRepository) -> None:
        """Download the batches into `directory`."""
        for batch in self.batches:
            try:
                try:
                    await restic.extract(batch.snapshot, self.directory)
                except EngineFailed:  # The server may just have replaced or repacked it.
                    newer = (item for item in batches_in(await restic.snapshots()) if item.first == batch.first)
                    await restic.extract([batch, *newer][-1].snapshot, self.directory)
            except EngineFailed as error:
                works_at = max((item.until_at for item in self.span.batches if item.last < batch.last), default=0)
                reason = f"binary logs {batch.first} to {batch.last} are unreadable: {error.message}"
                raise self.span.failure(reason, works_at) from error

    def find_start(self, dump: Path) -> None:
        """Select the logs from the dump's position to the target, and check that none is missing. Blocks."""
        last = self.batches[-1].last
        pattern = rf"\n-- CHANGE MASTER TO MASTER_LOG_FILE='{last.chain}\.(\d+)', MASTER_LOG_POS=(\d+);"
        if not (positions := find_all(pattern.encode(), dump)):
            raise EngineFailed(f"backup {self.snapshot.backup.id} lacks its position in the binary log")
        first_number, self._position = map(int, positions[0])
        for number in range(first_number, last.number + 1):
            path = self.directory / str(LogName(last.chain, number))
            if not path.exists():
                works_at = opened_at(self._logs[-1]) if self._logs else 0
                raise self.span.failure(f"the backups have a gap: binary log {path.name} is missing", works_at)
            if opened_at(path) + 1 > self.target_at:
                break
            self._logs.append(path)

    def logins(self) -> set[str]:
        """Return the logins that the logs name. Blocks.

        The replay fails unless a view's definer exists, and every login that has changed its own password or role.
        A read-only login can do that too.
        """
        prefix = rb"(?:DEFINER=`|SET PASSWORD FOR '|SET DEFAULT ROLE 'NONE' FOR ')"
        pattern = prefix + rb"((?:reader_)?db_[a-z0-9_]{1,60})[`']@[`']%"
        return {name.decode() for path in self._logs for (name,) in find_all(pattern, path)}

    async def run(self, run_sql: SqlRunner, run_sql_in_database: SqlRunner) -> None:
        """Pass the logs' statements to the functions. The second one first selects the app's database."""
        # A session can set its own clock, so the times of commits decide only within the last log.
        for logs, is_last in ((self._logs[:-1], False), (self._logs[-1:], True)):
            if not logs:
                continue
            start_position = self._position if logs[0] == self._logs[0] else None
            stop_position = None
            if is_last and self.target_at < math.inf:
                await self._raise_if_damaged(logs)
                stop_position = await asyncio.to_thread(position_at, logs[0], int(self.target_at))
            try:
                for session in await asyncio.to_thread(_split_into_sessions, logs, start_position, stop_position):
                    decode = partial(_decode, session.logs, session.options())
                    await pipe_between(decode, run_sql_in_database if session.needs_database else run_sql)
            except EngineFailed as error:
                await self._raise_if_damaged(logs)
                reason = f"failed to replay binary logs {logs[0].name} to {logs[-1].name}: {error.message}"
                raise self.span.failure(
                    reason, max(opened_at(logs[0]), self.snapshot.backup.finished_at + 1)
                ) from error

    def check_marker(self, marker: str) -> None:
        """Raise unless a replay to the end has reached the marker that was written for the last shipment."""
        batch = self.batches[-1]
        is_after_dump = batch.until_at > self.snapshot.backup.finished_at
        if self.target_at == math.inf and is_after_dump and batch.snapshot.tag("marker") not in ("", marker):
            raise EngineFailed(f"binary log {batch.last} lacks the marker that was written just before its shipment")

    async def _raise_if_damaged(self, logs: Sequence[Path]) -> None:
        for path in logs:
            try:
                await _decode([path], ["--result-file=/dev/null"], None)
            except EngineFailed as error:
                reason = f"binary log {path.name} is damaged: {error.message}"
                raise self.span.failure(reason, opened_at(path)) from error


@dataclass
class _ReplaySession:
    """The part of the logs that one client session runs. The positions are in its first and in its last log."""

    logs: list[Path]
    start_position: int | None
    stop_position: int | None = None
    needs_database: bool = False

    def options(self) -> list[str]:
        positions = {"--start-position": self.start_position, "--stop-position": self.stop_position}
        return [f"{option}={position}" for option, position in positions.items() if position is not None]


def _split_into_sessions(
    logs: Sequence[Path], start_position: int | None, stop_position: int | None
) -> list[_ReplaySession]:
    """Start a new session at each `ALTER DATABASE`. Blocks.

    That statement may omit the name, as it does in every load of a dump. mariadb-binlog prints no `USE` before it, so
    it fails unless its session has selected the database. Selecting it once is not enough, because a load first drops
    the database, which deselects it. Other sessions select none, because it may not exist where they start.
    """
    sessions = [_ReplaySession([], start_position)]
    for path in logs:
        sessions[-1].logs.append(path)
        for position in alter_database_positions(path):
            is_before_start = path == logs[0] and start_position is not None and position < start_position
            is_after_stop = path == logs[-1] and stop_position is not None and position >= stop_position
            if not (is_before_start or is_after_stop):
                sessions[-1].stop_position = position
                sessions.append(_ReplaySession([path], position, needs_database=True))
    sessions[-1].stop_position = stop_position
    return sessions


async def _decode(logs: Sequence[Path], options: Sequence[str], output_fd: int | None) -> None:
    args = [*_BINLOG_ARGS, *options, *map(str, logs)]
    await run_program(args, stdout=output_fd, timeout_s=TRANSFER_TIMEOUT_S)
