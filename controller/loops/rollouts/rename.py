"""Rename an app.

Records are keyed by the app's ID. Its name appears in its default domain and in the services that its jobs register, so
a rename is a deployment of a release with renamed services:

1. One transaction reserves the new name and records the deployment. The app holds both names until the end.
2. The new jobs start beside the old ones. If that fails, the deployment is rolled back.
3. One transaction changes the name, the current release and the default routes. From here on, there is no rollback.
4. The other routes, the volumes' records and other apps' links are updated, and those apps are restarted.
5. The old jobs stop, and the end of the deployment frees the old name.

Every step can be repeated, so the next leader resumes an interrupted rename.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from controller import tables
from controller.loops.rollouts.restart import begin_restart
from controller.loops.rollouts.rollout import DRAIN_TIMEOUT_S, POLL_INTERVAL_S, Rollout, RolloutFailed, cannot_overlap
from controller.model.apps import App
from controller.model.deployments import Deployment, RenamePlan
from controller.model.errors import AppExists, AppNotFound, DeploymentInProgress, DeploymentNotFound, NothingToRestart
from controller.model.names import parse_app_name
from controller.model.releases import Release
from controller.state import ownership
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore, event_put, new_id, require_app, require_lock
from discovery import clock
from discovery.client import compare_missing
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.types import Put
from discovery.wire.errors import Conflict, Invalid, Unavailable
from router.errors import InvalidRoute, RouteExists, RouteNotFound
from router.names import cluster_suffix
from router.routes import Routes, find_conflict, route_key, route_name
from router.settings import read_settings
from router.tables import LAST_ADDED, ROUTES
from router.types import UNKNOWN_OWNER, EdgeSettings, Route
from router.validation import validate_route

MOVED_ROUTES_MAX = 60
"""Each moved route takes two of a transaction's 128 operations."""
ROUTE_SWITCH_DELAY_S = 1.0
"""Routers watch routes and instances separately. They get this long to see the routes before the old jobs stop."""


def renamed_route(route: Route, rename: RenamePlan, settings: EdgeSettings) -> Route:
    """Return a route with the new service. `OLD.DOMAIN`, its aliases and the names below them get the new name."""

    def renamed_host(name: str) -> str:
        suffix = cluster_suffix(name, settings)
        if suffix and f".{name}".endswith(f".{rename.old_name}.{suffix}"):
            return name.removesuffix(f"{rename.old_name}.{suffix}") + f"{rename.new_name}.{suffix}"
        return name

    if (domain := renamed_host(route.domain)) != route.domain:
        route = replace(route, domain=domain, certificate="", private_key="")
    service = ownership.renamed_service(route.service, rename.new_name)
    return replace(route, service=service, redirect_host=renamed_host(route.redirect_host))


async def _move_routes(store: ControllerStore, transaction: Transaction, app_id: str, rename: RenamePlan) -> None:
    """Move the routes whose domain changes. Raises `RouteExists`, `InvalidRoute` or `RecordUnreadable`."""
    await transaction.exists(LAST_ADDED)
    transaction.add(Put(LAST_ADDED.key(), app_id.encode()))
    routes, settings = await Routes(store.raw).claims(), await read_settings(store.raw)
    moved_count = 0
    for claim in routes:
        is_affected = claim.owner in (app_id, UNKNOWN_OWNER)
        if not is_affected or renamed_route(claim, rename, settings).domain == claim.domain:
            continue
        name = route_key(claim).removeprefix(ROUTES.prefix)
        route = await transaction.get(ROUTES, name)
        if route is None or route.owner != app_id:
            continue
        new_route = validate_route(renamed_route(route, rename, settings))
        is_default = new_route.domain.startswith(f"{rename.new_name}.")
        if conflict := find_conflict(new_route, routes, settings, is_default=is_default):
            hint = "remove that route first, or choose another name"
            raise RouteExists(f"{route_name(conflict)} is already routed", hint=hint)
        moved_count += 1
        if moved_count > MOVED_ROUTES_MAX:  # They move together, because some paths may protect others.
            message = f"{rename.old_name} has more than {MOVED_ROUTES_MAX} routes under its default domain"
            raise InvalidRoute(message, hint="remove some, and add them again after the rename")
        transaction.delete(ROUTES, name)
        value = ROUTES.encode(new_route, replacing=await transaction.value(ROUTES, name))
        transaction.add(Put(route_key(new_route), value))


