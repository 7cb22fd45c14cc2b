"""Ship MariaDB's binary logs to its repository. `mariadb_chain` defines the terms.

A shipment closes the open log, and stores all local logs as one batch. restic uploads only the new ones, and the batch
replaces the previous one. The local logs are deleted once they are many or large, which starts the next batch. A week
of constant writes therefore leaves one snapshot per hour, and a lost or repeated shipment needs no bookkeeping.

A statement that would give other values in a replay is never shipped. The chain gets a gap there, and a dump follows.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import secrets
import shutil
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import msgspec

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.mariadb_chain import LOG_KIND, LogName
from controller.appliances.providers.mariadb_events import LogEvent, first_unreplayable
from controller.appliances.providers.restic import ResticRepository
from controller.model.errors import EngineFailed
from controller.model.resources import RepositoryAccess
from discovery import clock
from discovery.wire.errors import ServiceError
from hostd.types.limits import MIB

log = logging.getLogger(__name__)

SHIP_INTERVAL_S, CHECK_INTERVAL_S = 30.0, 5.0
"""The first leaves half of the promised minute for the upload."""
BATCH_LOGS_MAX = 120
LOG_STATUS_SQL = """
SELECT variable_value, CONCAT('gtid-', @@gtid_binlog_pos) FROM information_schema.session_status
WHERE variable_name = 'BINLOG_SNAPSHOT_FILE'
"""
"""Selects the open log and the last commit. It needs no privilege."""
READ_MARKER_SQL = "SELECT value FROM flynn_probe.probe WHERE id = 3"
_WRITE_MARKER_SQL = "SET binlog_format = STATEMENT; REPLACE INTO flynn_probe.probe VALUES (3, {})"
"""As a statement, it can be replayed on an empty table."""
_LAST_SHIPMENT_TIMEOUT_S = 30.0


class LogShipment(msgspec.Struct, frozen=True):
    """Where the last shipment went, its last commit, and the log after it."""

    destination: str
    gtid: str
    next_log: LogName


def log_options(member: LocalMember) -> list[str]:
    """Return the server's options for the log. The server itself deletes the oldest logs if they are not shipped."""
    directory, limit_bytes = member.data_dir / "binlog", log_limit_bytes(member)
    directory.mkdir(mode=0o700, exist_ok=True)
    chain = next((path.stem for path in directory.glob("*.index")), secrets.token_hex(8))
    return [
        f"--log-bin={directory / chain}",
        "--binlog-format=ROW",
        "--binlog-annotate-row-events=OFF",
        "--sync-binlog=1",
        "--log-bin-trust-function-creators=ON",  # Otherwise only an administrator can create triggers and functions.
        f"--max-binlog-size={min(limit_bytes // 8, 256 * MIB)}",
        f"--max-binlog-total-size={limit_bytes}",
        "--slave-connections-needed-for-purge=0",
    ]


def log_limit_bytes(member: LocalMember) -> int:
    """Return how much of the volume the logs may fill."""
    return member.config.volume_bytes // 4


def logs_in(directory: Path) -> list[LogName]:
    """Return the logs in a directory, oldest first."""
    return sorted(LogName.parse(path.name) for path in directory.iterdir() if path.suffix[1:].isdigit())


