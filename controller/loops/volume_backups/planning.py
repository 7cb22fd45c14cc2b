"""Decide which run is due, and how its outcome changes the records. All functions are pure.

Schedules compare wall-clock times, because they must outlast a leader. An attempt that is dated in the future counts as
overdue, so a clock jump in either direction causes one early run and never a pause. The grace period of a failover is
measured on the leader's monotonic clock, and starts again with each new leader.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.errors import VolumeUnavailable
from controller.model.releases import ProcessType
from controller.model.resources import RETENTION_S, StoredBackup, VolumeBackupPolicy
from controller.model.volume_backups import (
    CompletedRestore,
    PendingRestore,
    VolumeBackupState,
    VolumeBackupStatus,
    VolumeJobResult,
    VolumeRun,
    VolumeRunItem,
    VolumeRunKind,
)
from controller.model.volumes import NodeState
from controller.state.fleet.volumes import mounted_together
from controller.state.volume_backups import has_elapsed, unsupported_reason
from hostd.types.volumes import VolumeRecord, parse_volume_name

BACKUP_RETRY_DELAY_S = 120.0
FAILOVER_RETRY_DELAY_S = 30.0
VERIFICATION_INTERVAL_S = 86400.0
VERIFICATION_RETRY_DELAY_S = 4 * 3600.0


@dataclass(frozen=True, kw_only=True)
class VolumePlanningInput:
    """The desired and observed state of one app. Policies and volumes are keyed by the volume's short name.

    `node_states` covers the nodes of all volumes. `lost_for_s` is how long each lost node has been unregistered.
    A fork has no policies. Its only runs are restores from the repositories of its original.
    """

    policies: Mapping[str, VolumeBackupPolicy]
    volumes: Mapping[str, VolumeRecord]
    processes: Sequence[ProcessType]
    node_states: Mapping[str, NodeState]
    lost_for_s: Mapping[str, float]
    now_s: float
    has_app: bool = True
    is_fork: bool = False

    def mounted_with(self, name: str) -> tuple[list[VolumeRecord], list[ProcessType]]:
        """Return the volumes with data that must share a node with `name` (itself included), and their processes."""
        app_id = self.volumes[name].app_id
        names, users = mounted_together(f"{app_id}.{name}", self.processes)
        return [v for _, v in sorted(self.volumes.items()) if f"{app_id}.{v.name}" in names and v.has_data], users

    def size_bytes(self, name: str, status: VolumeBackupStatus) -> int:
        """Return the capacity for a restored copy: that in the release, or the volume's own if that is larger."""
        full_name = f"{self.volumes[name].app_id}.{name}"
        mounts = [mount for process in self.processes for mount in process.volumes if mount.name == full_name]
        return max([status.size_bytes, *(mount.size_bytes for mount in mounts)])


def backup_blocked_reason(observed: VolumePlanningInput, name: str) -> str:
    """Return why a volume cannot be backed up now, or an empty string."""
    volume = observed.volumes.get(name)
    if volume is None or not volume.has_data:
        return f"volume {name} has no data yet. It is created when a job first mounts it"
    if (node_state := observed.node_states[volume.host_id]) != "up":
        return f"volume {name} is on node {volume.host_id}, which is {node_state}"
    if volume.state == "missing":
        return f"volume {name} is missing from node {volume.host_id}"
    return unsupported_reason(volume.app_id, name, observed.processes)


# Scheduling


def due_runs(observed: VolumePlanningInput, state: VolumeBackupState) -> list[tuple[VolumeRunKind, str]]:
    """Return the kind and volume of each due run, most urgent first. Ties go to the oldest backup attempt."""
    if observed.is_fork:
        return [("restore", name) for name, status in sorted(state.volumes.items()) if status.pending_restore]
    names = sorted(observed.policies, key=lambda name: (state.status(name).backup_attempted_at, name))
    return [
        (kind, name)
        for kind, is_due in _SCHEDULES.items()
        for name in names
        if is_due(observed, name, state.status(name))
    ]


