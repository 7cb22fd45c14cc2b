"""The operator's commands for volume backups. Any controller records requests, and the leader executes them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Literal

from msgspec import UNSET
from msgspec.structs import asdict, replace

from controller import tables
from controller.model.apps import App
from controller.model.errors import AppNotFound, EngineFailed, VolumeNotFound
from controller.model.history import EntryKind
from controller.model.resources import Inventory, StoredBackup, VolumeBackupPolicy
from controller.model.volume_backups import (
    NewVolumeBackupPolicy,
    NewVolumeRestore,
    PendingRestore,
    VolumeBackupReport,
    VolumeBackupState,
    VolumeBackupStatus,
    VolumeRun,
)
from controller.state import history_records
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volumes import AppVolumes, new_volume_record, require_space
from controller.state.resources.backup_stores import RepositoryLocation, locate
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore, event_put, require_app
from controller.state.volume_backups import DEFAULT_INTERVAL_S, build_report, unsupported_reason, without_lost_copies
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError
from hostd.tables import VOLUMES
from hostd.types.volumes import PAUSE_LIMIT_MAX_S, VolumeRecord

_RESTORE_POLL_INTERVAL_S = 0.5
_LOG_TIMEOUT_S = 2.0
_DURATION_RANGES_S = {
    "interval_s": ("backup interval", 60, 7 * 86400, "1 minute to 7 days"),
    "failover_grace_s": ("grace period", 10, 7 * 86400, "10 seconds to 7 days"),
    "pause_max_s": ("pause", 0, PAUSE_LIMIT_MAX_S, "0 to 10 minutes"),
}


def check_policy(new: NewVolumeBackupPolicy) -> None:
    """Raise `Invalid` if a duration is out of range."""
    for field, (label, minimum_s, maximum_s, allowed) in _DURATION_RANGES_S.items():
        if (duration_s := getattr(new, field)) not in (None, UNSET) and not minimum_s <= duration_s <= maximum_s:
            raise Invalid(f"a {label} of {duration_s:g} s is out of range", hint=f"use {allowed}")


class VolumeBackupService:
    """The volume backups of all apps. Commands other than `enable` raise `NotFound` if backups are disabled."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._hosts = hosts
        self._store = store
        self._inventory = InventoryStore(store.raw)

    async def reports(self, app: App) -> list[VolumeBackupReport]:
        """Report on each volume that has backups enabled, or a replaced copy."""
        inventory = await self._inventory.read()
        state = await tables.VOLUME_BACKUPS.get(self._store.raw, app.id) or VolumeBackupState()
        state = without_lost_copies(state, self._hosts.node_state)
        policies = {policy.name: policy for policy in inventory.volume_policies.values() if policy.app_id == app.id}
        volumes = {volume.name: volume for volume in (await self._store.volumes(app.id)).values()}
        reports = []
        for name in sorted(
            policies.keys() | {name for name, status in state.volumes.items() if status.replaced_copies}
        ):
            report = build_report(name, policies.get(name), state, clock.now_s())
            repository = state.status(name).repository or (policies[name].repository if name in policies else "")
            if report.pending and name in volumes and (move := volumes[name].move):
                report = replace(report, waiting_reason=f"volume {name} is being moved to node {move.host_id}")
            if state.run and state.run.kind in {"restore", "failover"} & set(report.pending):
                report = replace(report, progress=await self._progress(state.run) or UNSET)
            status = state.status(name)
            if status.last_restore and name in volumes and _replaced_copy(volumes[name], status):
                report = replace(report, undoable_restore=status.last_restore)
            locations = await self._locations(inventory, {repository, *status.repositories})
            if location := locations.get(repository):
                lost = {key for key, other in locations.items() if other.loss}
                report = replace(
                    report,
                    destination=location.destination,
                    shares_disk=name in volumes and location.host_ids == (volumes[name].host_id,),
                    is_in_bucket=location.is_in_bucket,
                    is_in_kit=location.is_in_kit or UNSET,
                    backups=tuple(backup for backup in status.backups if status.repository_of(backup) not in lost),
                    verified_at=0 if location.loss else report.verified_at,
                )
            reports.append(report)
        return reports

    async def _progress(self, run: VolumeRun) -> str:
        """Return the last line that restic has logged, or "" if there is none or the node does not respond."""
        if host := self._hosts.by_id.get(run.host_id):
            with suppress(ServiceError, TimeoutError):
                async with asyncio.timeout(_LOG_TIMEOUT_S):
                    lines = [line async for line in host.client.log(run.job_id, lines=1)]
                return "".join(" ".join(line.text.split()) for line in lines if line.stream == 2)
        return ""

    async def _locations(self, inventory: Inventory, repositories: set[str]) -> dict[str, RepositoryLocation]:
        """Return the locations by repository, except those that an unreadable record hides."""
        locations = {}
        for name in sorted(repositories - {""}):
            with suppress(RecordUnreadable):
                locations[name] = await locate(self._store.raw, self._hosts, inventory, name)
        return locations

    async def enable(self, app: App, name: str, new: NewVolumeBackupPolicy) -> None:
        """Create or change a volume's policy. Raises `VolumeNotFound`, `Invalid`, or `Conflict` for a fork."""
        if app.fork:
            raise Conflict(f"{app.name} is a fork, and forks have no backups", hint="copy its files with `flynn cp`")
        changes = {field: value for field, value in asdict(new).items() if value not in (None, UNSET)}
        check_policy(new)
        key = f"{app.id}.{name}"
        processes = (await self._store.release(app.id, app.release_id)).processes.values() if app.release_id else ()
        mounted = {mount.name for process in processes for mount in process.volumes}
        if key not in mounted and key not in await self._store.volumes(app.id):
            hint = "run `flynn volume` to list the app's volumes"
            raise VolumeNotFound(f"{app.name} has no volume {name[:80]!r}", hint=hint)
        if reason := unsupported_reason(app.id, name, processes):
            raise Invalid(reason)

        def change(inventory: Inventory) -> None:
            default = VolumeBackupPolicy(app_id=app.id, name=name, interval_s=DEFAULT_INTERVAL_S)
            inventory.volume_policies[key] = replace(inventory.volume_policies.get(key, default), **changes)

        def retry_snapshot(state: VolumeBackupState) -> VolumeBackupState:
            has_failed = any(backup.snapshot_error for backup in state.status(name).backups[-1:])
            return state.with_status(name, is_backup_requested=True) if has_failed else state

        await self._inventory.update(change)
        await tables.VOLUME_BACKUP_OPT_OUTS.delete(self._store.raw, key)  # The recovery kit must check it again.
        if new.pause_max_s is not UNSET:
            await self._change(app, name, retry_snapshot)

    async def disable(self, app: App, name: str) -> None:
        """Remove a volume's policy, and keep it from getting a default one."""

        async def opt_out(transaction: Transaction) -> None:
            await require_app(transaction, app.id)
            await transaction.put(tables.VOLUME_BACKUP_OPT_OUTS, f"{app.id}.{name}", b"")

        await self._require_policy(app, name)
        await transact(self._store.raw, opt_out)
        await self._inventory.update(lambda inventory: inventory.volume_policies.pop(f"{app.id}.{name}", None))

    async def request(self, app: App, name: str, kind: Literal["backup", "verify"]) -> None:
        """Request a backup or a test restore. It is pending until a run that begins later has ended."""

        def change(state: VolumeBackupState) -> VolumeBackupState:
            if kind == "backup":
                return state.with_status(name, is_backup_requested=True)
            select_backup(state.status(name).backups, name, "")
            return state.with_status(name, is_verification_requested=True)

        await self._change(app, name, change)

    async def restore(self, app: App, name: str, new: NewVolumeRestore) -> None:
        """Request a restore. Raises `NotFound` or `Invalid` for the backup, and `Conflict` if the volume is busy."""
        if new.is_undo:
            await self._undo_restore(app, name, new.backup_id)
            return
        volume = (await self._store.volumes(app.id)).get(f"{app.id}.{name}")
        status = (await tables.VOLUME_BACKUPS.get(self._store.raw, app.id) or VolumeBackupState()).status(name)
        locations = await self._locations(await self._inventory.read(), status.repositories)

        def change(state: VolumeBackupState) -> VolumeBackupState:
            backup = select_backup(state.status(name).backups, name, new.backup_id)
            if volume is None:
                raise VolumeNotFound(f"volume {name} has not been created", hint="start a process that mounts it")
            if volume.move:
                raise Conflict(f"volume {name} is being moved", hint="try again when the move has finished")
            if {"restore", "failover"} & set(build_report(name, None, state, clock.now_s()).pending):
                raise Conflict(f"volume {name} is already being restored", hint=f"see `flynn volume backups {name}`")
            if location := locations.get(state.status(name).repository_of(backup)):
                hint = f"run `flynn volume backups {name}` to list the backups that are left"
                location.check_readable(f"the backups of volume {name} from that time", hint)
            return state.with_status(name, pending_restore=PendingRestore(backup=backup, volume_id=volume.id))

        await self._change(app, name, change)

    async def _undo_restore(self, app: App, name: str, backup_id: str) -> None:
        """Exchange a volume with the copy that its last restore has replaced. Neither is deleted.

        The scheduler then restarts the volume's jobs, as it does after a restore.
        """
        key = f"{app.id}.{name}"

        async def exchange(transaction: Transaction) -> None:
            await require_app(transaction, app.id)
            volume = await transaction.get(VOLUMES, key)
            state = await transaction.get(tables.VOLUME_BACKUPS, app.id) or VolumeBackupState()
            status = state.status(name)
            old = _replaced_copy(volume, status) if volume else None
            if not (volume and old and status.last_restore and status.last_restore.backup.id == backup_id):
                hint = "it has been undone or followed by another one, or the copy that it replaced is gone"
                raise Conflict(f"that restore of volume {name[:80]} cannot be undone", hint=hint)
            pending = build_report(name, None, state, clock.now_s()).pending
            if volume.is_offline or "restore" in pending or "failover" in pending:
                raise Conflict(f"volume {name} is being moved, enlarged or restored", hint="try again afterwards")
            await self._check_exists(old)
            copies = {copy: host_id for copy, host_id in status.replaced_copies.items() if copy != old.name_on_host}
            copies[volume.name_on_host] = volume.host_id
            state = state.with_status(name, last_restore=None, replaced_copies=copies)
            await transaction.put(tables.VOLUME_BACKUPS, app.id, state)
            await transaction.put(VOLUMES, key, old)
            transaction.add(event_put("volume", app.id, name, old))
            await history_records.record(transaction, app.id, history_records.entry(EntryKind.VOLUME, name, old.id))

        await transact(self._store.raw, exchange)

    async def _check_exists(self, copy: VolumeRecord) -> None:
        """Ask the node, because an operator may have deleted the copy since the leader last listed it."""
        if self._hosts.node_state(copy.host_id) != "up":
            message = f"node {copy.host_id}, which has the replaced copy of volume {copy.name}, is down"
            raise Conflict(message, hint="try again when it has returned")
        await self._hosts.by_id[copy.host_id].client.get_volume(copy.name_on_host)

    # Restores into forks

    async def check_restorable(
        self, original: App, name: str, backup_id: str
    ) -> tuple[StoredBackup, VolumeBackupStatus]:
        """Return a volume's backup and status, if that backup can be restored into a fork.

        Raises `NotFound` if it has expired, `Conflict` if it is lost or unreachable, and `HostFull`.
        """
        status = (await tables.VOLUME_BACKUPS.get(self._store.raw, original.id) or VolumeBackupState()).status(name)
        subject, command = f"volume {name} of app {original.name}", f"flynn -a {original.name} volume backups"
        backup = select_backup(status.backups if backup_id else (), name, backup_id)
        location = await locate(
            self._store.raw, self._hosts, await self._inventory.read(), status.repository_of(backup)
        )
        hint = f"run `{command} {name}` to list the backups that are left"
        location.check_readable(f"the backups of {subject} from that time", hint)
        if host_id := await self._host_if_up(original, name):
            available_bytes = await AppVolumes(self._store, self._hosts).available_bytes(host_id)
            require_space(f"a restore of {subject}", backup.size_bytes, host_id, available_bytes)
        return backup, status

    async def _host_if_up(self, app: App, name: str) -> str:
        volume = (await self._store.volumes(app.id)).get(f"{app.id}.{name}")
        return volume.host_id if volume and self._hosts.node_state(volume.host_id) == "up" else ""

    async def restore_into(self, original: App, fork: App, name: str, backup_id: str) -> StoredBackup:
        """Fill a fork's volume from the original's backup, and return that backup. The call is idempotent.

        It waits for a restore run, which has its own deadline. Raises the errors of `check_restorable`, `EngineFailed`
        if the run fails, and `AppNotFound` if the fork is deleted.
        """
        while True:
            await self._store.app_with_revision(fork.id)
            state = await tables.VOLUME_BACKUPS.get(self._store.raw, fork.id) or VolumeBackupState()
            status = state.status(name)
            if status.last_restore:
                return status.last_restore.backup
            if status.restore_error:
                raise EngineFailed(
                    f"the restore of volume {name} of app {original.name} failed: {status.restore_error}"
                )
            if name not in state.volumes:
                await self._request_restore_into(original, fork, name, backup_id)
            await asyncio.sleep(_RESTORE_POLL_INTERVAL_S)

    async def _request_restore_into(self, original: App, fork: App, name: str, backup_id: str) -> None:
        backup, source = await self.check_restorable(original, name, backup_id)
        new = new_volume_record(fork, name, await self._host_if_up(original, name))

        async def request(transaction: Transaction) -> None:
            if not (await require_app(transaction, fork.id)).fork:
                raise Invalid(f"{fork.name} is not a fork")
            state = await transaction.get(tables.VOLUME_BACKUPS, fork.id) or VolumeBackupState()
            if name in state.volumes:
                return
            volume = await transaction.get(VOLUMES, f"{fork.id}.{name}") or new
            state = state.with_status(
                name,
                repository=source.repository_of(backup),
                size_bytes=source.size_bytes,
                pending_restore=PendingRestore(backup=backup, volume_id=volume.id),
            )
            await transaction.put(VOLUMES, f"{fork.id}.{name}", volume)
            await transaction.put(tables.VOLUME_BACKUPS, fork.id, state)

        await transact(self._store.raw, request)

    async def _require_policy(self, app: App, name: str) -> None:
        if await tables.VOLUME_POLICIES.get(self._store.raw, f"{app.id}.{name}") is None:
            raise _not_enabled(app, name)

    async def _change(self, app: App, name: str, change: Callable[[VolumeBackupState], VolumeBackupState]) -> None:
        async def apply(transaction: Transaction) -> None:
            if not await transaction.exists(tables.APPS, app.id):
                raise AppNotFound(f"app {app.name} was deleted", hint="run `flynn trash` to list the deleted apps")
            state = await transaction.get(tables.VOLUME_BACKUPS, app.id) or VolumeBackupState()
            await transaction.put(tables.VOLUME_BACKUPS, app.id, change(state))

        await self._require_policy(app, name)
        await transact(self._store.raw, apply)