class LogShipper:
    """The shipments of one server. `query` runs SQL as its administrator."""

    def __init__(
        self,
        member: LocalMember,
        query: Callable[[str], Awaitable[str]],
        open_repository: Callable[[RepositoryAccess], ResticRepository],
    ) -> None:
        self._member, self._query, self._open_repository = member, query, open_repository
        self._directory = member.data_dir / "binlog"
        self._state_file = member.run_dir / "shipment.json"  # It outlasts an idle period of the agent.
        self._lock = asyncio.Lock()
        self._repository = member.config.repository
        self._attempted_s = -math.inf
        self._last_replayable_log = LogName("", 0)
        self.shipment: LogShipment | None = None
        if member.resumed_server:
            with contextlib.suppress(FileNotFoundError):
                self.shipment = msgspec.json.decode(self._state_file.read_bytes(), type=LogShipment)

    @property
    def oldest_log(self) -> LogName:
        """The oldest log that can still be shipped."""
        return logs_in(self._directory)[0]

    def idle_probe_sql(self) -> str | None:
        """Return a query that has a row after the next commit, or `None` if there was a shipment a moment ago."""
        if not self.shipment or self._lock.locked() or clock.monotonic_s() - self._attempted_s < 2 * SHIP_INTERVAL_S:
            return None
        self._state_file.write_bytes(msgspec.json.encode(self.shipment))
        return f"SELECT 'commit' FROM DUAL WHERE CONCAT('gtid-', @@gtid_binlog_pos) <> '{self.shipment.gtid}'"  # noqa: S608

    async def status(self) -> tuple[LogName, str]:
        """Return the open log and the last commit."""
        name, gtid = (await self._query(LOG_STATUS_SQL)).split()
        return LogName.parse(name), gtid

    async def reconcile(self) -> float:
        """Ship if it is time to, and return the seconds until the next check. The backup history reports failures."""
        repository = self._member.config.repository
        if repository and clock.monotonic_s() - self._attempted_s >= SHIP_INTERVAL_S:
            try:
                await self.ship(repository)
            except ServiceError as error:
                log.warning("failed to ship the binary log: %s", error.message)
        remaining_s = self._attempted_s + SHIP_INTERVAL_S - clock.monotonic_s()
        return remaining_s if remaining_s > 0 else CHECK_INTERVAL_S

    async def initialize(self, repository: RepositoryAccess) -> None:
        """Create the repository if necessary. A dump and a shipment must not both try to."""
        async with self._lock:
            await self._open_repository(repository).prepare()

    async def ship(self, repository: RepositoryAccess, *, is_forced: bool = False) -> None:
        """Store every commit so far. Unless `is_forced`, this does nothing if they are stored already."""
        async with self._lock:
            former, self._repository = self._repository, repository
            if former and former.name != repository.name:
                with contextlib.suppress(ServiceError):  # Extend its window to now, if it is reachable.
                    await self._ship(former)
            _, gtid = await self.status()
            last = self.shipment
            if is_forced or not last or (last.destination, last.gtid) != (_destination(repository), gtid):
                await self._ship(repository)

    async def ship_after_shutdown(self) -> None:
        """Store the last log of a server that has stopped. If that fails, its next start does."""
        if repository := self._member.config.repository:
            try:
                async with asyncio.timeout(_LAST_SHIPMENT_TIMEOUT_S), self._lock:
                    logs = logs_in(self._directory)
                    if not await self._store_until_unreplayable(repository, logs):
                        await self._store(repository, logs, {"until": str(clock.now_s())})
            except (ServiceError, OSError) as error:
                log.warning("failed to ship the last binary log: %s", str(error) or "timed out")

    async def _ship(self, repository: RepositoryAccess) -> None:
        self._attempted_s = clock.monotonic_s()
        last, self.shipment = self.shipment, None
        if not last or last.destination != _destination(repository):
            await self._open_repository(repository).prepare()
        until_at, marker = clock.now_s(), str(secrets.randbits(63))
        output = await self._query(f"{_WRITE_MARKER_SQL.format(marker)};{LOG_STATUS_SQL};FLUSH BINARY LOGS")
        _, gtid = output.split()
        open_log, _ = await self.status()
        logs = [name for name in logs_in(self._directory) if name < open_log]
        if await self._store_until_unreplayable(repository, logs):
            log.warning("an ALTER TABLE has a default with random values, so a new backup is needed")
            open_log, _ = await self.status()
            await self._query(f"RESET MASTER TO {open_log.next.number}")  # The skipped number is the gap.
            self._member.wake_backups()
            await self._ship(repository)
            return
        size_bytes = await self._store(repository, logs, {"until": str(until_at), "gtid": gtid, "marker": marker})
        self.shipment = LogShipment(_destination(repository), gtid, open_log)
        if len(logs) >= BATCH_LOGS_MAX or size_bytes >= log_limit_bytes(self._member) // 8:
            await self._query(f"PURGE BINARY LOGS TO '{open_log}'")

    async def _store_until_unreplayable(self, repository: RepositoryAccess, logs: Sequence[LogName]) -> bool:
        """If a statement cannot be replayed, store the commits before it and return true."""
        for index, name in enumerate(logs):
            if name > self._last_replayable_log:
                try:
                    event = await asyncio.to_thread(first_unreplayable, self._directory / str(name))
                except (OSError, ValueError) as error:
                    raise EngineFailed(f"failed to read the binary log: {error}") from error
                if event:
                    tags = {"until": str(min(event.ended_at, clock.now_s()))}
                    await self._store(repository, logs[: index + 1], tags, before=event)
                    return True
                self._last_replayable_log = name
        return False

    async def _store(
        self,
        repository: RepositoryAccess,
        logs: Sequence[LogName],
        tags: dict[str, str],
        before: LogEvent | None = None,
    ) -> int:
        """Store closed logs as a batch, and return their size. Links keep those that the server deletes meanwhile."""
        batch = self._member.data_dir / "binlog-batch"
        shutil.rmtree(batch, ignore_errors=True)
        try:
            if not logs:  # One transaction exceeded the limit.
                raise EngineFailed("the binary log was deleted before it was shipped")
            batch.mkdir()
            for name in map(str, logs[:-1] if before else logs):
                (batch / name).hardlink_to(self._directory / name)
            if before:
                copy = await asyncio.to_thread(shutil.copy, self._directory / str(logs[-1]), batch)
                os.truncate(copy, before.transaction_position)
            tags = {**tags, "kind": LOG_KIND, "first": str(logs[0]), "last": str(logs[-1])}
            await self._open_repository(repository).add_directory(batch, tags)
            return sum(path.stat().st_size for path in batch.iterdir())
        except OSError as error:
            raise EngineFailed(f"failed to read the binary log: {error.strerror}") from error
        finally:
            shutil.rmtree(batch, ignore_errors=True)


def _destination(repository: RepositoryAccess) -> str:
    return f"{repository.name}/{repository.key_directory}"
