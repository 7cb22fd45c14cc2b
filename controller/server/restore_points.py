"""Record the state of a deploy's PostgreSQL databases before its migrations, so that a rollback can return to it.

A deploy has a set of apps. The functions take it as `releases`, with the release that each app is about to get. For an
app that does not change, that is its current release.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from functools import partial

from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.registry import find_provider
from controller.model.apps import App
from controller.model.endpoints.releases import ROLL_BACK_DATA
from controller.model.history import EntryKind
from controller.model.releases import Release
from controller.model.remedies import remedy_with_call
from controller.model.resources import Inventory, Resource
from controller.model.restore_points import (
    DatabasePoint,
    KeptMigration,
    NewDataRollback,
    PointMember,
    RestorePoint,
    completed_points,
    next_rank,
)
from controller.state import history_records
from controller.state.resources import records
from controller.state.resources.archiving import ANSWER_TIMEOUT_S, archive_now, ask_primary
from controller.state.resources.inventory import InventoryStore
from controller.state.resources.reports import current_history
from controller.state.store import ControllerStore, require_app
from discovery.client import Store
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Remedy, ServiceError
from hostd.types.volumes import BUILD_CACHE_VOLUME

_ERROR_CHARS_MAX = 200


async def record_restore_point(store: ControllerStore, releases: Sequence[Release]) -> list[str]:
    """Record one point before the first migration of a deploy. Return lines for the output of the deploy.

    The call can be repeated until the first app has been rolled out. The earlier point then stays, because a migration
    may have changed the data since. A failure is only reported, because it must not block the deploy.
    """
    try:
        point = await _record(store, releases)
    except ServiceError as error:
        return [_warning("", error.message)]
    databases = point.databases if point else ()
    if warnings := [_warning(f" for {item.resource}", item.error) for item in databases if not item.position]:
        return warnings
    names = ", ".join(item.resource for item in databases)
    return [f"Recorded a restore point of {names} for `flynn release rollback --with-data`"] if names else []


async def record_migration_start(store: ControllerStore, app: App, release_id: str) -> None:
    """Record in an app's history that the migration of a release is about to start.

    The history counts a migration as undeployed until its release becomes current. One that is repeated in the current
    release would stay so forever, and is therefore left out.
    """
    if not app.fork and release_id != app.release_id:
        await transact(store.raw, partial(_record_migration, app.id, EntryKind.MIGRATION_START, release_id))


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


async def report_kept_migration(store: ControllerStore, releases: Sequence[Release]) -> Remedy | None:
    """Raise the problem `migration-kept` after a deploy was undone although one of its migrations had started.

    Return the rollback that undoes the migration too, or `None` if the deploy has no usable restore point. No problem
    is raised if the apps have no data or no previous code. The call can be repeated.
    """
    inventory = await InventoryStore(store.raw).read()
    apps = await _deployed_apps(store, releases)
    apps_with_data = [app for app in apps if await _has_data(store, inventory, app)]
    if not apps_with_data:
        return None
    new_ids = {release.app_id: release.id for release in releases}
    points = await _points_of(store.raw, new_ids)
    point = next((item for item in points if item.releases.items() <= new_ids.items()), None)
    if point and (point.undone_by or not all(item.position for item in point.databases)):
        point = None
    app = await _problem_app(store, apps_with_data)
    kept = KeptMigration(app_ids=tuple(item.id for item in apps_with_data), point_rank=point.rank if point else 0)
    await transact(store.raw, partial(_put_kept_migration, store.raw, app.id, kept))
    return _rollback_remedy(app, point) if point else None


async def end_kept_migration(store: ControllerStore, app_ids: Collection[str]) -> None:
    """End the problem `migration-kept` of these apps, because their code is known to fit their data again."""
    for name in await kept_migrations_of(store.raw, app_ids):
        await tables.KEPT_MIGRATIONS.delete(store.raw, name)


async def kept_migrations_of(store: Store, app_ids: Collection[str]) -> dict[str, KeptMigration]:
    """Return, by the name of its record, each kept migration that concerns one of these apps."""
    stored = (await tables.KEPT_MIGRATIONS.list(store)).readable
    return {name: kept for name, kept in stored.items() if not set(kept.app_ids).isdisjoint(app_ids)}


async def _has_data(store: ControllerStore, inventory: Inventory, app: App) -> bool:
    volumes = (await store.volumes(app.id)).values()
    return bool(records.used_by(inventory, app.id)) or any(item.name != BUILD_CACHE_VOLUME for item in volumes)


async def _problem_app(store: ControllerStore, apps: Sequence[App]) -> App:
    """Prefer an app with running processes, because nobody watches one that only runs a migration."""
    for app in apps:
        if (await store.formation(app.id, app.release_id)).processes:
            return app
    return apps[0]


async def _put_kept_migration(store: Store, app_id: str, kept: KeptMigration, transaction: Transaction) -> None:
    """Store a kept migration in place of the earlier ones of its apps, so that repeated failures are one problem."""
    await require_app(transaction, app_id)
    for name, earlier in (await kept_migrations_of(store, kept.app_ids)).items():
        # The data fits the code again only after a rollback to the earliest of these points.
        if 0 < earlier.point_rank < kept.point_rank:
            kept = replace(kept, point_rank=earlier.point_rank)
        if name != app_id:
            transaction.delete(tables.KEPT_MIGRATIONS, name)
    await transaction.put(tables.KEPT_MIGRATIONS, app_id, kept)


def _rollback_remedy(app: App, point: RestorePoint) -> Remedy:
    call = ROLL_BACK_DATA(app.id, body=NewDataRollback(before=point.id, app_ids=tuple(point.bases)))
    command = f"flynn -a {app.name} release rollback --with-data"
    return remedy_with_call("undo the migration, and lose all later writes", command, call)


async def _record_migration(app_id: str, kind: EntryKind, release_id: str, transaction: Transaction) -> None:
    await require_app(transaction, app_id)
    await history_records.record(transaction, app_id, history_records.entry(kind, value=release_id))


def _warning(subject: str, reason: str) -> str:
    return f"Warning: no restore point was recorded{subject} ({reason}), so a rollback cannot undo this command"


async def _deployed_apps(store: ControllerStore, releases: Sequence[Release]) -> list[App]:
    """Return the apps that a rollback could return. A fork has no backups, and a first deploy has no previous code."""
    apps = [await store.app(release.app_id) for release in releases]
    return [app for app in apps if not app.fork and await store.is_deployed(app)]


async def _points_of(store: Store, app_ids: Collection[str]) -> list[RestorePoint]:
    """Return the points that these apps own, newest first."""
    stored: dict[str, RestorePoint] = {}
    for app_id in app_ids:
        stored |= (await tables.RESTORE_POINTS.list(store, f"{app_id}/")).readable
    return completed_points(stored)


def _postgres_resources(inventory: Inventory, app_id: str) -> list[Resource]:
    return [item for item in records.used_by(inventory, app_id) if find_provider(item.provider).has_wal_positions]


async def _record(store: ControllerStore, releases: Sequence[Release]) -> RestorePoint | None:
    apps = await _deployed_apps(store, releases)
    if not any([await store.resource_env(app.id) for app in apps]):
        return None
    inventory = await InventoryStore(store.raw).read()
    release_of = {release.app_id: release for release in releases}
    members = [PointMember(app_id=app.id, release_id=release_of[app.id].id, base_id=app.release_id) for app in apps]
    # The first member owns the point. It uses a database, so that the other users of that database find the point
    # below. If possible, it also gets a new release, whose ID can then name the point.
    members.sort(key=lambda item: (not _postgres_resources(inventory, item.app_id), item.release_id == item.base_id))
    user_ids: dict[str, str] = {}  # By resource name, the first member that uses it.
    for member in members:
        for resource in _postgres_resources(inventory, member.app_id):
            user_ids.setdefault(resource.name, member.app_id)
    if not user_ids:
        return None

    sharing_ids = {app_id for name in user_ids for app_id in inventory.resources[name].attachments}
    earlier_points = await _points_of(store.raw, sorted(sharing_ids | release_of.keys()))
    for earlier in earlier_points:
        if set(earlier.members) == set(members):
            return earlier

    databases = await asyncio.gather(
        *(_database_point(store.raw, inventory, inventory.resources[name], id) for name, id in user_ids.items())
    )
    owner = members[0]
    number = release_of[owner.app_id].number
    rank = next_rank(earlier_points, number)
    # A migration can run again in the same release. The point of its earlier run must not be replaced.
    is_repeated = any(item.id == owner.release_id for item in earlier_points)
    point = RestorePoint(
        id=f"{owner.release_id}.{rank}" if is_repeated else owner.release_id,
        rank=rank,
        release_id=owner.release_id,
        number=number,
        base_id=owner.base_id,
        members=tuple(members),
        databases=tuple(databases),
    )

    async def write(transaction: Transaction) -> RestorePoint | None:
        await require_app(transaction, owner.app_id)
        if not await transaction.exists(tables.RELEASES, f"{owner.app_id}/{owner.release_id}"):
            return None
        await transaction.put(tables.RESTORE_POINTS, point.record_name, point)
        return point

    return await transact(store.raw, write)


async def _database_point(store: Store, inventory: Inventory, resource: Resource, app_id: str) -> DatabasePoint:
    appliance = inventory.appliances[resource.appliance]
    database = resource.database.name
    point = DatabasePoint(
        resource=resource.name,
        variable=resource.attachments[app_id],
        app_id=app_id,
        appliance=appliance.name,
        database=database,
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
