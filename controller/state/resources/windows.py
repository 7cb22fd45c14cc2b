"""The times that an appliance's current and former repositories can restore. All functions are pure."""

from __future__ import annotations

import math

from msgspec import UNSET

from controller.appliances.providers.registry import find_provider
from controller.model.resources import Appliance, ApplianceStatus, BackupHistory, RecoveryWindow, Resource
from controller.state.resources.reports import current_history
from controller.state.resources.restore_plan import DatabaseBackups

UNCONFIRMED_WAL_S = 360.0
"""How far the WAL archive normally extends beyond the last time that the primary has confirmed."""


def windows_in(history: BackupHistory, until_at: float = 0) -> list[RecoveryWindow]:
    """Return the windows of one repository, oldest first. `until_at` ends the last one, or is 0 for snapshots."""
    windows = list(history.earlier_windows or ())
    first_at = next((backup.finished_at for backup in history.backups), 0)
    if not windows:  # Release 0.3.0 does not report where a gap starts.
        first_at = history.oldest_backup_at or first_at
    if first_at:
        windows.append(RecoveryWindow(history.repository, first_at, until_at))
    return windows


def former_windows(appliance: Appliance) -> list[RecoveryWindow]:
    """Return the windows of the former repositories, oldest first. One of release 1.0.0 may have no recorded span."""
    former = list(appliance.former_windows or ())
    if appliance.former_repository and all(item.repository != appliance.former_repository for item in former):
        former.append(RecoveryWindow(appliance.former_repository, max((item.until_at for item in former), default=0)))
    return former


def ready_at(resource: Resource) -> float:
    """Return when a resource first had its data, or infinity."""
    if resource.ready_at is UNSET:
        return math.inf if resource.source and not resource.withheld_logins else resource.created_at
    return resource.ready_at or math.inf


def database_backups(
    resource: Resource, appliance: Appliance, status: ApplianceStatus, now_at: float
) -> DatabaseBackups:
    """Return what can be restored of a resource, according to its server's reports.

    A restore has a running primary archive its newest changes, so its window ends now.
    """
    history = current_history(appliance, status)
    is_replayed = bool(history.restorable_until_at) or find_provider(resource.provider).has_wal_positions
    confirmed_at = now_at if status.has_primary and not history.error else history.restorable_until_at
    unconfirmed_until_at = now_at if status.has_primary else confirmed_at + UNCONFIRMED_WAL_S
    # The first backup of a new server is taken before it is filled.
    snapshots = [item for item in history.backups if not resource.is_copy or item.finished_at >= ready_at(resource)]
    if not is_replayed and history.backups and not snapshots:
        history = BackupHistory()
    return DatabaseBackups(
        name=resource.name,
        provider=resource.provider,
        ready_at=ready_at(resource),
        windows=former_windows(appliance) + windows_in(history, confirmed_at if is_replayed else 0),
        snapshots=() if is_replayed else snapshots,
        unconfirmed_until_at=unconfirmed_until_at if history.backups else 0,
        has_newer_data=status.has_primary and not history.backups,
        problem="a fork has no backups" if appliance.is_disposable else "",
        is_cache=bool(resource.is_cache),
    )
