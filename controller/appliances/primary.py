"""The primary's tasks: announce itself to the nodes, manage the databases and take backups."""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.base import URGENT_BACKOFF, LocalMember, Provider, ServerProvider
from controller.appliances.providers.snapshots import SnapshotProvider
from controller.model.resources import (
    HOURLY_BACKUP_KIND,
    ApplianceConfig,
    BackupHistory,
    DatabaseStatus,
    RepositoryAccess,
    database_digest,
)
from controller.model.restore_points import PositionRequest
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table, Transaction, transact
from discovery.wire.errors import ServiceError
from hostd.tables import PRIMARIES

log = logging.getLogger(__name__)
T = TypeVar("T")
NIGHTLY_BACKUP_OFFSET_S = 3 * 3600
"""Backups are due at 03:00 UTC."""
HISTORY_INTERVAL_S = 300.0
RETRY_DELAY_S, BACKUP_RETRY_DELAY_MAX_S = 2.0, 300.0
_BACKUP_BACKOFF = Backoff(RETRY_DELAY_S, BACKUP_RETRY_DELAY_MAX_S)


def is_backup_due(history: BackupHistory, now_s: float) -> bool:
    """Return whether there is no backup since the last 03:00 UTC. A backup dated in the future does not count."""
    nights = {
        (backup.finished_at - NIGHTLY_BACKUP_OFFSET_S) // 86400
        for backup in history.backups
        if backup.kind != HOURLY_BACKUP_KIND
    }
    return (now_s - NIGHTLY_BACKUP_OFFSET_S) // 86400 not in nights


def is_hourly_backup_due(history: BackupHistory, now_s: float) -> bool:
    """Return whether the newest backup would be more than an hour old at the next check."""
    return not any(abs(now_s - backup.finished_at) < 3600 - HISTORY_INTERVAL_S for backup in history.backups)


