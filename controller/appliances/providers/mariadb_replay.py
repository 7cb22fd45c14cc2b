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
from controller.appliances.providers.mariadb_events import find_all, opened_at, position_at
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
        """Return the logins that the logs name. A view's definer and that of `SET PASSWORD` must exist. Blocks."""
        pattern = rb"(?:DEFINER=`|SET PASSWORD FOR ')(db_[a-z0-9_]{1,60})[`']@[`']%"
        return {name.decode() for path in self._logs for (name,) in find_all(pattern, path)}

    async def run(self, run_sql: Callable[[int], Awaitable[None]]) -> None:
        """Pass the logs' statements to `run_sql`, which reads them from a file descriptor."""
        # A session can set its own clock, so the times of commits decide only within the last log.
        for logs, is_last in ((self._logs[:-1], False), (self._logs[-1:], True)):
            options = [f"--start-position={self._position}"] if logs[:1] == self._logs[:1] else []
            if is_last and logs and self.target_at < math.inf:
                await self._raise_if_damaged(logs)
                stop_position = await asyncio.to_thread(position_at, logs[0], int(self.target_at))
                options.append(f"--stop-position={stop_position}")
            try:
                if logs:
                    await pipe_between(partial(_decode, logs, options), run_sql)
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


async def _decode(logs: Sequence[Path], options: Sequence[str], output_fd: int | None) -> None:
    args = [*_BINLOG_ARGS, *options, *map(str, logs)]
    await run_program(args, stdout=output_fd, timeout_s=TRANSFER_TIMEOUT_S)
