"""Record the state of an app's PostgreSQL databases before a release command, so that a rollback can return to it."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial

from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.registry import find_provider
from controller.model.apps import App
from controller.model.history import EntryKind
from controller.model.resources import Inventory, Resource
from controller.model.restore_points import DatabasePoint, RestorePoint
from controller.state import history_records
from controller.state.resources import records
from controller.state.resources.archiving import ANSWER_TIMEOUT_S, archive_now, ask_primary
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.reports import current_history
from controller.state.store import ControllerStore, require_app
from discovery.client import Store
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import ServiceError

_ERROR_CHARS_MAX = 200


async def record_restore_point(store: ControllerStore, app: App, release_id: str) -> list[str]:
    """Record a point for a release whose command is about to start. Return lines for the output of the deploy.

    A failure is only reported, because it must not block the deploy. A fork has no backups, and a first deploy has
    no code to return to, so neither gets a point.
    """
    if app.fork or release_id in ("", app.release_id):
        return []
    try:
        await transact(store.raw, partial(_record_migration, app.id, EntryKind.MIGRATION_START, release_id))
        point = await _record(store, app, release_id)
    except ServiceError as error:
        return [_warning("", error.message)]
    databases = point.databases if point else ()
    if warnings := [_warning(f" for {item.resource}", item.error) for item in databases if not item.position]:
        return warnings
    names = ", ".join(item.resource for item in databases)
    return [f"Recorded a restore point of {names} for `flynn release rollback --with-data`"] if names else []


async def record_migration_end(store: ControllerStore, app: App, release_id: str) -> None:
    """Record that a release command has succeeded. With a recovery kit, also try to archive its changes.

    The kit gets the new code within a second of the rollout. Its data should not be from before the command.
    """
    if app.fork or not app.release_id:
        return
    await transact(store.raw, partial(_record_migration, app.id, EntryKind.MIGRATION_END, release_id))
    with contextlib.suppress(ServiceError):  # A restore runs the command again if this has failed.
        if await tables.RECOVERY_KIT.get(store.raw):
            inventory = await InventoryStore(store.raw).read()
            resources = records.used_by(inventory, app.id)
            await asyncio.gather(*(archive_now(store.raw, inventory, item, ANSWER_TIMEOUT_S) for item in resources))


async def _record_migration(app_id: str, kind: EntryKind, release_id: str, transaction: Transaction) -> None:
    await require_app(transaction, app_id)
    await history_records.record(transaction, app_id, history_records.entry(kind, value=release_id))


def _warning(subject: str, reason: str) -> str:
    return f"Warning: no restore point was recorded{subject} ({reason}), so a rollback cannot undo this command"


async def _record(store: ControllerStore, app: App, release_id: str) -> RestorePoint | None:
    if not (await store.resource_env(app.id) and await store.is_deployed(app)):
        return None
    inventory = await InventoryStore(store.raw).read()
    resources = [item for item in records.used_by(inventory, app.id) if find_provider(item.provider).has_wal_positions]
    if not resources:
        return None
    release = await store.release(app.id, release_id)
    databases = await asyncio.gather(*(_database_point(store.raw, inventory, item, app.id) for item in resources))
    point = RestorePoint(release_id=release.id, number=release.number, base_id=app.release_id, databases=(*databases,))

    async def write(transaction: Transaction) -> RestorePoint | None:
        name = f"{app.id}/{release.id}"
        await require_app(transaction, app.id)
        if not await transaction.exists(tables.RELEASES, name):
            return None
        stored = await transaction.get(tables.RESTORE_POINTS, name)
        if stored and stored.base_id == point.base_id:  # An earlier attempt of the command may have changed data.
            return stored
        await transaction.put(tables.RESTORE_POINTS, name, point)
        return point

    return await transact(store.raw, write)


async def _database_point(store: Store, inventory: Inventory, resource: Resource, app_id: str) -> DatabasePoint:
    appliance, database = inventory.appliances[resource.appliance], resource.database.name
    point = DatabasePoint(
        resource=resource.name, variable=resource.attachments[app_id], appliance=appliance.name, database=database
    )
    try:
        status = await InventoryStore(store).status(appliance.id)
        if not (backups := current_history(appliance, status).backups):
            return replace(point, error="it has no usable backup yet")
        if not status.has_primary:
            return replace(point, error="its server has no primary")
        answer = await ask_primary(store, appliance.id, database, app_id)
    except TimeoutError:
        return replace(point, error=f"its server did not answer within {ANSWER_TIMEOUT_S:g} s")
    except ServiceError as error:
        return replace(point, error=error.message[:_ERROR_CHARS_MAX])
    return replace(
        point,
        position=answer.position,
        error=answer.error[:_ERROR_CHARS_MAX],
        repository=appliance.repository,
        backup_at=backups[-1].finished_at,
        size_bytes=answer.size_bytes,
    )
