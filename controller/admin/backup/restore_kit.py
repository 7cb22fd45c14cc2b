"""Check a recovery kit, and restore its blobs, databases and volumes.

Invariant: the kit's own prefix is only read. A real restore works on a copy under a new prefix, which becomes a kit
only after the restore has ended. A drill reads in place, through records that it deletes at its end.

The controller restores the data, in the same jobs as for `flynn pg restore` and `flynn volume restore`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from controller import tables
from controller.admin.backup.dumps import READY_TIMEOUT_S, RootControllerClient
from controller.admin.backup.kit_plan import KitPlan
from controller.admin.backup.repositories import copy_directory, list_repositories
from controller.admin.backup.restore_resources import add_in_batches
from controller.admin.blobstore import BlobLocation
from controller.admin.rootcommand import BLOB_UPLOAD_TIMEOUT_S, RootClients, print_line
from controller.blobstore.encryption import fixed_keys
from controller.blobstore.errors import BlobCorrupt, BlobKeyMissing, BlobNotFound
from controller.blobstore.s3 import Bucket
from controller.model.cluster import BucketAccess
from controller.model.errors import KitPartial
from controller.model.resources import Inventory, format_time
from controller.model.volume_backups import VolumeBackupState
from controller.state.bucket import new_prefix, read_bucket
from controller.state.missing_blobs import find_missing
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.reader import RecoveryKit, list_kits, open_kit
from controller.state.resources.inventory import InventoryStore
from discovery import clock
from discovery.client import Store
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, Invalid
from hostd.tables import NODES, SUSPENSIONS
from hostd.types import MIB, Suspension

_POLL_INTERVAL_S = 1.0
_RESTORE_MIN_BYTES_PER_S = MIB // 4
"""The slowest rate, in compressed bytes, at which data is expected to be restored."""


@dataclass(frozen=True, kw_only=True)
class KitSource:
    """The kit to restore. An empty `access.prefix`, and 0 for `version` or `target_at`, select the newest."""

    access: BucketAccess
    key: RecoveryKey
    version: int = 0
    target_at: float = 0
    allows_partial: bool = False

    async def open(self) -> RecoveryKit:
        """Read the kit. Raises as `open_kit` does, and `Invalid` for a time that no version covers."""
        if not self.target_at:
            return await open_kit(self.access, self.key, self.version)
        if self.target_at > clock.now_s():
            raise Invalid(f"{format_time(self.target_at)} is in the future", hint="omit --at for the newest state")
        key_id, kits = self.key.settings().key_id, await list_kits(self.access)
        versions = [(version, prefix) for prefix in kits for version in kits[prefix] if version.key_id == key_id]
        if not versions:
            return await open_kit(self.access, self.key)  # This raises the reason.
        earlier = [(version, prefix) for version, prefix in versions if version.stored_at <= self.target_at]
        if not earlier:
            first = format_time(min(version.stored_at for version, _ in versions) + 1)
            raise Invalid("the recovery kit has no version that old", hint=f"choose {first} or later")
        generation = max(version.generation for version, _ in earlier)
        sequences = {prefix: version.sequence for version, prefix in earlier if version.generation == generation}
        if len(sequences) > 1:
            message = f"several clusters used this recovery key at that time: {', '.join(sequences)}"
            raise Conflict(message, hint="choose one with --prefix")
        prefix, sequence = sequences.popitem()
        return await open_kit(replace(self.access, prefix=prefix), self.key, sequence)

    async def open_committed(self, store: Store) -> RecoveryKit | None:
        """Return the kit of a restore that was interrupted after `KitRestore.commit`, if there is one."""
        prefix, _, sequence = (await tables.CLUSTER_RESTORE.get(store) or "").partition("@")
        return await open_kit(replace(self.access, prefix=prefix), self.key, int(sequence)) if sequence else None


class KitRestore:
    """The steps that a restore from a kit adds to those of `ClusterRestore`. Call `check` first."""

    plan: KitPlan

    def __init__(self, clients: RootClients, kit: RecoveryKit, *, is_drill: bool) -> None:
        self._clients, self._store, self._kit, self._is_drill = clients, clients.store, kit, is_drill
        self._inventory = InventoryStore(clients.store)
        self._source = Bucket(kit.access, fixed_keys(tables.BLOB_KEYS.decode_all(kit.items).readable))
        self._target = replace(kit.access, prefix=new_prefix())
        self._intact_digests: list[str] = []
        self._timeout_s = READY_TIMEOUT_S
        self._last_generation = kit.version.generation

    async def check(self, source: KitSource) -> None:
        """Read all blobs, list all repositories and make the plan. Raises `KitPartial` or `Unavailable`."""
        objects = await list_repositories(self._kit)
        size_bytes = sum(item.size_bytes for listing in objects.values() for item in listing)
        self._timeout_s += size_bytes / _RESTORE_MIN_BYTES_PER_S
        self.plan = KitPlan(self._kit.items, objects, target_at=source.target_at, is_drill=self._is_drill)
        for blob in await self._source.list_blobs():
            with contextlib.suppress(BlobNotFound, BlobCorrupt, BlobKeyMissing):
                async for _ in await self._read_blob(blob.digest):
                    pass
                self._intact_digests.append(blob.digest)
        values = {record.key: record.value for record in self.plan.records}
        for condition in find_missing(values, set(self._intact_digests)):
            self.plan.defects.append(f"{condition.subject} of app {condition.app}: a blob is missing or damaged")
        if self.plan.defects and not source.allows_partial:
            raise KitPartial(
                "\n  ".join(["the recovery kit is incomplete, so nothing was restored:", *self.plan.defects]),
                hint="choose another time with --at, or restore the rest with --allow-partial",
            )
        for versions in (await list_kits(replace(self._kit.access, prefix=""))).values():
            if versions[-1].key_id == self._kit.settings.key_id:
                self._last_generation = max(self._last_generation, versions[-1].generation)

    async def _read_blob(self, digest: str) -> AsyncIterator[bytes]:
        _, chunks = await self._source.read(digest.removeprefix("sha256:"))
        return chunks

    async def copy_history(self) -> None:
        """Copy the blobs and repositories to a new prefix. An earlier attempt's servers may have changed its copy."""
        if self._is_drill:
            return
        await Bucket(self._target).probe()
        await tables.RESTORE_PREFIXES.update(self._store, "", lambda earlier: [*(earlier or ()), self._target.prefix])
        print_line(f"Copying the blobs and {len(self.plan.repositories)} repositories to {self._target.prefix}")
        for directory in ("sha256", *(f"backups/{item.database.name}" for item in self.plan.repositories)):
            await copy_directory(self._kit.access, directory, self._target.prefix)

    async def leave_current_bucket(self) -> None:
        """Stop using the cluster's own prefix, so that deleting its apps deletes nothing there."""
        await tables.RECOVERY_KIT.delete(self._store)
        if await read_bucket(self._store):
            await BlobLocation(self._clients).redeploy(None)

    async def restore_blobs(self) -> None:
        """Give the blob store the kit's blobs. The apps' records must exist, or the blobs would count as garbage."""
        if self._is_drill:
            blobs = await self._clients.blobstore()
            for digest in self._intact_digests:
                with contextlib.suppress(BlobNotFound):  # The original cluster has collected it.
                    await blobs.store(digest, await self._read_blob(digest), timeout_s=BLOB_UPLOAD_TIMEOUT_S)
            return
        await BlobLocation(self._clients).use_bucket(self._target)
        prefixes = await tables.RESTORE_PREFIXES.get(self._store) or ()
        # The operator may have set up a kit in such a prefix, instead of repeating the restore.
        kits = await list_kits(replace(self._target, prefix=""))
        for prefix in set(prefixes) - {"", self._target.prefix, *kits}:
            await Bucket(replace(self._target, prefix=prefix)).delete_all()

    async def request_data(self) -> None:
        """Write the records that make the controller restore the databases and volumes."""
        plan = self.plan
        for repository in plan.repositories if self._is_drill else ():
            plan.inventory.resources[repository.name] = replace(repository, foreign_bucket=self._kit.access)
        for appliance_id, history in plan.histories.items():
            await tables.BACKUP_HISTORIES.put(self._store, f"{appliance_id}/backups", history)
        await add_in_batches(self._inventory, plan.inventory)
        for app_id, state in plan.volume_states.items():
            await tables.VOLUME_BACKUPS.put(self._store, app_id, state)

    async def wait_for_data(self) -> None:
        """Wait until each database and volume is restored or has failed, and record that in the plan's items.

        Raises `Unavailable` if one has failed and the bucket does not respond, so that the restore can be repeated.
        """
        deadline_s = clock.monotonic_s() + self._timeout_s
        pending = {name: item for name, item in self.plan.databases.items() if not item.error}
        failures = await RootControllerClient(self._clients).wait_until_ready(pending, self._timeout_s)
        for name, item in pending.items():
            item.error = failures.get(name, "")
            resource = self.plan.inventory.resources[name]
            appliance = self.plan.inventory.appliances[resource.appliance]
            if report := (await self._inventory.status(appliance.id)).seed:
                item.restored_to_at, item.warning = report.restored_until_at or item.restored_to_at, report.warning
            if item.warning and resource.created_at > item.restored_to_at:
                item.error = "it is empty, because it was created after the last archived commit"
        for key, item in self.plan.volumes.items():
            if not item.error:
                print_line(f"Waiting for {item.label}")
                item.error = await self._wait_for_volume(key, deadline_s)
        if failures or any(item.error for item in self.plan.volumes.values()):
            await self._source.list_directories()

    async def _wait_for_volume(self, key: str, deadline_s: float) -> str:
        """Return the error of a volume's restore, or an empty string once it has succeeded."""
        app_id, _, name = key.partition(".")
        while True:
            state = await tables.VOLUME_BACKUPS.get(self._store, app_id) or VolumeBackupState()
            status = state.status(name)
            if status.last_restore:
                return ""
            if status.restore_error or clock.monotonic_s() > deadline_s:
                return status.restore_error or f"it did not finish within {self._timeout_s:.0f} s"
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def finish_data(self) -> list[str]:
        """Suspend the apps that lack a database, and return all failures. A missing volume stops its jobs by itself."""
        await self._forget_lost_copies()
        if self._is_drill:
            await self._forget_bucket()
        apps = tables.APPS.decode_all(self.plan.records).readable
        failed_names = [name for name, item in self.plan.databases.items() if item.error]
        app_ids = {id for name in failed_names for id in self.plan.app_ids_by_database[name]} & apps.keys()
        for app_id in app_ids:
            await SUSPENSIONS.put(self._store, app_id, Suspension(app_name=apps[app_id].name, stops_jobs=True))
        items = (*self.plan.databases.values(), *self.plan.volumes.values())
        failures = [
            *self.plan.defects,
            *(f"{item.label}: {item.error or item.warning}" for item in items if item.error or item.warning),
        ]
        return [*dict.fromkeys(failures), *sorted(f"app {apps[app_id].name} is suspended" for app_id in app_ids)]

    def report(self) -> str:
        """Describe the time to which each part was restored."""
        state = f"apps, users and settings: {format_time(self._kit.version.stored_at)}"
        items = (*self.plan.databases.values(), *self.plan.volumes.values())
        return "\n  ".join(["Restored to these times:", state, *map(str, items), *self.plan.exclusions])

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

        async def commit(transaction: Transaction) -> None:
            await transaction.put(tables.CLUSTER_RESTORE, "", f"{self._kit.access.prefix}@{self._kit.version.sequence}")
            transaction.delete(tables.RESTORE_PREFIXES, "")
            if not self._is_drill:
                settings = replace(self._kit.successor_settings(), generation=self._last_generation + 1)
                await transaction.put(tables.RECOVERY_KIT, "", settings)
                if not tables.KIT_RISK_ACCEPTED.decode_all(self._kit.items).readable:
                    transaction.delete(tables.KIT_RISK_ACCEPTED, "")  # It was accepted for the replaced cluster.

        await transact(self._store, commit)
