"""The times that an appliance's current and former repositories can restore. All functions are pure."""

from __future__ import annotations

from collections.abc import Sequence

from controller.model.resources import Appliance, BackupHistory, RecoveryWindow, format_time

UNCONFIRMED_WAL_S = 360.0
"""How far the WAL archive normally extends beyond the last time that the primary has confirmed."""


def windows_in(history: BackupHistory, until_at: float = 0) -> list[RecoveryWindow]:
    """Return the windows of one repository, oldest first. `until_at` ends the last one, if it is continuous."""
    windows = list(history.earlier_windows or ())
    first_at = next((backup.finished_at for backup in history.backups), 0)
    if not windows:  # Release 0.3.0 does not report where a gap starts.
        first_at = history.oldest_backup_at or first_at
    if first_at:
        windows.append(RecoveryWindow(history.repository, first_at, until_at if history.restorable_until_at else 0))
    return windows


def recovery_windows(appliance: Appliance, history: BackupHistory, *, has_primary: bool = True) -> list[RecoveryWindow]:
    """Return all windows, oldest first, given the current history. A former repository may have no recorded span."""
    former = list(appliance.former_windows or ())
    if appliance.former_repository and all(item.repository != appliance.former_repository for item in former):
        former.append(RecoveryWindow(appliance.former_repository, max((item.until_at for item in former), default=0)))
    return former + windows_in(history, 0 if has_primary else history.restorable_until_at + UNCONFIRMED_WAL_S)


def window_at(windows: Sequence[RecoveryWindow], target_at: float) -> RecoveryWindow | None:
    """Return the window that contains a time, or the newest one for 0."""
    window = next((item for item in reversed(windows) if not target_at or item.first_at <= target_at), None)
    return None if window and 0 < window.until_at < target_at else window


def describe_choice(windows: Sequence[RecoveryWindow], created_at: float, now_s: float) -> str:
    """Return the hint for a time outside these windows, for a resource that was created at `created_at`."""
    spans = [(max(item.first_at, created_at), min(item.until_at or now_s, now_s)) for item in windows]
    texts = [f"from {format_time(first + 1)} to {format_time(last)}" for first, last in spans if first <= last]
    return f"choose a time {', or '.join(texts)}" if texts else "no backup is left; a running server takes a new one"