async def begin_rename(store: ControllerStore, app: App, name: str) -> Deployment:
    """Reserve the name and record the rename.

    Raises:
        Invalid: The name is malformed or unchanged.
        AlreadyExists: The name or its domain is in use.
        Conflict: A deployment, a push or a restore of the app is in progress.
    """
    deployments = DeploymentStore(store)
    await store.raise_guard_failure(app.id, "")
    app, formations, guards = await deployments.read_for_planning(app.id, "")
    if parse_app_name(name) == app.name:
        raise Invalid(f"the app is already named {name}", hint="choose another name")
    name_error = AppExists(f"an app named {name} already exists", hint="choose another name")
    busy_error = Conflict(f"a push or a restore of {app.name} is in progress", hint="try again when it has finished")
    for key, error in {
        tables.APP_NAMES.key(name): name_error,
        tables.APPS.key(name): name_error,
        tables.TRASH.key(name): name_error,
        tables.PUSH_LOCKS.key(app.id): busy_error,
        tables.RESTORE_JOURNALS.key(app.id): busy_error,
        tables.ROUTE_MOVES.key(app.id): busy_error,  # A parked route would not be checked for conflicts.
    }.items():
        if await store.raw.get(key):
            raise error
        guards.append(compare_missing(key))
    rename = RenamePlan(old_name=app.name, new_name=name)
    await _move_routes(store, Transaction(store.raw), app.id, rename)  # Only a check: it is never committed.
    counts = formations[0].processes if formations else {}
    deployment = Deployment(
        id=new_id(),
        app_id=app.id,
        old_release_id=app.release_id,
        new_release_id=(await _create_release(store, app, name)).id if app.release_id else "",
        status="pending",
        timeout_s=app.deploy_timeout_s,
        processes=counts,
        old_processes=counts,
        rename=rename,
        created_at=clock.now_s(),
    )
    if not await deployments.begin(app, deployment, guards):
        raise Conflict(f"{app.name} changed while the rename was planned", hint="try again", retry=True)
    return deployment


async def _create_release(store: ControllerStore, app: App, name: str) -> Release:
    release = await store.release(app.id, app.release_id)
    return await store.create_release(
        replace(
            release,
            id=new_id(),
            processes=ownership.renamed_processes(release.processes, name),
            reason=f"rename to {name}",
            rollback_to=0,
            created_at=clock.now_s(),
        )
    )


