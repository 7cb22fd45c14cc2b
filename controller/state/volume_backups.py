"""Interpret the records of volume backups, and describe them for users and `hostd doctor`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec import UNSET

from controller.model.endpoints.volumes import REQUEST_VOLUME_BACKUP, REQUEST_VOLUME_VERIFICATION
from controller.model.releases import ProcessType
from controller.model.remedies import remedy_with_call
from controller.model.resources import VolumeBackupPolicy, format_time
from controller.model.volume_backups import (
    CompletedRestore,
    VolumeBackupReport,
    VolumeBackupState,
    VolumeBackupStatus,
    VolumeRunKind,
)
from controller.model.volumes import NodeState
from discovery.text import in_largest_unit
from discovery.wire.errors import Remedy
from hostd.types.conditions import Condition
from hostd.types.volumes import BUILD_CACHE_VOLUME, parse_volume_name

CLOCK_SKEW_S = 60.0
DEFAULT_INTERVAL_S = 3600.0
RESTORE_NOTICE_PERIOD_S = 86400.0
"""How long a restore is still reported if no replaced copy is left on a member of the cluster."""
_UNIT_NAMES = {"d": "day", "h": "hour", "m": "minute", "s": "second"}


def _format_duration(duration_s: float) -> str:
    count, unit = in_largest_unit(duration_s, count_min=2)
    return f"{count} {_UNIT_NAMES[unit]}{'' if count == 1 else 's'}"


def describe_restore(name: str, restore: CompletedRestore) -> str:
    """Return a sentence, without its subject `Volume`, that gives the age of the backup that was used."""
    action = f"failed over from node {restore.old_host_id} to" if restore.is_failover else "was restored on"
    return (
        f"{name} {action} node {restore.host_id} at {format_time(restore.restored_at)}, from backup "
        f"{restore.backup.id}, which was {_format_duration(restore.restored_at - restore.backup.finished_at)} old."
    )


def describe_replaced_copies(status: VolumeBackupStatus) -> list[str]:
    """Return where each replaced copy is, and how to delete it."""
    return [
        f"An old copy, which may have newer data, is kept on node {host_id}. "
        f"To delete it, run `hostd volume remove {name}` on that node."
        for name, host_id in sorted(status.replaced_copies.items())
    ]


def without_lost_copies(state: VolumeBackupState, node_state: Callable[[str], NodeState]) -> VolumeBackupState:
    """Return the state to show. No command can delete a replaced copy on a removed node."""
    for name, status in state.volumes.items():
        copies = {copy: host_id for copy, host_id in status.replaced_copies.items() if node_state(host_id) != "removed"}
        state = state.with_status(name, replaced_copies=copies)
    return state


def build_report(
    name: str, policy: VolumeBackupPolicy | None, state: VolumeBackupState, now_s: float
) -> VolumeBackupReport:
    """Return the report of a volume, without its destination."""
    status, run, restore = state.status(name), state.run, state.status(name).last_restore
    running = run.kind if run and any(item.name == name for item in run.items) else None
    operations: dict[VolumeRunKind, tuple[bool, str]] = {
        "backup": (status.is_backup_requested, status.backup_error),
        "verify": (status.is_verification_requested, status.verification_error),
        "restore": (status.pending_restore is not None, status.restore_error),
        "failover": (False, status.failover_error),
    }
    notes = describe_replaced_copies(status)
    if restore and (notes or not has_elapsed(restore.restored_at, RESTORE_NOTICE_PERIOD_S, now_s)):
        notes.insert(0, f"Volume {describe_restore(name, restore)}")
    return VolumeBackupReport(
        name=name,
        interval_s=policy.interval_s if policy else 0,
        has_failover=policy is not None and policy.has_failover,
        failover_grace_s=policy.failover_grace_s if policy else 0,
        pause_max_s=policy.pause_max_s if policy else UNSET,
        backups=status.backups,
        verified_at=status.verified_at,
        pending=tuple(kind for kind, (is_requested, _) in operations.items() if is_requested or kind == running),
        waiting_reason=state.waiting_reason,
        errors={kind: error for kind, (_, error) in operations.items() if error},
        notes=tuple(notes),
    )


def find_conditions(app_name: str, state: VolumeBackupState, *, is_stuck: bool) -> list[Condition]:
    """Return the problems of an app's volume backups. A failover is reported for as long as its old copy is kept."""
    problems: list[Condition] = []
    command = f"flynn -a {app_name} volume"

    def report(kind: str, volume: str, message: str, hint: str, *remedies: Remedy) -> None:
        problems.append(Condition(kind, message, hint, app=app_name, subject=volume).offering(*remedies))

    if is_stuck:
        message = f"The volume backups of app {app_name} cannot start: {state.waiting_reason}."
        hint = f"They start once that is fixed. If a volume needs none, run `{command} backups disable NAME`."
        report("volume-backup-waiting", "", message, hint)
    for name, status in sorted(state.volumes.items()):
        subject, restore = f"{name} of app {app_name}", status.last_restore
        if status.backup_error:
            newest = format_time(status.backups[-1].finished_at) if status.backups else ""
            history = f"The newest backup is from {newest}." if newest else "It has no backup."
            message = f"The backup of volume {subject} failed: {status.backup_error}. {history}"
            call = REQUEST_VOLUME_BACKUP(app_name, name)
            remedy = remedy_with_call("back it up now", f"{command} backups create {name}", call)
            report("volume-backup-failed", name, message, "", remedy)
        if status.backups and all(backup.snapshot_error for backup in status.backups[-2:]):  # One may be bad luck.
            reason = status.backups[-1].snapshot_error
            message = f"Volume {subject} is backed up while in use, so a database on it may be inconsistent: {reason}."
            hint = (
                f"Free disk space if it is short, or allow more time with `{command} backups enable {name} --max-pause "
                f"DURATION`. If its files never change, run `{command} backups enable {name} --max-pause 0s`."
            )
            report("volume-backup-not-instant", name, message, hint)
        if status.verification_error:
            message = f"The test restore of volume {subject} failed: {status.verification_error}."
            call = REQUEST_VOLUME_VERIFICATION(app_name, name)
            remedy = remedy_with_call("repeat the test restore", f"{command} backups verify {name}", call)
            report("volume-backup-unverified", name, message, "", remedy)
        if status.failover_error:
            message = f"Volume {subject} cannot fail over: {status.failover_error}."
            hint = f"Start its node, or choose a backup with `{command} restore {name} --backup ID`."
            report("volume-failover-failed", name, message, hint)
        replaced_ids = {parsed.id for copy in status.replaced_copies if (parsed := parse_volume_name(copy))}
        if restore and restore.is_failover and restore.old_volume_id in replaced_ids:
            message = f"Volume {describe_restore(subject, restore)}"
            report("volume-failed-over", name, message, " ".join(describe_replaced_copies(status)))
    return problems


def has_elapsed(since_at: float, duration_s: float, now_s: float) -> bool:
    """Return whether `duration_s` has passed since a wall-clock time, or that time is in the future."""
    return not -CLOCK_SKEW_S < now_s - since_at < duration_s


def unsupported_reason(app_id: str, name: str, processes: Iterable[ProcessType]) -> str:
    """Return why a volume cannot have backups with these process types, or an empty string."""
    if name == BUILD_CACHE_VOLUME:
        return f"volume {name} is a cache, which the next build recreates"
    if any(mount.name == f"{app_id}.{name}" for item in processes if item.is_global for mount in item.volumes):
        return f"volume {name} belongs to a global process type, which has a separate copy on each node"
    return ""