def _replaced_copy(volume: VolumeRecord, status: VolumeBackupStatus) -> VolumeRecord | None:
    """Return the record for the copy that the last restore has replaced, if that is kept on the volume's own node.

    A copy on another node cannot simply return, because the volumes that are mounted with it may have moved too.
    """
    if status.last_restore is None or not volume.has_data:
        return None
    old = replace(volume, id=status.last_restore.old_volume_id, state="ready", error="")
    return old if status.replaced_copies.get(old.name_on_host) == volume.host_id else None


def _not_enabled(app: App, name: str) -> NotFound:
    return NotFound(
        f"backups are not enabled for volume {name[:80]!r} of {app.name}",
        hint="check the name with `flynn volume`, and enable them with `flynn volume backups enable NAME`",
    )


def select_backup(backups: Sequence[StoredBackup], name: str, id_prefix: str) -> StoredBackup:
    """Return the backup with this ID prefix, or the newest if it is empty. Raises `NotFound` or `Invalid`."""
    matches = [backup for backup in backups if backup.id.startswith(id_prefix)]
    hint = f"run `flynn volume backups {name}` to list its backups"
    if not matches:
        raise NotFound(f"volume {name} has no backup {repr(id_prefix[:80]) if id_prefix else 'yet'}", hint=hint)
    if id_prefix and len(matches) > 1:
        raise Invalid(f"{len(matches)} backups of volume {name} start with {id_prefix!r}", hint=hint)
    return matches[-1]
