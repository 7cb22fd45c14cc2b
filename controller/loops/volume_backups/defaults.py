"""Enable the backups of volumes that have them by default. Runs in the controller leader.

Those are the volumes of compose projects, and those of all apps once the cluster has a recovery kit. Forks have none.
The result is an ordinary policy, which the app's owner can change. Disabling it stores an opt-out.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from controller import tables
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, is_system
from controller.model.resources import Inventory, VolumeBackupPolicy
from controller.state.desired import DesiredState
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from controller.state.volume_backups import DEFAULT_INTERVAL_S, unsupported_reason
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table

_SETTING_TABLES: tuple[Table[Any], ...] = (tables.CLUSTER_RESTORE, tables.RECOVERY_KIT)


class DefaultPolicies:
    """A work queue of the apps that have volumes."""

    def __init__(self, store: ControllerStore, informers: Informers, desired: DesiredState) -> None:
        self._store = store
        self._informers = informers
        self._desired = desired

    def start(self, supervisor: Supervisor) -> None:
        """Start the queue."""
        self._queue = supervisor.queue("default volume backups", self._reconcile)
        self._desired.subscribe(self._on_app_change)
        for table in _SETTING_TABLES:
            self._informers.of(table).subscribe(self._add_all)

    def _on_app_change(self, app_id: str) -> None:
        if self._desired.volumes_of(app_id):
            self._queue.add(app_id)

    def _add_all(self, _: str) -> None:
        for volume in self._desired.volumes.values():
            self._queue.add(volume.app_id)

    def _is_covered(self, app: App) -> bool:
        if self._informers.of(tables.CLUSTER_RESTORE).revisions:  # A restore brings its own policies.
            return False
        has_kit = bool(self._informers.of(tables.RECOVERY_KIT).revisions)
        return not is_system(app) and not app.fork and (has_kit or COMPOSE_PROJECT_META_KEY in app.meta)

    async def _reconcile(self, app_id: str) -> None:
        await self._desired.wait_synced()
        await self._informers.wait_synced(tables.VOLUME_POLICIES, *_SETTING_TABLES)
        app = self._desired.apps.get(app_id)
        if app is None or not app.release_id or self._desired.is_held(app_id) or not self._is_covered(app):
            return
        processes = (await self._store.release(app_id, app.release_id)).processes.values()
        mounted = {mount.name for process in processes for mount in process.volumes}
        uncovered = mounted.difference(self._informers.of(tables.VOLUME_POLICIES).names_of(app_id))
        for key, volume in self._desired.volumes_of(app_id).items():
            if key in uncovered and volume.has_data and not unsupported_reason(app_id, volume.name, processes):
                await InventoryStore(self._store.raw).update_async(partial(self._enable, app_id, volume.name))

    async def _enable(self, app_id: str, name: str, inventory: Inventory) -> None:
        key = f"{app_id}.{name}"
        # An opt-out is stored before its policy is deleted, so it must be read after the inventory.
        if await self._store.raw.get(tables.VOLUME_BACKUP_OPT_OUTS.key(key)) is None:
            policy = VolumeBackupPolicy(app_id=app_id, name=name, interval_s=DEFAULT_INTERVAL_S)
            inventory.volume_policies.setdefault(key, policy)
