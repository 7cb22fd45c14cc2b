"""Delete an app so that it can be restored, and purge it after `DELETED_APP_RETENTION_S`.

One transaction replaces the app's record and name with a `DeletedApp`, and one reverses that. All records that are
keyed by the app's ID stay in place, and garbage collectors keep its data until `ControllerStore.is_purged`.

Routes and certificates are keyed by names that other apps may now claim, and may exceed the size of a transaction. They
are *parked* under other keys afterwards. A marker stays until they have been moved, so a crash loses nothing.
"""

from __future__ import annotations

import logging
from functools import partial

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.apps import DELETED_APP_RETENTION_S, App, AppRestored, DeletedApp, ParkedRecord
from controller.model.cron import Schedule
from controller.model.deployments import RenamePlan
from controller.model.errors import AppExists, AppNotFound
from controller.model.formations import Formation
from controller.model.names import parse_app_name
from controller.state import history_records, ownership
from controller.state.cron_times import next_due_at
from controller.state.rename import renamed_route
from controller.state.shared_names import restoring_rule
from controller.state.store import (
    ControllerStore,
    deployment_deletes,
    event_put,
    new_id,
    outcome_put,
    require_app,
    reserved_names,
)
from discovery import clock
from discovery.client import compare_revision
from discovery.kit.table import Transaction, transact
from discovery.types import Delete, KeyValue, Put, WriteOperation
from hostd.tables import VOLUMES
from router.certificates import Certificates
from router.errors import InvalidRoute, RouteExists
from router.names import canonical_name, host_names
from router.routes import Routes, find_conflict, route_name
from router.settings import read_settings
from router.tables import CERTIFICATES, ROUTES, SLEEP_STATES
from router.types import EdgeSettings, Route

log = logging.getLogger(__name__)


def _is_default(route: Route, app_name: str, settings: EdgeSettings) -> bool:
    return canonical_name(route.domain, settings) == f"{app_name}.{settings.domain}"


def deleted_app_not_found(app_id: str) -> AppNotFound:
    return AppNotFound(f"no deleted app has the ID {app_id[:60]!r}", hint="run `flynn trash` to list them")


async def _require_deleted(transaction: Transaction, app_id: str) -> DeletedApp:
    if deleted := await transaction.get(tables.TRASH, app_id):
        return deleted
    raise deleted_app_not_found(app_id)


def _new_marker(app_id: str) -> Put:
    """Build the write that begins a move. It is unconditional, because its revision ends any earlier move."""
    return Put(tables.ROUTE_MOVES.key(app_id), b"1")


async def _cancel_deployment(transaction: Transaction, app: App) -> None:
    """Leave only the current release scaled up, as it was before the app's deployment, if it has one."""
    deployment_id = await transaction.get(tables.DEPLOYMENT_LOCKS, app.id)
    if not deployment_id:
        return
    deployment = await transaction.get(tables.DEPLOYMENTS, deployment_id)
    if deployment is None:
        return
    transaction.add(*deployment_deletes([deployment]))
    for name in sorted(reserved_names(deployment)):
        transaction.delete(tables.APP_NAMES, name)
    for release_id in sorted({deployment.old_release_id, deployment.new_release_id} - {"", app.release_id}):
        transaction.delete(tables.FORMATIONS, f"{app.id}/{release_id}")
    if app.release_id:
        formation = Formation(app_id=app.id, release_id=app.release_id, processes=deployment.old_processes)
        await transaction.put(tables.FORMATIONS, f"{app.id}/{app.release_id}", formation)