class PrimaryTasks:
    """The tasks that run for as long as a member is the primary."""

    def __init__(
        self, member: LocalMember, provider: ServerProvider, job_id: str, statuses: Mapping[str, DatabaseStatus] = {}
    ) -> None:
        self._member = member
        self._provider = provider
        self._job_id = job_id
        self.statuses = dict(statuses)
        self._has_owner_logins = member.config.has_owner_logins
        self._history: BackupHistory | None = None
        self._served_request: tuple[RepositoryAccess | None, str] | None = None
        self._backup_retry_delay_s = RETRY_DELAY_S
        self._next_backup_check_s = -math.inf

    def idle_duration_s(self) -> float:
        """Return how long the tasks have nothing to do, unless the configuration changes. It is 0 while they work."""
        config = self._member.config
        if self.statuses != {item.name: DatabaseStatus(digest=database_digest(item)) for item in config.databases}:
            return 0
        if not isinstance(self._provider, Provider):
            return math.inf
        is_served = self._served_request == (config.repository, config.backup_request)
        return max(0, self._next_backup_check_s - clock.monotonic_s()) if is_served else 0

    def start(self, supervisor: Supervisor) -> None:
        """Start the tasks. The nodes watch the key in which the announcement keeps this job's ID."""
        member = self._member
        own_key = dataclasses.replace(PRIMARIES, prefix=PRIMARIES.key(f"{member.config.name}/job"))
        announce = partial(self._publish, own_key, "", self._job_id)
        announcement = supervisor.loop("announcement", announce, backoff=URGENT_BACKOFF)
        Informers(member.store, supervisor).of(own_key).subscribe(announcement.wake)
        member.loop(supervisor, "databases", self._apply_databases)
        if isinstance(self._provider, Provider):
            self._backups = supervisor.loop("backups", partial(self._back_up, self._provider), backoff=_BACKUP_BACKOFF)
            self._member.wake_backups = self._backups.wake
            member.notifier.subscribers.add(supervisor, self._wake_backups_on_request)
            if self._provider.has_wal_positions:
                prefix = tables.POSITION_REQUESTS.key(f"{member.config.id}/positions/")
                requests = dataclasses.replace(tables.POSITION_REQUESTS, prefix=prefix, name_pattern="")
                answers = supervisor.queue("restore points", partial(self._answer, self._provider, requests))
                Informers(member.store, supervisor).of(requests).subscribe(answers.add)

    async def _answer(self, provider: Provider, requests: Table[PositionRequest], name: str) -> None:
        """Answer a request for the WAL position, unless it has been withdrawn or replaced in the meantime."""
        member, request = self._member, None
        with suppress(RecordUnreadable):  # The next request replaces it.
            request = await requests.get(member.store, name)
        if request is None or request.is_answered:
            return
        answer = replace(request, error="the server does not have the database")
        if any(database.name == request.database for database in member.config.databases):
            try:
                position, size_bytes = await provider.mark_position(member, request.database)
                if request.archives:
                    await self._confirm_archive(provider)
                answer = replace(request, position=position, size_bytes=size_bytes)
            except ServiceError as error:
                answer = replace(request, error=error.message)

        async def write(transaction: Transaction) -> None:
            if await transaction.get(requests, name) == request:
                await transaction.put(requests, name, answer)
                transaction.require(*member.primary_guards)

        await transact(member.store, write)

    async def _confirm_archive(self, provider: Provider) -> None:
        """Extend the reported window to now. Raises `EngineFailed`."""
        confirmed_at = clock.now_s()
        await provider.confirm_archive(self._member)
        if self._history and self._history.restorable_until_at:
            self._history = replace(self._history, restorable_until_at=confirmed_at)
            stored = replace(self._history, earlier_windows=msgspec.UNSET)
            await self._publish(tables.BACKUP_HISTORIES, f"{self._member.config.id}/backups", stored)

    async def _apply_databases(self) -> float:
        databases = self._member.config.databases
        if self._has_owner_logins != self._member.config.has_owner_logins:
            self._has_owner_logins, self.statuses = self._member.config.has_owner_logins, {}
        self.statuses = statuses = {item.name: self.statuses.get(item.name, DatabaseStatus()) for item in databases}
        for database in databases:
            if statuses[database.name].digest == (digest := database_digest(database)):
                continue
            try:
                await self._provider.ensure_database(self._member, database)
                statuses[database.name] = DatabaseStatus(digest=digest)
            except ServiceError as error:
                log.warning("failed to set up database %s: %s", database.name, error.message)
                statuses[database.name] = replace(statuses[database.name], error=error.message)
        await self._publish_statuses()
        return RETRY_DELAY_S if any(status.error for status in statuses.values()) else HISTORY_INTERVAL_S

    async def _publish_statuses(self) -> None:
        member, has_records = self._member, self._member.has_database_records
        prefix = f"{member.config.id}/database_reports/"
        reports = {prefix + name: status for name, status in self.statuses.items() if has_records}
        stored = await tables.DATABASE_REPORTS.list(member.store, prefix)
        for name in sorted({*reports, *stored.readable, *stored.unreadable}):
            if name in stored.unreadable or reports.get(name) != stored.readable.get(name):
                await self._publish(tables.DATABASE_REPORTS, name, reports.get(name))
        combined = None if has_records else self.statuses
        await self._publish(tables.DATABASE_STATUSES, f"{member.config.id}/databases", combined)

    def _wake_backups_on_request(self) -> None:
        if (self._member.config.repository, self._member.config.backup_request) != self._served_request:
            self._backups.wake()

    async def _back_up(self, provider: Provider) -> float | None:
        config, name = self._member.config, f"{self._member.config.id}/backups"
        self._served_request = (config.repository, config.backup_request)
        self._next_backup_check_s = math.inf if config.repository is None else -math.inf
        if config.repository is None:
            return None
        if self._history is None:
            with suppress(RecordUnreadable):  # The repository has the backups. At worst, a request is served twice.
                self._history = await tables.BACKUP_HISTORIES.get(self._member.store, name)
        self._history = await self._back_up_if_due(
            provider, config, config.repository, self._history or BackupHistory()
        )
        windows = list(self._history.earlier_windows or ())
        await self._publish(tables.BACKUP_WINDOWS, f"{config.id}/windows", windows or None)
        await self._publish(tables.BACKUP_HISTORIES, name, replace(self._history, earlier_windows=msgspec.UNSET))
        if not self._history.error:
            self._backup_retry_delay_s = RETRY_DELAY_S
            self._next_backup_check_s = clock.monotonic_s() + HISTORY_INTERVAL_S
            return HISTORY_INTERVAL_S
        delay_s = self._backup_retry_delay_s
        self._backup_retry_delay_s = min(2 * delay_s, BACKUP_RETRY_DELAY_MAX_S)
        return delay_s

    async def _back_up_if_due(
        self, provider: Provider, config: ApplianceConfig, repository: RepositoryAccess, last: BackupHistory
    ) -> BackupHistory:
        history = last if last.repository == repository.name else BackupHistory()
        is_requested = last.is_request_failed or last.request != config.backup_request
        try:
            history = await provider.backup_history(self._member, repository)
            if is_requested or is_backup_due(history, clock.now_s()):
                log.info("taking a backup")
                is_full = is_requested or config.needs_full_backup or not history.backups
                await provider.back_up(self._member, repository, is_full=is_full)
                is_requested = False
                history = await provider.backup_history(self._member, repository)
            elif (
                isinstance(provider, SnapshotProvider)
                and provider.needs_hourly_dumps(repository)
                and is_hourly_backup_due(history, clock.now_s())
            ):
                await provider.store_dump(self._member, repository, kind=HOURLY_BACKUP_KIND)
                history = await provider.backup_history(self._member, repository)
        except ServiceError as error:
            log.warning("failed to back up: %s", error.message)
            destination = f" (the destination is the S3 bucket {repository.bucket.url})" if repository.bucket else ""
            history = replace(history, error=error.message + destination)
        except (OSError, ValueError, msgspec.MsgspecError) as error:  # The user who waits for it must see this.
            log.exception("failed to back up")
            history = replace(history, error=str(error))
        return replace(
            history, repository=repository.name, request=config.backup_request, is_request_failed=is_requested
        )

    async def _publish(self, table: Table[T], name: str, record: T | None) -> None:
        """Write or delete a record if it differs. That raises `TransactionFailed` unless this member is the primary."""

        async def write(transaction: Transaction) -> None:
            if record is not None:
                is_changed = await transaction.put(table, name, record)
            elif is_changed := await transaction.exists(table, name):
                transaction.delete(table, name)
            if is_changed:  # An idle primary only reads.
                transaction.require(*self._member.primary_guards)

        await transact(self._member.store, write)
