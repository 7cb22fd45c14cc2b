"""Delete an app so that it can be restored, and purge it after `DELETED_APP_RETENTION_S`.

One transaction replaces the app's record and name with a `DeletedApp`, and one reverses that. All records that are
keyed by the app's ID stay in place, and garbage collectors keep its data until `ControllerStore.is_purged`.

Routes and certificates are keyed by names that other apps may now claim, and may exceed the size of a transaction. They
are *parked* under other keys afterwards. A marker stays until they have been moved, so a crash loses nothing.
"""

from __future__ import annotations

import asyncio
import logging

import msgspec
from msgspec.structs import replace

from controller.apps.cron import ScheduleStore, next_due_at
from controller.apps.rename import renamed_route
from controller.audit.draft import AuditDraft
from controller.audit.recorder import AuditRecorder
from controller.errors import AppExists, AppNotFound
from controller.model.apps import ParkedRecord
from controller.scheduler.desired import DesiredState
from controller.scheduler.gc import AgeTracker
from controller.state import keyspace, ownership
from controller.state.store import (
    CAS_ATTEMPTS_MAX,
    ControllerStore,
    deployment_deletes,
    encode,
    event_put,
    new_id,
    outcome_put,
    reserved_names,
)
from controller.types import (
    DELETED_APP_RETENTION_S,
    App,
    AppRestored,
    DeletedApp,
    Deployment,
    Formation,
    RenamePlan,
    parse_app_name,
)
from discovery.client import compare_missing, compare_revision
from discovery.types import Delete, KeyValue, Put, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import Conflict, ServiceError
from router import client as router
from router.errors import InvalidRoute, RouteExists
from router.types import CertificateRecord, EdgeSettings, Route

log = logging.getLogger(__name__)
POLL_INTERVAL_S = 5.0
COUNTDOWN_STEP_S = 600.0
"""The leader subtracts this from the retention time whenever that much has passed on its monotonic clock."""


def _is_default(route: Route, app_name: str, settings: EdgeSettings) -> bool:
    return router.canonical_name(route.domain, settings) == f"{app_name}.{settings.domain}"


def deleted_app_not_found(app_id: str) -> AppNotFound:
    return AppNotFound(f"no deleted app has the ID {app_id[:60]!r}", hint="run `flynn trash` to list them")