class AppTrash:
    """The deleted apps that can be restored."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store
        self._routes = Routes(store.raw)

    async def get(self, app_id: str) -> DeletedApp:
        """Return a deleted app by its ID. Raises `AppNotFound`."""
        return await _require_deleted(Transaction(self._store.raw), app_id)

    async def delete(self, app_id: str, actor: str) -> None:
        """Stop an app, cancel its deployment, and free its name and routes. Raises `AppNotFound`."""

        async def move_to_trash(transaction: Transaction) -> None:
            app = await require_app(transaction, app_id)
            await _cancel_deployment(transaction, app)
            deleted = DeletedApp(
                app=app, deleted_at=clock.now_s(), deleted_by=actor, expires_in_s=DELETED_APP_RETENTION_S
            )
            document = msgspec.to_builtins(deleted) | {"app": msgspec.Raw(await transaction.value(tables.APPS, app_id))}
            for table in (tables.APPS, tables.DEPLOYMENT_LOCKS, tables.WEBHOOK_QUEUES, SLEEP_STATES):
                transaction.delete(table, app_id)
            transaction.delete(tables.APP_NAMES, app.name)
            transaction.add(
                Delete(tables.WEBHOOK_OUTPUTS.key(f"{app_id}/"), is_prefix=True),
                Put(tables.TRASH.key(app_id), msgspec.json.encode(document)),
                _new_marker(app_id),
                event_put("app_deleted", app_id, app_id, {"name": app.name}),
            )

        await transact(self._store.raw, move_to_trash)
        await self.move_routes(app_id)

    async def restore(self, app_id: str, name: str = "", *, skips_conflicts: bool = False) -> AppRestored:
        """Restore an app, under `name` if that is set. Its jobs start afterwards.

        Raises:
            AppNotFound: The app is not in the trash.
            AppExists: The name is in use.
            RouteExists: Another app has claimed one of its routes, and `skips_conflicts` is not set.
        """

        async def move_from_trash(transaction: Transaction) -> AppRestored:
            deleted = await _require_deleted(transaction, app_id)
            new_name = parse_app_name(name or deleted.app.name)
            for table in (tables.APP_NAMES, tables.APPS, tables.TRASH):
                if await transaction.exists(table, new_name):
                    raise AppExists(f"another app is now named {new_name}", hint="restore with --name NAME")
            await self.move_routes(app_id)
            if (conflicts := await self._conflicts(deleted.app, new_name)) and not skips_conflicts:
                raise RouteExists(
                    f"other apps now use these routes of {deleted.app.name}: {', '.join(conflicts[:10])}",
                    hint="remove them from those apps, or restore without them: --skip-conflicts",
                )
            await self._skip_missed_runs(deleted.app)
            app = await self._with_name(transaction, deleted.app, new_name)
            stored = msgspec.json.decode(await transaction.value(tables.TRASH, app_id), type=dict[str, msgspec.Raw])
            transaction.delete(tables.TRASH, app_id)
            await transaction.put(tables.APP_NAMES, new_name, app_id)
            await history_records.record(transaction, app_id, *history_records.app_entries(deleted.app, app))
            transaction.add(
                Put(tables.APPS.key(app_id), tables.APPS.encode(app, replacing=bytes(stored["app"]))),
                _new_marker(app_id),
                event_put("app", app_id, app_id, app),
            )
            return AppRestored(app=app, skipped_routes=conflicts)

        restored = await transact(self._store.raw, move_from_trash)
        await self.move_routes(app_id)
        return restored

    async def _skip_missed_runs(self, app: App) -> None:
        def skip(schedule: Schedule | None) -> Schedule | None:
            return replace(schedule, due_at=next_due_at(schedule, clock.now_s())) if schedule else None

        for name in (await tables.SCHEDULES.list(self._store.raw, f"{app.id}/")).readable:
            await tables.SCHEDULES.update(self._store.raw, name, skip)

    async def _with_name(self, transaction: Transaction, app: App, name: str) -> App:
        """Return the app with this name, and give its volumes and services that name."""
        for volume_name, volume in (await self._store.volumes(app.id)).items():
            if volume.app_name != name:
                renamed_volume = replace(volume, app_name=name, first_app_name=volume.app_on_host)
                await transaction.put(VOLUMES, volume_name, renamed_volume)
        if name != app.name:
            for old in await self._store.formations(app.id):
                transaction.delete(tables.FORMATIONS, f"{app.id}/{old.release_id}")
        if name != app.name and app.release_id:
            current = await self._store.release(app.id, app.release_id)
            release = replace(
                current,
                id=new_id(),
                number=(await transaction.get(tables.RELEASE_NUMBERS, app.id) or current.number) + 1,
                processes=ownership.renamed_processes(current.processes, name),
                reason=f"restore as {name}",
                rollback_to=0,
                created_at=clock.now_s(),
            )
            formation = replace(await self._store.formation(app.id, current.id), release_id=release.id)
            await transaction.put(tables.RELEASES, f"{app.id}/{release.id}", release)
            await transaction.put(tables.RELEASE_NUMBERS, app.id, release.number)
            await transaction.put(tables.FORMATIONS, f"{app.id}/{release.id}", formation)
            transaction.add(outcome_put(app.id, release.id))
            app = replace(app, release_id=release.id)
        app = ownership.with_renamed_links(app, RenamePlan(old_name=app.name, new_name=name))
        return replace(app, name=name, updated_at=clock.now_s())

    async def purge(self, app: App) -> None:
        """Delete an app in the trash permanently. Raises `AppNotFound`."""
        await self._store.delete_app(app, is_trashed=True)
        await self._routes.remove_owned(app.id)

    # Routes and certificates

    async def move_routes(self, app_id: str) -> None:
        """Finish parking or restoring an app's routes and certificates. Concurrent and repeated calls are safe."""
        while marker := await self._store.raw.get(tables.ROUTE_MOVES.key(app_id)):
            if deleted := await tables.TRASH.get(self._store.raw, app_id):
                if not await self._park(deleted.app, marker):
                    continue
            elif app := await tables.APPS.get(self._store.raw, app_id):
                await self._unpark(app, marker)
            await self._write_during(marker, Delete(marker.key))

    async def _write_during(self, marker: KeyValue, *writes: WriteOperation) -> bool:
        """Apply the writes, unless the move has ended or the app was deleted, restored or purged since it began."""
        return (await self._store.raw.txn([compare_revision(marker.key, marker.mod_revision)], writes)).succeeded

    async def _park(self, app: App, marker: KeyValue) -> bool:
        """Return `False` after a concurrent change. An unreadable record has no known owner, and stays."""
        routes = await self._routes.list(app.id)
        route_ids = {route.id for route in routes}
        for route in routes:
            hand_over = partial(self._routes.hand_over_certificate, route=route, leaving_ids=route_ids)
            await transact(self._store.raw, hand_over)
        # Keys are sorted, so a route with a longer path, which may protect that path, outlasts the shorter ones.
        for table in (CERTIFICATES, ROUTES):
            items = {item.key: item for item in (await self._store.raw.range(table.prefix)).items}
            for name, record in table.decode_all(items.values()).readable.items():
                if record.owner == app.id:
                    item = items[table.key(name)]
                    copy = Put(
                        tables.PARKED.key(app.id + item.key), tables.PARKED.encode(ParkedRecord(app.name, item.value))
                    )
                    guards = [compare_revision(entry.key, entry.mod_revision) for entry in (marker, item)]
                    if not (await self._store.raw.txn(guards, [copy, Delete(item.key)])).succeeded:
                        return False
        return True

    async def _parked_routes(self, app_id: str) -> dict[str, ParkedRecord]:
        """Raises `RecordUnreadable`, because the unreadable route may be the one that protects a path."""
        return (await tables.PARKED.list(self._store.raw, app_id + ROUTES.prefix)).complete()

    async def _conflicts(self, app: App, name: str) -> tuple[str, ...]:
        settings = await read_settings(self._store.raw)
        others = [route for route in await self._routes.claims() if route.owner != app.id]
        routes = [_unparked_route(*entry, name, settings) for entry in (await self._parked_routes(app.id)).items()]
        may_share = restoring_rule(Transaction(self._store.raw), app)
        conflicts = []
        for route in routes:
            is_default = _is_default(route, name, settings)
            if await find_conflict(route, others, settings, is_default=is_default, may_share=may_share):
                conflicts.append(route_name(route))
        return tuple(conflicts)

    async def _unpark(self, app: App, marker: KeyValue) -> None:
        settings = await read_settings(self._store.raw)

        async def restore_route(name: str, transaction: Transaction) -> None:
            current = await transaction.get(tables.APPS, app.id)
            parked = await transaction.get(tables.PARKED, name)
            if current is None or parked is None:
                return  # The app was deleted again, or another controller was faster.
            route = _unparked_route(name, parked, current.name, settings)
            is_default = _is_default(route, current.name, settings)
            may_share = restoring_rule(transaction, current)
            try:
                await self._routes.add_in(
                    transaction, route, is_default=is_default, replacing=parked.value, may_share=may_share
                )
            except (RouteExists, InvalidRoute) as error:
                log.info("skipped a route of the restored app %s: %s", app.name, error.message)
            transaction.delete(tables.PARKED, name)

        for name in reversed(await self._parked_routes(app.id)):
            await transact(self._store.raw, partial(restore_route, name))
        if not await self._write_during(marker):
            return
        names = {name for route in await self._routes.list(app.id) for name in host_names(route, settings)}
        prefix = app.id + CERTIFICATES.prefix
        for name, parked in (await tables.PARKED.list(self._store.raw, prefix)).complete().items():
            certificate = CERTIFICATES.decode(name.removeprefix(prefix), parked.value)
            if certificate.name in names:
                await Certificates(self._store.raw).put(certificate)
        await self._write_during(marker, Delete(tables.PARKED.key(f"{app.id}/"), is_prefix=True))


def _unparked_route(parked_name: str, parked: ParkedRecord, app_name: str, settings: EdgeSettings) -> Route:
    """Return a parked route as a route of the app `app_name`."""
    route = ROUTES.decode(parked_name.partition(ROUTES.prefix)[2], parked.value)
    return renamed_route(route, RenamePlan(old_name=parked.app_name, new_name=app_name), settings)
