"""Clean up after a rollback with data that has ended early: start the apps that it stopped, and delete its copies."""

from __future__ import annotations

from controller import tables
from controller.model.resources import Inventory
from controller.state.resources import records
from controller.state.resources.inventory import InventoryStore
from controller.state.stopped_apps import start_app
from controller.state.store import ControllerStore
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor


class RollbackCleaner:
    """The change cannot do this itself, because it may be cancelled while no leader runs it."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        self._resources = informers.of(tables.RESOURCES)
        self._stopped_apps = informers.of(tables.STOPPED_APPS)
        copies = supervisor.loop("rollback copies", self._delete_copies)
        starts = supervisor.queue("stopped apps", self._start_app)

        def check_stopped_apps(_: str) -> None:
            for app_id in self._stopped_apps.readable:
                starts.add(app_id)

        self._resources.subscribe(copies.wake)
        self._stopped_apps.subscribe(starts.add)
        informers.of(tables.CHANGES).subscribe(copies.wake)
        informers.of(tables.CHANGES).subscribe(check_stopped_apps)
        informers.of(tables.APPS).subscribe(starts.add)  # A stopped app may return from the trash.

    async def _has_ended(self, change_id: str) -> bool:
        stored = await tables.CHANGES.list(self._store.raw, change_id)
        return not stored.unreadable and all(record.change.outcome for record in stored.readable.values())

    async def _start_app(self, app_id: str) -> None:
        stopped = self._stopped_apps.readable.get(app_id)
        if stopped and await self._has_ended(stopped.change_id):
            await start_app(self._store, app_id, stopped.change_id)

    async def _delete_copies(self) -> None:
        copies = filter(records.is_visible, self._resources.readable.values())
        change_ids = sorted({item.rollback.change_id for item in copies if item.rollback})
        ended_ids = {id for id in change_ids if await self._has_ended(id)}

        def delete(inventory: Inventory) -> None:
            for name, resource in inventory.resources.items():
                if resource.rollback and resource.rollback.change_id in ended_ids:  # The switch removes this mark.
                    inventory.resources[name] = records.deleted(resource)

        if ended_ids:
            await InventoryStore(self._store.raw).update(delete)
