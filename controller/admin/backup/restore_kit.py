"""Check a recovery kit, and restore its blobs, databases and volumes.

Invariant: the kit's own prefix is only read. A real restore works on a copy under a new prefix, which becomes a kit
only after the restore has ended. A drill reads in place, through records that it deletes at its end.

The controller restores the data, in the same jobs as for `flynn pg restore` and `flynn volume restore`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator
from functools import partial

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.admin.backup.dumps import BUILD_RETRY_TIMEOUT_S, READY_TIMEOUT_S, RootControllerClient
from controller.admin.backup.kit_plan import DataItem
from controller.admin.backup.kit_source import KitMoment, KitSource
from controller.admin.backup.repositories import copy_directory
from controller.admin.backup.restore_resources import add_in_batches
from controller.admin.blobstore import BlobLocation
from controller.admin.rootcommand import BLOB_UPLOAD_TIMEOUT_S, RootClients, print_line
from controller.blobstore.errors import BlobNotFound
from controller.blobstore.s3 import Bucket
from controller.model.config_patch import ConfigPatch, Rollback
from controller.model.endpoints.changes import GET_CHANGE, PATCH_CONFIG
from controller.model.endpoints.resources import LIST_RESOURCES
from controller.model.endpoints.volumes import LIST_VOLUME_BACKUPS
from controller.model.errors import ChangeFailed
from controller.model.history import EntryKind, HistoryEntry, StoredHistory
from controller.model.resources import Inventory, ResourceInfo, format_time
from controller.model.volume_backups import VolumeBackupState
from controller.state.bucket import ensure_blob_key, new_prefix, read_bucket
from controller.state.recovery_kit.reader import list_kits
from controller.state.recovery_kit.records import ROTATION_KEY
from controller.state.resources import records
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.restore_plan import entries_until
from discovery import clock
from discovery.client import Store
from discovery.kit.supervisor import run_all
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict
from hostd.tables import NODES, SUSPENSIONS
from hostd.types.jobs import Suspension
from hostd.types.limits import MIB

_POLL_INTERVAL_S = 0.2
_VOLUME_PROGRESS_INTERVAL_S = 5.0
_CONCURRENT_COPIES_MAX = 4
_COMMIT_TIME_STEP_S = 0.001
_RESTORE_MIN_BYTES_PER_S = MIB // 4
"""The slowest rate, in compressed bytes, at which data is expected to be restored."""


class KitRestore:
    """The steps that a restore from a kit adds to those of `ClusterRestore`."""

    def __init__(self, clients: RootClients, moment: KitMoment, *, is_drill: bool) -> None:
        self._clients, self._store, self._moment, self._is_drill = clients, clients.store, moment, is_drill
        self._kit, self.plan = moment.kit, moment.plan
        self._apps = self.plan.state.apps()
        self._inventory = InventoryStore(clients.store, records_history=False)
        self._controller = RootControllerClient(clients)
        self._target = replace(self._kit.access, prefix=new_prefix())
        self._timeout_s = READY_TIMEOUT_S + moment.size_bytes / _RESTORE_MIN_BYTES_PER_S
        self._progress: dict[str, str] = {}
        self._progress_due_s: dict[str, float] = {}

    async def claim_prefix(self) -> None:
        """Check that the bucket accepts a copy, and record its prefix. Raises `Unavailable`."""
        if not self._is_drill:
            await Bucket(self._target).probe()
            prefix = self._target.prefix
            await tables.RESTORE_PREFIXES.update(self._store, "", lambda earlier: [*(earlier or ()), prefix])

    async def copy_history(self) -> None:
        """Copy the blobs and repositories to a new prefix. An earlier attempt's servers may have changed its copy."""
        if self._is_drill:
            return
        print_line(f"Copying the blobs and {len(self.plan.repositories)} repositories to {self._target.prefix}")
        directories = ("sha256", *(f"backups/{item.database.name}" for item in self.plan.repositories))
        slots = asyncio.Semaphore(_CONCURRENT_COPIES_MAX)

        async def copy(directory: str) -> None:
            async with slots:
                await copy_directory(self._kit.access, directory, self._target.prefix)

        await run_all(*map(copy, directories))

    async def leave_current_bucket(self) -> None:
        """Stop using the cluster's own prefix, so that deleting its apps deletes nothing there."""
        await tables.RECOVERY_KIT.delete(self._store)
        if await read_bucket(self._store):
            await BlobLocation(self._clients).redeploy(None)

    async def restore_blobs(self) -> None:
        """Upload the blobs of a drill. Otherwise, check that the blob store reaches the bucket."""
        if self._is_drill:
            blobs = await self._clients.blobstore()
            for digest in sorted(self._moment.blob_digests):
                with contextlib.suppress(BlobNotFound):  # The original cluster has collected it.
                    await blobs.store(digest, await self._moment.read_blob(digest), timeout_s=BLOB_UPLOAD_TIMEOUT_S)
            return
        await (await self._clients.blobstore()).probe_bucket(self._target)
        prefixes = await tables.RESTORE_PREFIXES.get(self._store) or ()
        # The operator may have set up a kit in such a prefix, instead of repeating the restore.
        kits = await list_kits(replace(self._target, prefix=""))
        for prefix in set(prefixes) - {"", self._target.prefix, *kits}:
            await Bucket(replace(self._target, prefix=prefix)).delete_all()

    async def request_data(self) -> None:
        """Write the records that make the controller restore the databases and volumes, and set the bucket.

        The apps' records must exist, or their blobs would count as garbage.
        """
        plan = self.plan
        if not self._is_drill:
            await ensure_blob_key(self._store)
            await tables.BUCKET.put(self._store, "", {"access": msgspec.json.encode(self._target).decode()})
            await self._write_histories()
        for repository in plan.repositories if self._is_drill else ():
            plan.inventory.resources[repository.name] = replace(repository, foreign_bucket=self._kit.access)
        for appliance_id, history in plan.histories.items():
            await tables.BACKUP_HISTORIES.put(self._store, f"{appliance_id}/backups", history)
        await add_in_batches(self._inventory, plan.inventory)
        for app_id, state in plan.volume_states.items():
            await tables.VOLUME_BACKUPS.put(self._store, app_id, state)

    async def _write_histories(self) -> None:
        state = self.plan.state
        for app_id, history in state.continued_histories(self._moment.histories, clock.now_s()).items():
            await tables.HISTORIES.put(self._store, app_id, history)
        for name, point in state.read(tables.RESTORE_POINTS).items():
            items = (
                item for item in self.plan.databases.values() if tables.RESTORE_POINTS.owner_id(name) in item.app_ids
            )
            end_at = max((item.restored_to_at for item in items), default=0) + 1
            is_archived = all(item.position.created_at <= end_at for item in point.databases if item.position)
            if is_archived and tables.RESTORE_POINTS.owner_id(name) in self._apps:
                await tables.RESTORE_POINTS.put(self._store, name, point)
        for item in state.items:
            if item.key == ROTATION_KEY:
                await self._store.put(item.key, item.value)

    async def retry_failed_data(self) -> None:
        """Request the restores again that have failed in an interrupted run."""

        def retry_copies(inventory: Inventory) -> None:
            for name, item in self.plan.databases.items():
                if (failed := inventory.resources.get(name)) and failed.source and failed.copy_error and not item.error:
                    repository = failed.source_repository or ""
                    inventory.resources[name] = records.begin_recovery(failed, repository, failed.source.target_at)

        def retry_volumes(planned: VolumeBackupState, state: VolumeBackupState | None) -> VolumeBackupState | None:
            for name, status in planned.volumes.items():
                if state and state.status(name).restore_error and not state.status(name).last_restore:
                    state = state.with_status(name, pending_restore=status.pending_restore, restore_error="")
            return state

        await self._inventory.update(retry_copies)
        for app_id, planned in self.plan.volume_states.items():
            await tables.VOLUME_BACKUPS.update(self._store, app_id, partial(retry_volumes, planned))

    async def apps_with_data(self) -> AsyncIterator[str]:
        """Yield the ID of each app once its data is restored or has failed, and record that in the plan's items.

        Raises `Unavailable` if a part has failed and the bucket does not respond, so that the restore can be repeated.
        """
        databases = {name: item for name, item in self.plan.databases.items() if not item.error}
        volumes = {key: item for key, item in self.plan.volumes.items() if not item.error}
        waiting_ids, started_s = tables.APPS.decode_all(self.plan.records).names(), clock.monotonic_s()
        while True:
            blocked_ids = {id for item in (*databases.values(), *volumes.values()) for id in item.app_ids}
            for app_id in sorted(waiting_ids - blocked_ids):
                yield app_id
            waiting_ids &= blocked_ids
            if not (databases or volumes):
                return
            await asyncio.sleep(_POLL_INTERVAL_S)
            elapsed_s, ended = clock.monotonic_s() - started_s, []
            infos = {info.name: info for info in await self._controller.send(LIST_RESOURCES())} if databases else {}
            for name in list(databases):
                if await self._has_database_ended(databases[name], infos.get(name), elapsed_s):
                    ended.append(databases.pop(name))
            ended += [volumes.pop(key) for key in list(volumes) if await self._has_volume_ended(key, elapsed_s)]
            if any(item.error for item in ended):
                await Bucket(self._kit.access).list_directories()

    def _print_progress(self, item: DataItem, text: str) -> None:
        if self._progress.get(item.label) != text:
            self._progress[item.label] = text
            print_line(f"Waiting for {item.label}: {text}")

    async def _has_database_ended(self, item: DataItem, info: ResourceInfo | None, elapsed_s: float) -> bool:
        message = info.message or info.state if info else "it was not created"
        if info and info.state == "ready":
            await self._check_database(item, info.name)
        elif info is None or info.state == "removed" or (info.state == "failed" and elapsed_s > BUILD_RETRY_TIMEOUT_S):
            item.error = message
        elif elapsed_s > self._timeout_s:
            item.error = f"not ready after {self._timeout_s:.0f} s: {message}"
        else:
            self._print_progress(item, message)
            return False
        return True

    async def _check_database(self, item: DataItem, name: str) -> None:
        """Compare a server's report with the plan."""
        inventory = await self._inventory.read()
        resource = inventory.resources[name]
        if report := (await self._inventory.status(inventory.appliances[resource.appliance].id)).seed:
            item.warning = report.warning
            if report.warning or item.restored_to_at != self.plan.target_at:  # Otherwise no commit was in between.
                item.restored_to_at = report.restored_until_at or item.restored_to_at
            if resource.database.name in (report.incomplete_databases or ()):
                item.error = "it was created or filled after the last archived commit"
            elif 0 < self.plan.target_at < report.restored_until_at:
                item.error = "it has commits from after the requested time"

    async def _has_volume_ended(self, key: str, elapsed_s: float) -> bool:
        item, (app_id, _, name) = self.plan.volumes[key], key.partition(".")
        state = await tables.VOLUME_BACKUPS.get(self._store, app_id) or VolumeBackupState()
        status, planned = state.status(name), self.plan.volume_states[app_id].status(name).pending_restore
        if status.last_restore:
            is_planned = planned and status.last_restore.backup.id == planned.backup.id
            item.error = "" if is_planned else "another backup than the planned one was restored"
        elif status.restore_error or elapsed_s > self._timeout_s:
            item.error = status.restore_error or f"it did not finish within {self._timeout_s:.0f} s"
        else:
            self._print_progress(item, state.waiting_reason or await self._volume_progress(app_id, name, state))
            return False
        return True

    async def _volume_progress(self, app_id: str, name: str, state: VolumeBackupState) -> str:
        """Return restic's last line. The controller reads it from the job's log, so it is requested less often."""
        key, now_s = f"{app_id}.{name}", clock.monotonic_s()
        if state.run is None or now_s < self._progress_due_s.setdefault(key, now_s + _VOLUME_PROGRESS_INTERVAL_S):
            return self._progress.get(self.plan.volumes[key].label, "restoring its files")
        del self._progress_due_s[key]
        reports = await self._controller.send(LIST_VOLUME_BACKUPS(app_id))
        return next((item.progress for item in reports if item.name == name and item.progress), "restoring its files")

    async def record_outage(self, app_id: str) -> None:
        """Mark the end of an app's archived commits in its history. A restore to a later time would return those."""
        resources = self.plan.inventory.resources
        items = (
            item
            for name, item in self.plan.databases.items()
            if name in resources and resources[name].provider == "postgres"
        )
        end_at = min((item.restored_to_at for item in items if app_id in item.app_ids and not item.error), default=0)
        outage = HistoryEntry(end_at + _COMMIT_TIME_STEP_S, EntryKind.OUTAGE)

        def insert(history: StoredHistory | None) -> StoredHistory | None:
            if history is None or outage in history.entries:
                return history
            index = len(entries_until(history, outage.at))
            return replace(history, entries=(*history.entries[:index], outage, *history.entries[index:]))

        if end_at and not self.plan.target_at:  # Otherwise the old archive ends by itself.
            await tables.HISTORIES.update(self._store, app_id, insert)

    async def suspend_without_data(self, app_id: str) -> list[str]:
        """Suspend an app that lacks a database, and say so. A missing volume stops its jobs by itself."""
        app = self._apps.get(app_id)
        if app is None or not any(item.error and app_id in item.app_ids for item in self.plan.databases.values()):
            return []
        await SUSPENSIONS.put(self._store, app_id, Suspension(app_name=app.name, stops_jobs=True))
        self.plan.deploys.pop(app_id, None)
        return [f"app {app.name} is suspended"]

    async def finish_data(self) -> list[str]:
        """Remove what only the restore needed, and return all failures."""
        await self._forget_lost_copies()
        if self._is_drill:
            await self._forget_bucket()
        items = (*self.plan.databases.values(), *self.plan.volumes.values())
        failures = [f"{item.label}: {item.error or item.warning}" for item in items if item.error or item.warning]
        return list(dict.fromkeys([*self.plan.defects, *failures]))

    async def finish_deploy(self, app_id: str) -> None:
        """Deploy the release that the plan has for an app. Raises `ServiceError`."""
        release_id = self.plan.deploys[app_id]
        print_line(f"Finishing the deploy of {self._apps[app_id].name}")
        if (await tables.APPS.get(self._store, app_id) or self._apps[app_id]).release_id != release_id:
            patch = ConfigPatch(
                request_id=f"restore-{self._kit.id[:16]}-{app_id[:16]}", rollback=Rollback(release_id=release_id)
            )
            change = await self._controller.send(PATCH_CONFIG(app_id, body=patch))
            while change.outcome is None:  # Each of its steps has a deadline.
                await asyncio.sleep(_POLL_INTERVAL_S)
                change = await self._controller.send(GET_CHANGE(change.id))
            if change.outcome.error:
                raise ChangeFailed(change.outcome.error.message)

    async def _forget_bucket(self) -> None:
        """Delete the only records that hold the bucket's credentials, and the references to them."""

        def forget(name: str, inventory: Inventory) -> None:
            inventory.resources.pop(name, None)
            for appliance in list(inventory.appliances.values()):
                if appliance.former_repository == name:
                    inventory.appliances[appliance.name] = replace(appliance, former_repository="")

        def disable_backups(key: str, inventory: Inventory) -> None:
            inventory.volume_policies.pop(key, None)

        for key in self.plan.inventory.volume_policies:
            await self._inventory.update(partial(disable_backups, key))
        for repository in self.plan.repositories:
            await self._inventory.update(partial(forget, repository.name))

    async def _forget_lost_copies(self) -> None:
        """Do not report the volumes of the old cluster's nodes as replaced copies that the operator should delete."""
        node_ids = (await NODES.list(self._store)).names()

        def forget(state: VolumeBackupState | None) -> VolumeBackupState:
            state = state or VolumeBackupState()
            for name, status in state.volumes.items():
                copies = {copy: host_id for copy, host_id in status.replaced_copies.items() if host_id in node_ids}
                state = state.with_status(name, replaced_copies=copies)
            return state

        for app_id in self.plan.volume_states:
            await tables.VOLUME_BACKUPS.update(self._store, app_id, forget)

    async def commit(self) -> None:
        """Record that the apps may start, so that a repeated restore keeps their data.

        The kit is enabled too, but the leader writes no version while the restore is in progress.
        """
        kit, kits = self._kit, await list_kits(replace(self._kit.access, prefix=""))
        generations = (
            versions[-1].generation for versions in kits.values() if versions[-1].key_id == kit.settings.key_id
        )
        settings = replace(kit.successor_settings(), generation=max([kit.version.generation, *generations]) + 1)

        async def commit(transaction: Transaction) -> None:
            marker = f"{kit.access.prefix}@{kit.version.sequence}@{self.plan.target_at}"
            await transaction.put(tables.CLUSTER_RESTORE, "", marker)
            transaction.delete(tables.RESTORE_PREFIXES, "")
            if not self._is_drill:
                await transaction.put(tables.RECOVERY_KIT, "", settings)
                if not tables.KIT_RISK_ACCEPTED.decode_all(kit.items).readable:
                    transaction.delete(tables.KIT_RISK_ACCEPTED, "")  # It was accepted for the replaced cluster.

        await transact(self._store, commit)


async def committed_source(store: Store, source: KitSource) -> KitSource | None:
    """Return the source of a restore that was interrupted after `KitRestore.commit`, if there is one."""
    prefix, *fields = (await tables.CLUSTER_RESTORE.get(store) or "").split("@")
    if not fields:
        return None
    access, target_at = replace(source.access, prefix=prefix), float(fields[1]) if fields[1:] else 0
    if source.target_at and source.target_at != target_at:
        moment = format_time(target_at) if target_at else "the newest state"
        hint = "run the command without --at to finish it, or pass --remove-apps to start again"
        raise Conflict(f"a restore to {moment} was interrupted", hint=hint)
    return dataclasses.replace(source, access=access, version=int(fields[0]), target_at=target_at, allows_partial=True)