def schedule_delays_s(observed: VolumePlanningInput, state: VolumeBackupState) -> list[float]:
    """Return the delays after which a run can become due without any other change."""
    delays_s = []
    for name, policy in observed.policies.items():
        status = state.status(name)
        times_at = (
            status.backup_attempted_at + policy.interval_s,
            status.backup_attempted_at + BACKUP_RETRY_DELAY_S,
            status.verification_attempted_at + VERIFICATION_INTERVAL_S,
            status.verification_attempted_at + VERIFICATION_RETRY_DELAY_S,
            status.failover_attempted_at + FAILOVER_RETRY_DELAY_S,
        )
        delays_s += [time_at - observed.now_s for time_at in times_at]
        delays_s += [policy.failover_grace_s - lost_s for lost_s in observed.lost_for_s.values()]
    return [delay_s for delay_s in delays_s if delay_s >= 0]


def _is_restore_due(_observed: VolumePlanningInput, _name: str, status: VolumeBackupStatus) -> bool:
    return status.pending_restore is not None


def _is_failover_due(observed: VolumePlanningInput, name: str, status: VolumeBackupStatus) -> bool:
    policy, volume = observed.policies[name], observed.volumes.get(name)
    return (
        volume is not None
        and volume.has_data
        and policy.has_failover
        and _is_lost(observed, volume, policy.failover_grace_s)
        and (
            not status.failover_error
            or has_elapsed(status.failover_attempted_at, FAILOVER_RETRY_DELAY_S, observed.now_s)
        )
    )


def _is_lost(observed: VolumePlanningInput, volume: VolumeRecord, grace_s: float) -> bool:
    return observed.node_states[volume.host_id] == "removed" or observed.lost_for_s.get(volume.host_id, -1) >= grace_s


def _is_backup_due(observed: VolumePlanningInput, name: str, status: VolumeBackupStatus) -> bool:
    policy, volume = observed.policies[name], observed.volumes.get(name)
    if volume is not None and volume.is_offline:  # The backup follows the move or the resize.
        return False
    if status.is_backup_requested:
        return True
    if volume is None or not volume.has_data:
        return False
    if status.backup_error:
        return has_elapsed(status.backup_attempted_at, min(policy.interval_s, BACKUP_RETRY_DELAY_S), observed.now_s)
    is_covered = bool(status.backups) and (status.repository, status.volume_id) == (policy.repository, volume.id)
    return not is_covered or has_elapsed(status.backup_attempted_at, policy.interval_s, observed.now_s)


def _is_verification_due(observed: VolumePlanningInput, name: str, status: VolumeBackupStatus) -> bool:
    interval_s = VERIFICATION_RETRY_DELAY_S if status.verification_error else VERIFICATION_INTERVAL_S
    is_scheduled = bool(status.backups) and name in observed.volumes
    return status.is_verification_requested or (
        is_scheduled and has_elapsed(status.verification_attempted_at, interval_s, observed.now_s)
    )


_SCHEDULES: dict[VolumeRunKind, Callable[[VolumePlanningInput, str, VolumeBackupStatus], bool]] = {
    "restore": _is_restore_due,
    "failover": _is_failover_due,
    "verify": _is_verification_due,  # before backups, which could otherwise always be due
    "backup": _is_backup_due,
}


def failover_group(observed: VolumePlanningInput, state: VolumeBackupState, name: str) -> list[VolumeRecord]:
    """Return the volumes that fail over together with `name`. Raises `VolumeUnavailable` unless all of them can."""
    group = [v for v in observed.mounted_with(name)[0] if observed.node_states[v.host_id] != "up"]
    for volume in group:
        policy = observed.policies.get(volume.name)
        if policy is None or not policy.has_failover:
            raise VolumeUnavailable(f"volume {volume.name} is mounted with it, and has no backups with --failover")
        if not state.status(volume.name).backups:
            raise VolumeUnavailable(f"volume {volume.name} has no successful backup")
        if not _is_lost(observed, volume, policy.failover_grace_s):
            raise VolumeUnavailable(f"volume {volume.name} is mounted with it, and its grace period has not ended")
        if volume.move:
            raise VolumeUnavailable(f"volume {volume.name} is being moved")
    return group


