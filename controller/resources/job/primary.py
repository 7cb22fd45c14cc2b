"""The primary's tasks: announce itself to the routers, manage the databases and take backups."""

from __future__ import annotations

import asyncio
import logging

import msgspec
from msgspec.structs import replace

from controller.model.resources import (
    ApplianceConfig,
    BackupHistory,
    DatabaseStatus,
    RepositoryAccess,
    database_digest,
)
from controller.resources import store_keys
from controller.resources.providers.base import LocalMember, Provider, ServerProvider
from discovery.types import Put
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from router.client import primary_key

log = logging.getLogger(__name__)
NIGHTLY_BACKUP_OFFSET_S = 3 * 3600
"""Backups are due at 03:00 UTC."""
HISTORY_INTERVAL_S = 300.0
RETRY_DELAY_S, BACKUP_RETRY_DELAY_MAX_S = 2.0, 300.0


def is_backup_due(history: BackupHistory, now_s: float) -> bool:
    """Return whether there is no backup since the last 03:00 UTC. A backup dated in the future does not count."""
    nights = {(backup.finished_at - NIGHTLY_BACKUP_OFFSET_S) // 86400 for backup in history.backups}
    return (now_s - NIGHTLY_BACKUP_OFFSET_S) // 86400 not in nights


class PrimaryTasks:
    """The tasks that run for as long as a member is the primary."""

    def __init__(self, member: LocalMember, provider: ServerProvider, job_id: str) -> None:
        self._member = member
        self._provider = provider
        self._job_id = job_id.encode()
        self._prefix = store_keys.appliance_prefix(member.config.id)

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._announce(), name="announce")
            group.create_task(self._apply_databases(), name="databases")
            if isinstance(self._provider, Provider):
                group.create_task(self._backup_loop(self._provider), name="backups")

    async def _announce(self) -> None:
        """Keep this job's ID in the key that the routers watch."""
        store, key = self._member.store, primary_key(self._member.config.name)
        value = None
        async for event in store.watch(key):
            value = value if event.is_current else event.value
            while value != self._job_id:
                try:
                    if (await store.txn(self._member.primary_guards, [Put(key, self._job_id)])).succeeded:
                        value = self._job_id
                        break
                except ServiceError as error:
                    log.warning("failed to announce the primary: %s", error.message)
                await asyncio.sleep(0.2)

    async def _apply_databases(self) -> None:
        member, statuses = self._member, dict[str, DatabaseStatus]()
        published = None
        while True:
            version, databases = member.notifier.version, member.config.databases
            statuses = {database.name: statuses.get(database.name, DatabaseStatus()) for database in databases}
            for database in databases:
                if statuses[database.name].digest == (digest := database_digest(database)):
                    continue
                try:
                    await self._provider.ensure_database(member, database)
                    statuses[database.name] = DatabaseStatus(digest=digest)
                except ServiceError as error:
                    log.warning("failed to set up database %s: %s", database.name, error.message)
                    statuses[database.name] = replace(statuses[database.name], error=error.message)
            if statuses != published and await self._publish("databases", statuses):
                published = dict(statuses)
            is_done = statuses == published and not any(status.error for status in statuses.values())
            await member.notifier.wait(version, HISTORY_INTERVAL_S if is_done else RETRY_DELAY_S)

    async def _backup_loop(self, provider: Provider) -> None:
        member, history, retry_delay_s = self._member, await self._stored_history(), RETRY_DELAY_S
        while True:
            config, delay_s = member.config, HISTORY_INTERVAL_S
            if config.repository is not None:
                history = await self._back_up_if_due(provider, config, config.repository, history)
                if not await self._publish("backups", history) or history.error:
                    delay_s, retry_delay_s = retry_delay_s, min(2 * retry_delay_s, BACKUP_RETRY_DELAY_MAX_S)
                else:
                    retry_delay_s = RETRY_DELAY_S
            served = (config.repository, config.backup_request)
            await member.notifier.wait_until(
                lambda served=served: (member.config.repository, member.config.backup_request) != served,  # type: ignore[misc]
                delay_s,
            )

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
        except ServiceError as error:
            log.warning("failed to back up: %s", error.message)
            destination = f" (the destination is the S3 bucket {repository.bucket.url})" if repository.bucket else ""
            history = replace(history, error=error.message + destination)
        except (OSError, ValueError, msgspec.MsgspecError) as error:  # Raising would stop the server.
            log.exception("failed to back up")
            history = replace(history, error=str(error))
        return replace(
            history, repository=repository.name, request=config.backup_request, is_request_failed=is_requested
        )

    async def _stored_history(self) -> BackupHistory:
        while True:
            try:
                item = await self._member.store.get(self._prefix + "backups")
                return msgspec.json.decode(item.value, type=BackupHistory) if item else BackupHistory()
            except ServiceError:
                await asyncio.sleep(RETRY_DELAY_S)

    async def _publish(self, name: str, report: object) -> bool:
        try:
            write = Put(self._prefix + name, msgspec.json.encode(report))
            return (await self._member.store.txn(self._member.primary_guards, [write])).succeeded
        except ServiceError as error:
            log.warning("failed to publish the state of the %s: %s", name, error.message)
            return False