class AppTrash:
    """The deleted apps that can be restored."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store
        self._routes = router.Routes(store.raw)

    async def get(self, app_id: str) -> tuple[DeletedApp, int]:
        """Return a deleted app by its ID, with the revision of its record. Raises `AppNotFound`."""
        if stored := await self._store.get(keyspace.trashed_app(app_id), DeletedApp):
            return stored
        raise deleted_app_not_found(app_id)

    async def delete(self, app_id: str, actor: str) -> None:
        """Stop an app, cancel its deployment, and free its name and routes. Raises `AppNotFound`."""
        lock_key = keyspace.deployment_lock(app_id)
        for _ in range(CAS_ATTEMPTS_MAX):
            app, revision = await self._store.app_with_revision(app_id)
            lock = await self._store.raw.get(lock_key)
            deleted = DeletedApp(
                app=app, deleted_at=clock.now_s(), deleted_by=actor, expires_in_s=DELETED_APP_RETENTION_S
            )
            guards = [
                compare_revision(keyspace.app(app_id), revision),
                compare_revision(lock_key, lock.mod_revision if lock else 0),
            ]
            writes = [
                *map(Delete, (keyspace.app(app_id), keyspace.app_name(app.name), lock_key)),
                *(await self._cancel_deployment(app, lock.value.decode()) if lock else ()),
                Delete(keyspace.sleep_state(app_id)),
                Delete(keyspace.webhook_queue(app_id)),
                Delete(keyspace.webhook_outputs(app_id), is_prefix=True),
                Put(keyspace.trashed_app(app_id), encode(deleted)),
                Put(keyspace.route_move(app_id), b"1"),
                event_put("app_deleted", app_id, app_id, {"name": app.name}),
            ]
            if (await self._store.raw.txn(guards, writes)).succeeded:
                return await self.move_routes(app_id)
        raise Conflict("the app is being modified concurrently", retry=True)

    async def _cancel_deployment(self, app: App, deployment_id: str) -> list[WriteOperation]:
        """Return the writes that leave only the current release scaled up, as it was before the deployment."""
        stored = await self._store.get(keyspace.deployment(deployment_id), Deployment)
        if stored is None:
            return []
        deployment = stored[0]
        other_ids = {deployment.old_release_id, deployment.new_release_id} - {"", app.release_id}
        formation = Formation(app_id=app.id, release_id=app.release_id, processes=deployment.old_processes)
        return [
            *deployment_deletes([deployment]),
            *(Delete(keyspace.app_name(name)) for name in reserved_names(deployment) - {app.name}),
            *(Delete(keyspace.formation(app.id, id)) for id in other_ids),
            *([Put(keyspace.formation(app.id, app.release_id), encode(formation))] if app.release_id else []),
        ]

    async def restore(self, app_id: str, name: str = "", *, skips_conflicts: bool = False) -> AppRestored:
        """Restore an app, under `name` if that is set. Its jobs start afterwards.

        Raises:
            AppNotFound: The app is not in the trash.
            AppExists: The name is in use.
            RouteExists: Another app has claimed one of its routes, and `skips_conflicts` is not set.
        """
        for _ in range(CAS_ATTEMPTS_MAX):
            deleted, revision = await self.get(app_id)
            new_name = parse_app_name(name or deleted.app.name)
            name_keys = keyspace.app_name(new_name), keyspace.app(new_name), keyspace.trashed_app(new_name)
            if any([await self._store.raw.get(key) for key in name_keys]):
                raise AppExists(f"another app is now named {new_name}", hint="restore with --name NAME")
            await self.move_routes(app_id)
            if (conflicts := await self._conflicts(app_id, new_name)) and not skips_conflicts:
                raise RouteExists(
                    f"other apps now use these routes of {deleted.app.name}: {', '.join(conflicts[:10])}",
                    hint="remove them from those apps, or restore without them: --skip-conflicts",
                )
            await self._skip_missed_runs(deleted.app)
            app, writes = await self._with_name(deleted.app, new_name)
            writes += [
                Delete(keyspace.trashed_app(app_id)),
                Put(keyspace.app(app_id), encode(app)),
                Put(keyspace.app_name(new_name), app_id.encode()),
                Put(keyspace.route_move(app_id), b"1"),
                event_put("app", app_id, app_id, app),
            ]
            guards = [compare_revision(keyspace.trashed_app(app_id), revision), *map(compare_missing, name_keys)]
            if (await self._store.raw.txn(guards, writes)).succeeded:
                await self.move_routes(app_id)
                return AppRestored(app=app, skipped_routes=conflicts)
        raise Conflict("the deleted app is being modified concurrently", retry=True)

    async def _skip_missed_runs(self, app: App) -> None:
        schedules = ScheduleStore(self._store)
        for schedule in await schedules.list_schedules(app):
            await schedules.compare_and_swap(schedule, replace(schedule, due_at=next_due_at(schedule, clock.now_s())))

    async def _with_name(self, app: App, name: str) -> tuple[App, list[WriteOperation]]:
        """Return the app with this name, and the writes that give its volumes and services that name."""
        writes: list[WriteOperation] = []
        for volume in (await self._store.volumes(app.id)).values():
            if volume.app_name != name:
                renamed_volume = replace(volume, app_name=name, first_app_name=volume.app_on_host)
                writes.append(Put(keyspace.volume(app.id, volume.name), encode(renamed_volume)))
        if name != app.name:
            writes += [
                Delete(keyspace.formation(app.id, old.release_id)) for old in await self._store.formations(app.id)
            ]
        if name != app.name and app.release_id:
            current = await self._store.release(app.id, app.release_id)
            counter = await self._store.get(keyspace.release_number(app.id), int)
            release = replace(
                current,
                id=new_id(),
                number=(counter[0] if counter else current.number) + 1,
                processes=ownership.renamed_processes(current.processes, name),
                reason=f"restore as {name}",
                rollback_to=0,
                created_at=clock.now_s(),
            )
            formation = replace(await self._store.formation(app.id, current.id), release_id=release.id)
            writes += [
                Put(keyspace.release(app.id, release.id), encode(release)),
                Put(keyspace.release_number(app.id), encode(release.number)),
                Put(keyspace.formation(app.id, release.id), encode(formation)),
                outcome_put(app.id, release.id),
            ]
            app = replace(app, release_id=release.id)
        app = ownership.with_renamed_links(app, RenamePlan(old_name=app.name, new_name=name))
        return replace(app, name=name, updated_at=clock.now_s()), writes

    async def purge(self, app: App) -> None:
        """Delete an app in the trash permanently. Raises `AppNotFound`."""
        await self._store.delete_app(app, is_trashed=True)
        await self._routes.remove_owned(app.id)

    # Routes and certificates

    async def move_routes(self, app_id: str) -> None:
        """Finish parking or restoring an app's routes and certificates. Concurrent and repeated calls are safe."""
        while marker := await self._store.raw.get(keyspace.route_move(app_id)):
            if deleted := await self._store.get(keyspace.trashed_app(app_id), DeletedApp):
                if not await self._park(deleted[0].app, marker):
                    continue
            elif app := await self._store.get(keyspace.app(app_id), App):
                await self._unpark(app[0], marker)
            await self._write_during(marker, Delete(marker.key))

    async def _write_during(self, marker: KeyValue, *writes: WriteOperation) -> bool:
        """Apply the writes, unless the move has ended or the app was deleted, restored or purged since it began."""
        return (await self._store.raw.txn([compare_revision(marker.key, marker.mod_revision)], writes)).succeeded

    async def _park(self, app: App, marker: KeyValue) -> bool:
        """Return `False` after a concurrent change."""
        # Keys are sorted, so a route with a longer path, which may protect that path, outlasts the shorter ones.
        for prefix in (router.CERTIFICATES_PREFIX, router.ROUTES_PREFIX):
            for item in (await self._store.raw.range(prefix)).items:
                if app.id.encode() in item.value and msgspec.json.decode(item.value).get("owner") == app.id:
                    copy = Put(keyspace.parked(app.id, item.key), encode(ParkedRecord(app.name, item.value)))
                    guards = [compare_revision(entry.key, entry.mod_revision) for entry in (marker, item)]
                    if not (await self._store.raw.txn(guards, [copy, Delete(item.key)])).succeeded:
                        return False
        return True

    async def _parked_routes(self, app_id: str, name: str, settings: EdgeSettings) -> dict[str, Route]:
        """Return the parked routes by their keys, as the routes of an app with this name."""
        routes = {}
        for item in (await self._store.raw.range(keyspace.parked(app_id, router.ROUTES_PREFIX))).items:
            parked = msgspec.json.decode(item.value, type=ParkedRecord)
            rename = RenamePlan(old_name=parked.app_name, new_name=name)
            routes[item.key] = renamed_route(router.decode_route(parked.value), rename, settings)
        return routes

    async def _conflicts(self, app_id: str, name: str) -> tuple[str, ...]:
        settings = await router.read_settings(self._store.raw)
        others = [route for route in await self._routes.list() if route.owner != app_id]
        return tuple(
            router.route_name(route)
            for route in (await self._parked_routes(app_id, name, settings)).values()
            if router.find_conflict(route, others, settings, is_default=_is_default(route, name, settings))
        )

    async def _unpark(self, app: App, marker: KeyValue) -> None:
        settings = await router.read_settings(self._store.raw)
        for key, route in reversed((await self._parked_routes(app.id, app.name, settings)).items()):
            try:
                await self._routes.add(route, is_default=_is_default(route, app.name, settings))
            except (RouteExists, InvalidRoute) as error:
                log.info("skipped a route of the restored app %s: %s", app.name, error.message)
            if not await self._write_during(marker, Delete(key)):
                return
        names = {name for route in await self._routes.list(app.id) for name in router.host_names(route, settings)}
        for parked in await self._store.list_of(keyspace.parked(app.id, router.CERTIFICATES_PREFIX), ParkedRecord):
            if (certificate := msgspec.json.decode(parked.value, type=CertificateRecord)).name in names:
                await router.Certificates(self._store.raw).put(certificate)
        await self._write_during(marker, Delete(keyspace.parked(app.id, "/"), is_prefix=True))

    # The leader's work

    async def run(self, desired: DesiredState, audit: AuditRecorder) -> None:
        """Finish interrupted moves and purge expired apps until cancelled. No wall clock is involved."""
        ages = AgeTracker()
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            versions = {
                f"{id}/{item.deleted_at}/{item.expires_in_s}": item for id, item in desired.trashed_apps.items()
            }
            try:
                for app_id in list(desired.route_moves):
                    await self.move_routes(app_id)
                for version in ages.older_than(COUNTDOWN_STEP_S, versions):
                    await self._count_down(versions[version], audit)
            except ServiceError as error:
                log.warning("failed to maintain the deleted apps, will retry: %s", error.message)

    async def _count_down(self, deleted: DeletedApp, audit: AuditRecorder) -> None:
        key = keyspace.trashed_app(deleted.app.id)
        after = replace(deleted, expires_in_s=max(0.0, deleted.expires_in_s - COUNTDOWN_STEP_S))
        stored, revision = await self._store.get(key, DeletedApp) or (None, 0)
        if stored != deleted:  # The watch lags.
            return
        if after.expires_in_s:
            await self._store.raw.txn([compare_revision(key, revision)], [Put(key, encode(after))])
        else:
            async with AuditDraft(actor="system:expiry", action="purge_app", app=deleted.app).recorded(audit):
                await self.purge(deleted.app)