def required_host(observed: VolumePlanningInput, name: str) -> str:
    """Return the node for a restored copy: its own, or that of a volume mounted with it. Empty if none is up."""
    volumes = [observed.volumes[name], *observed.mounted_with(name)[0]]
    volumes = [volume for volume in volumes if volume.has_data]
    if observed.is_fork:  # Its new record names the original's node. It may have no release yet that groups volumes.
        volumes += [observed.volumes[name], *observed.volumes.values()]
    return next((volume.host_id for volume in volumes if observed.node_states[volume.host_id] == "up"), "")


def abort_reason(observed: VolumePlanningInput, run: VolumeRun) -> str:
    """Return why the result of a run must not be used, or an empty string."""
    for item in run.items:
        policy, volume = observed.policies.get(item.name), observed.volumes.get(item.name)
        if not observed.is_fork and (policy is None or (run.kind == "failover" and not policy.has_failover)):
            return "it was disabled"
        if run.kind == "verify":
            continue
        if volume is not None and volume.move:
            return f"volume {item.name} is being moved to node {volume.move.host_id}"
        if volume is None or volume.id != item.volume_id:
            return f"volume {item.name} was moved or replaced in the meantime"
        if run.kind == "failover" and observed.node_states[volume.host_id] == "up":
            return f"node {volume.host_id} has returned with newer data"
    return ""


def should_preempt(observed: VolumePlanningInput, state: VolumeBackupState) -> bool:
    """Return whether the run is a test restore that delays a real one."""
    due = next(iter(due_runs(observed, state)), None)
    if state.run is None or state.run.kind != "verify" or due is None:
        return False
    # A failover that keeps failing would otherwise interrupt every test restore of the app.
    return due[0] == "restore" or (due[0] == "failover" and not state.status(due[1]).failover_error)


# Outcomes


def with_attempt(state: VolumeBackupState, kind: VolumeRunKind, name: str, now_s: float) -> VolumeBackupState:
    """Record that a run begins. This consumes its request, so that a later request causes another run."""
    changes: dict[VolumeRunKind, dict[str, object]] = {
        "backup": {"is_backup_requested": False, "backup_attempted_at": now_s},
        "verify": {"is_verification_requested": False, "verification_attempted_at": now_s},
        "restore": {"pending_restore": None},
        "failover": {"failover_attempted_at": now_s},
    }
    return replace(state.with_status(name, **changes[kind]), waiting_reason="")


def with_error(state: VolumeBackupState, kind: VolumeRunKind, name: str, error: str, now_s: float) -> VolumeBackupState:
    """Record the error of an attempt, or its success if `error` is empty. The retry delay starts at `now_s`."""
    changes: dict[VolumeRunKind, dict[str, object]] = {
        "backup": {"backup_error": error} | ({"backup_attempted_at": now_s} if error else {}),
        "verify": {"verification_error": error} | ({} if error else {"verified_at": now_s}),
        "restore": {"restore_error": error},
        "failover": {"failover_error": error, "failover_attempted_at": now_s},
    }
    return state.with_status(name, **changes[kind])


def _without_run(state: VolumeBackupState) -> VolumeBackupState:
    """End the run without using what it wrote. The volumes that it created become garbage."""
    assert state.run is not None
    created = {item.name_on_host: state.run.host_id for item in state.run.items if state.run.kind != "backup"}
    return replace(state, run=None, garbage=state.garbage | created)


def with_abort(state: VolumeBackupState, reason: str, now_s: float) -> VolumeBackupState:
    """End the run early. An aborted restore has failed. A backup or test restore is repeated as soon as possible."""
    assert state.run is not None
    kind, name = state.run.kind, state.run.items[0].name
    if kind == "restore":
        state = with_error(state, kind, name, reason, now_s)
    elif kind != "failover":
        state = state.with_status(
            name, **{"is_backup_requested" if kind == "backup" else "is_verification_requested": True}
        )
    return _without_run(state)


def with_retry(state: VolumeBackupState, now_s: float) -> VolumeBackupState:
    """End a run whose job did not start or had to give way, and request it again."""
    assert state.run is not None
    item = state.run.items[0]
    if state.run.kind != "restore" or item.backup is None:
        return with_abort(state, "", now_s)
    request = PendingRestore(backup=item.backup, volume_id=item.volume_id)
    return _without_run(state.with_status(item.name, pending_restore=request))


