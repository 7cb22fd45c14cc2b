"""Fetch and replay MariaDB's binary logs in a one-off job. `mariadb_chain` defines the terms."""

from __future__ import annotations

import asyncio
import logging
import math
import mmap
import re
import struct
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from controller.appliances.providers.base import pipe_between
from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S, run_program
from controller.appliances.providers.mariadb_chain import LogBatch, LogName, LogSpan, batches_in, dumps_in, spans_in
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
_MAGIC_BYTES, _HEADER_BYTES = 4, 19
_QUERY_EVENT, _XID_EVENT, _GTID_EVENT = 2, 16, 162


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
        if not (positions := _find_all(pattern.encode(), dump)):
            raise EngineFailed(f"backup {self.snapshot.backup.id} lacks its position in the binary log")
        first_number, self._position = map(int, positions[0])
        for number in range(first_number, last.number + 1):
            path = self.directory / str(LogName(last.chain, number))
            if not path.exists():
                works_at = _opened_at(self._logs[-1]) if self._logs else 0
                raise self.span.failure(f"the backups have a gap: binary log {path.name} is missing", works_at)
            if _opened_at(path) + 1 > self.target_at:
                break
            self._logs.append(path)

    def definers(self) -> set[str]:
        """Return the logins that the logs name as definers. Views work only if theirs exist. Blocks."""
        pattern = rb"DEFINER=`(db_[a-z0-9_]+)`@`%`"
        return {name.decode() for path in self._logs for (name,) in _find_all(pattern, path)}

    async def run(self, run_sql: Callable[[int], Awaitable[None]]) -> None:
        """Pass the logs' statements to `run_sql`, which reads them from a file descriptor."""
        # A session can set its own clock, so the times of commits decide only within the last log.
        for logs, is_last in ((self._logs[:-1], False), (self._logs[-1:], True)):
            options = [f"--start-position={self._position}"] if logs[:1] == self._logs[:1] else []
            if is_last and logs and self.target_at < math.inf:
                await self._raise_if_damaged(logs)
                stop_position = await asyncio.to_thread(_position_at, logs[0], int(self.target_at))
                options.append(f"--stop-position={stop_position}")
            try:
                if logs:
                    await pipe_between(partial(_decode, logs, options), run_sql)
            except EngineFailed as error:
                await self._raise_if_damaged(logs)
                reason = f"failed to replay binary logs {logs[0].name} to {logs[-1].name}: {error.message}"
                raise EngineFailed(reason, hint="choose an earlier time") from error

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
                raise self.span.failure(reason, _opened_at(path)) from error


async def _decode(logs: Sequence[Path], options: Sequence[str], output_fd: int | None) -> None:
    args = [*_BINLOG_ARGS, *options, *map(str, logs)]
    await run_program(args, stdout=output_fd, timeout_s=TRANSFER_TIMEOUT_S)


def _position_at(path: Path, time_at: int) -> int:
    """Return the position of the first transaction that ended at or after a time, or else the size of the log.

    `--stop-datetime` uses the start time of DDL, and can stop between the two halves of `CREATE TABLE ... SELECT`.
    The format is in "Binlog Event Header" and "QUERY_EVENT" in MariaDB's replication protocol.
    """
    with _map(path) as events:
        position = transaction_start = _MAGIC_BYTES
        while position + _HEADER_BYTES + 8 <= len(events):
            event_at, kind, size_bytes, duration_s = struct.unpack_from("<IB4xI10xi", events, position)
            if size_bytes < _HEADER_BYTES:  # A crash can leave zeros.
                break
            if kind == _GTID_EVENT:
                transaction_start = position
            ended_at = event_at + duration_s if kind == _QUERY_EVENT else event_at
            if kind in (_QUERY_EVENT, _XID_EVENT) and ended_at >= time_at:
                return transaction_start
            position += size_bytes
        return len(events)


def _opened_at(path: Path) -> int:
    """Return the time of a log's first event."""
    with path.open("rb") as file:
        return int.from_bytes(file.read(_MAGIC_BYTES + 4)[_MAGIC_BYTES:], "little")


def _find_all(pattern: bytes, path: Path) -> list[tuple[bytes, ...]]:
    with _map(path) as text:
        return [match.groups() for match in re.finditer(pattern, text)]


def _map(path: Path) -> mmap.mmap:
    with path.open("rb") as file:
        return mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
