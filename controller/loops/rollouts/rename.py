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

from controller.loops.rollouts.rollout import DRAIN_TIMEOUT_S, POLL_INTERVAL_S, Rollout, RolloutFailed, cannot_overlap
from controller.model.apps import App
from controller.model.deployments import RenamePlan
from controller.model.errors import AppNotFound, DeploymentInProgress, DeploymentNotFound, NothingToRestart
from controller.model.releases import Release
from controller.state import history_records, ownership
from controller.state.rename import move_default_routes, renamed_route
from controller.state.rollout import begin_restart
from controller.state.store import event_put, require_app, require_lock
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, Unavailable
from router.errors import InvalidRoute, RouteExists, RouteNotFound
from router.routes import Routes
from router.settings import read_settings
from router.types import Route

ROUTE_SWITCH_DELAY_S = 1.0
"""Routers watch routes and instances separately. They get this long to see the routes before the old jobs stop."""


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
                    await self._roll_back(failure, release, None)
                else:
                    await self._deployments.finish(deployment, error=failure)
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
                await self._replace_exclusively(type)
            else:
                await self._set_count(release.id, type, counts[type])
                await self._wait_up(release.id, type, counts[type])

    async def _commit(self, transaction: Transaction) -> None:
        deployment = self._deployment
        app = await require_app(transaction, deployment.app_id)
        await require_lock(transaction, app.id, deployment.id)
        try:
            await move_default_routes(self._store, transaction, app.id, self._rename)
        except (RouteExists, InvalidRoute) as error:
            raise RolloutFailed.wrapping(error) from error
        after = replace(
            ownership.with_renamed_links(app, self._rename),
            name=self._rename.new_name,
            release_id=deployment.new_release_id,
            updated_at=clock.now_s(),
        )
        await history_records.put_app(transaction, app, after)
        transaction.add(event_put("app", app.id, app.id, after))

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
            raise Unavailable.wrapping(failure) from failure
        await self._wait_ended(deployment.old_release_id, deployment.old_processes, DRAIN_TIMEOUT_S)