def _with_new_backup(
    state: VolumeBackupState,
    item: VolumeRunItem,
    backup: StoredBackup,
    remaining_ids: Sequence[str],
) -> VolumeBackupState:
    status = state.status(item.name)
    if item.repository != status.repository:  # Earlier backups and test restores were those of another repository.
        state = state.with_status(item.name, verified_at=0, verification_attempted_at=0, verification_error="")
    # As in `expired_snapshots`, one wrong clock or a long outage must not expire the history.
    cutoff_at = min(recent.finished_at for recent in (*status.backups[-2:], backup)) - RETENTION_S
    former = {
        earlier.id: status.repository_of(earlier)
        for earlier in status.backups
        if status.repository_of(earlier) != item.repository and earlier.finished_at >= cutoff_at
    }
    kept = [earlier for earlier in status.backups if earlier.id in remaining_ids or earlier.id in former]
    return state.with_status(
        item.name,
        backups=(*kept, backup),
        former_repositories=former or UNSET,
        repository=item.repository,
        volume_id=item.volume_id,
        size_bytes=item.size_bytes,
        needs_repair=False,
    )


def with_result(
    state: VolumeBackupState,
    result: VolumeJobResult,
    volumes: Mapping[str, VolumeRecord],
    now_s: float,
) -> tuple[VolumeBackupState, list[tuple[VolumeRecord, VolumeRecord]]]:
    """End the run. Return the new state, and the volume records to replace in the same transaction."""
    run = state.run
    assert run is not None
    for item in run.items:
        if result.new_backup:
            state = _with_new_backup(state, item, result.new_backup, result.remaining_ids)
        if run.kind == "verify":
            state = state.with_status(item.name, needs_repair=bool(result.error))
        state = with_error(state, run.kind, item.name, result.error, now_s)
    if result.error or run.kind in ("backup", "verify"):
        return _without_run(state), []
    return _with_restored_copies(replace(state, run=None), run, volumes, now_s)


def _with_restored_copies(
    state: VolumeBackupState, run: VolumeRun, volumes: Mapping[str, VolumeRecord], now_s: float
) -> tuple[VolumeBackupState, list[tuple[VolumeRecord, VolumeRecord]]]:
    swaps = []
    for item in run.items:
        old, new_name = volumes[item.name], parse_volume_name(item.name_on_host)
        assert new_name is not None
        assert item.backup is not None
        restore = CompletedRestore(
            backup=item.backup,
            is_failover=run.kind == "failover",
            host_id=run.host_id,
            old_host_id=old.host_id,
            old_volume_id=old.id,
            restored_at=now_s,
        )
        # A copy that a move left behind may be newer than the backup, so it is kept too.
        kept = state.status(item.name).replaced_copies | old.obsolete_copies
        kept |= {old.name_on_host: old.host_id} if old.has_data else {}
        state = state.with_status(
            item.name, last_restore=restore, replaced_copies=kept, backup_error="", failover_error=""
        )
        new = replace(old, id=new_name.id, host_id=run.host_id, state="ready", error="", obsolete_copies={})
        swaps.append((old, new))
    return state, swaps


def without_outdated(observed: VolumePlanningInput, state: VolumeBackupState) -> VolumeBackupState:
    """Drop the history of volumes without a policy, and the failover errors of volumes whose node is up."""
    statuses = {}
    for name, status in state.volumes.items():
        volume = observed.volumes.get(name)
        if name in observed.policies:
            is_lost = volume is not None and volume.has_data and observed.node_states[volume.host_id] != "up"
            has_failover = observed.policies[name].has_failover
            statuses[name] = status if is_lost and has_failover else replace(status, failover_error="")
        elif observed.is_fork:  # Only the outcome outlasts its restore, not the name of the original's repository.
            outcome = VolumeBackupStatus(last_restore=status.last_restore, restore_error=status.restore_error)
            statuses[name] = status if status.pending_restore else outcome
        elif status.replaced_copies:
            statuses[name] = VolumeBackupStatus(
                last_restore=status.last_restore, replaced_copies=status.replaced_copies
            )
    return replace(state, volumes=statuses)