class RenameRollout(Rollout):
    """The execution of a rename."""

    @property
    def _rename(self) -> RenamePlan:
        assert isinstance(self._deployment.rename, RenamePlan)
        return self._deployment.rename

    async def run(self) -> None:
        """Rename the app, or roll back if its new jobs fail. Record the outcome before returning."""
        deployment = await self._deployments.get(self._deployment.id)
        if deployment.finished_at:
            return
        if (await self._store.app(deployment.app_id)).name != self._rename.new_name:
            release = await self._release(deployment.new_release_id)
            try:
                if release:
                    await self._start_new_jobs(release)
                await transact(self._store.raw, self._commit)
            except RolloutFailed as failure:
                await self._rename_volumes(self._rename.old_name)  # A new job may have created one.
                if release:
                    await self._roll_back(str(failure), release, None)
                else:
                    await self._deployments.finish(deployment, error=str(failure))
                return
        await self._update_routes()
        await self._rename_volumes(self._rename.new_name)
        stale_apps = [app.name for app in await self._update_links() if not await self._restart(app)]
        await self._stop_old_jobs()
        deployment = replace(deployment, rename=replace(self._rename, stale_apps=tuple(stale_apps)))
        await self._deployments.finish(deployment, release_id=deployment.new_release_id)

    async def _start_new_jobs(self, release: Release) -> None:
        """Start all new jobs, because a route switches at once. Types that must stop first come last."""
        counts = self._deployment.processes
        await self._read_settings(release)
        self._crashing_types = set(filter(self._was_crashing, counts))
        for is_exclusive, type in sorted((cannot_overlap(type, [release]), type) for type in counts):
            if type in self._crashing_types:
                await self._replace_crashing_type(type)
            elif is_exclusive:
                await self._replace_incrementally(type, is_exclusive=True)
            else:
                await self._set_count(release.id, type, counts[type])
                await self._wait_up(release.id, type, counts[type])

    async def _commit(self, transaction: Transaction) -> None:
        deployment = self._deployment
        app = await require_app(transaction, deployment.app_id)
        await require_lock(transaction, app.id, deployment.id)
        try:
            await _move_routes(self._store, transaction, app.id, self._rename)
        except (RouteExists, InvalidRoute) as error:
            raise RolloutFailed(error.message) from error
        app = ownership.with_renamed_links(app, self._rename)
        app = replace(app, name=self._rename.new_name, release_id=deployment.new_release_id, updated_at=clock.now_s())
        await transaction.put(tables.APPS, app.id, app)
        transaction.add(event_put("app", app.id, app.id, app))

    async def _update_routes(self) -> None:
        routes, settings = Routes(self._store.raw), await read_settings(self._store.raw)

        def change(route: Route) -> Route:
            return replace(renamed_route(route, self._rename, settings), domain=route.domain)

        for route in await routes.list(self._deployment.app_id):
            with suppress(RouteNotFound):
                await routes.change(route.id, change)

    async def _rename_volumes(self, name: str) -> None:
        for volume in (await self._store.volumes(self._deployment.app_id)).values():
            renamed_volume = replace(volume, app_name=name, first_app_name=volume.app_on_host)
            if volume.app_name != name and not await self._store.swap_volumes((volume, renamed_volume)):
                raise Conflict(f"volume {volume.name} was modified concurrently")

    async def _update_links(self) -> list[App]:
        """Point other apps' links at the new services. Return the apps with such links, also after a resumption."""
        linking_apps = []
        for app in await self._store.apps():
            owners = {ownership.service_owner(link.service) for link in app.links or ()}
            if app.id != self._deployment.app_id and owners & {self._rename.old_name, self._rename.new_name}:
                with suppress(AppNotFound):
                    await self._store.change_app(app.id, lambda app: ownership.with_renamed_links(app, self._rename))
                    linking_apps.append(app)
        return linking_apps

    async def _restart(self, app: App) -> bool:
        """Restart another app, because a job keeps the links that it started with. Return whether that succeeded."""
        deadline_s = clock.monotonic_s() + self._deployment.timeout_s  # That app's own rename may wait for this one.
        while self._hosts.fleet.jobs_of(app.id):
            if self._scheduler.is_held(app.id):
                return False
            try:
                restart = await begin_restart(self._store, self._hosts, app)
                while not restart.finished_at and not self._scheduler.is_held(app.id):
                    await asyncio.sleep(POLL_INTERVAL_S)
                    restart = await self._deployments.get(restart.id)
                return restart.status == "complete"
            except RecordUnreadable:
                return False
            except (AppNotFound, DeploymentNotFound, NothingToRestart):
                break
            except DeploymentInProgress:
                if clock.monotonic_s() > deadline_s:
                    return False
                await asyncio.sleep(POLL_INTERVAL_S)
        return True

    async def _stop_old_jobs(self) -> None:
        deployment = self._deployment
        if not deployment.old_processes:
            return
        await asyncio.sleep(ROUTE_SWITCH_DELAY_S)
        await self._update_formation(deployment.old_release_id, lambda _: {})
        try:
            for type in deployment.old_processes:
                await self._wait_down(deployment.old_release_id, type, 0, must_end=False)
        except RolloutFailed as failure:  # The old name stays reserved while a job is registered under it.
            raise Unavailable(str(failure)) from failure
        await self._wait_ended(deployment.old_release_id, deployment.old_processes, DRAIN_TIMEOUT_S)
