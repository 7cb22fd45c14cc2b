"""The leader's view of the desired state: apps, formations, deployments, schedules and volumes, through one watch.

An app is *frozen* while a record that determines its jobs is unreadable, and *suspended* after `hostd suspend`. In both
cases it is *held*: the leader leaves it as it runs, except for `DesiredState.startable_while_held`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from controller import tables
from controller.model.apps import App, is_system
from controller.model.deployments import Deployment
from controller.model.formations import Formation
from controller.model.names import is_web
from controller.state import ownership
from controller.state.fleet.diff import JobGroup
from discovery.kit.informer import Informers
from discovery.kit.notifier import ChangeNotifier, Subscribers
from discovery.kit.table import Owner, Table
from hostd.tables import SUSPENSIONS, VOLUMES
from hostd.types.volumes import VolumeRecord
from router.tables import SLEEP_STATES

DESIRED_PREFIX = "/controller/desired/"
_START_TABLES: Sequence[Table[Any]] = (tables.APPS, tables.RESOURCE_ENV, tables.TOMBSTONES, tables.TRASH, VOLUMES)
"""These determine whether any job of an app may run, and with which data."""
_FREEZING_TABLES: Sequence[Table[Any]] = (*_START_TABLES, tables.DEPLOYMENT_LOCKS, tables.FORMATIONS, SLEEP_STATES)
"""An unreadable schedule or autoscaling rule disables only itself."""


class DesiredState:
    """Indexes over the informers of one term. Create it before any other use of the tables under `DESIRED_PREFIX`.

    The dictionaries hold the readable records by name, so they cannot prove that a record is absent.
    """

    def __init__(self, informers: Informers) -> None:
        desired_tables = [table for table in tables.CATALOG if table.prefix.startswith(DESIRED_PREFIX)]
        informers.watch_together(*desired_tables)
        self._informers = informers
        self._locks = informers.of(tables.DEPLOYMENT_LOCKS)
        self.apps = informers.of(tables.APPS).readable
        self.formations = informers.of(tables.FORMATIONS).readable
        self.deployments = informers.of(tables.DEPLOYMENTS).readable
        self.schedules = informers.of(tables.SCHEDULES).readable
        self.autoscale_rules = informers.of(tables.AUTOSCALE_RULES).readable
        self.deleted_apps = informers.of(tables.TOMBSTONES).readable
        """The tombstones of purged apps."""
        self.trashed_apps = informers.of(tables.TRASH).readable
        self.route_moves = informers.of(tables.ROUTE_MOVES).readable
        self.volumes = informers.of(VOLUMES).readable
        self.resource_env = informers.of(tables.RESOURCE_ENV).readable
        self.sleep_states = informers.of(SLEEP_STATES).readable
        self.asleep_app_ids: set[str] = set()
        self.running_app_ids: set[str] = set()
        """IDs of the apps that should have jobs. Periodic work visits only these, so a sleeping app costs none."""
        self.notifier = ChangeNotifier()
        self._subscribers: Subscribers[[str]] = Subscribers()
        self._active_deployments: dict[str, Deployment] = {}
        """By app ID."""
        self._app_informers = [informers.of(table) for table in desired_tables if table.owner is Owner.APP]
        for informer in self._app_informers:
            informer.subscribe_owners(self._app_changed)
        informers.of(tables.DEPLOYMENTS).subscribe(self._deployment_changed)
        self._locks.subscribe(self._app_changed)

    @property
    def is_current(self) -> bool:
        """Whether the state is complete and follows the store."""
        deployments = self._informers.of(tables.DEPLOYMENTS)
        # Only its lock tells which app an unreadable deployment belongs to.
        return deployments.synced.is_set() and (not deployments.unreadable or self._locks.synced.is_set())

    async def wait_synced(self) -> None:
        """Wait until `is_current`."""
        while not self.is_current:
            await self._informers.wait_synced(tables.DEPLOYMENTS)
            if not self.is_current:
                await self._locks.synced.wait()

    def subscribe(self, handler: Callable[[str], object]) -> None:
        """Call `handler` with the ID of each app that has records, and again after each change to one of them."""
        deliver = self._subscribers.add(self._locks.supervisor, handler)
        for app_id in sorted(self.app_ids()):
            deliver(app_id)

    def app_ids(self) -> set[str]:
        """Return the IDs of the apps that have any record, including unreadable records and tombstones."""
        return {informer.table.owner_id(name) for informer in self._app_informers for name in informer.revisions}

    def exists(self, app_id: str) -> bool:
        """Return whether an app has a record or is in the trash, readable or not."""
        apps, trash = self._informers.of(tables.APPS), self._informers.of(tables.TRASH)
        return app_id in apps.revisions or app_id in trash.revisions

    def is_frozen(self, app_id: str) -> bool:
        """Return whether a record that determines the app's jobs is unreadable.

        Releases and artifacts are not watched. Reading an unreadable one raises `RecordUnreadable` instead.
        """
        if self._has_unreadable(app_id, _FREEZING_TABLES):
            return True
        deployment = self._active_deployments.get(app_id)
        deployment_id = deployment.id if deployment else self._locks.readable.get(app_id)
        return deployment_id in self._informers.of(tables.DEPLOYMENTS).unreadable

    def _has_unreadable(self, app_id: str, among: Sequence[Table[Any]]) -> bool:
        informers = (informer for informer in map(self._informers.of, among) if informer.unreadable)
        return any(name in informer.unreadable for informer in informers for name in informer.names_of(app_id))

    def is_suspended(self, app_id: str) -> bool:
        """Return whether an app has a suspension, readable or not. That of a system app is ignored."""
        app = self._informers.of(tables.APPS).last_known.get(app_id)
        return app_id in self._informers.of(SUSPENSIONS).revisions and not (app and is_system(app))

    def must_stop(self, app_id: str) -> bool:
        """Return whether a readable record says that none of an app's jobs may run, even if it is frozen."""
        suspension = self._informers.of(SUSPENSIONS).readable.get(app_id)
        if suspension and suspension.stops_jobs and self.is_suspended(app_id):
            return True
        return app_id in self.deleted_apps or app_id in self.trashed_apps

    def is_held(self, app_id: str) -> bool:
        """Return whether an app is frozen or suspended. Subscribers are called when that ends."""
        return self.is_suspended(app_id) or self.is_frozen(app_id)

    def startable_while_held(self, app_id: str) -> set[JobGroup]:
        """Return the web groups of the current release, if readable records define them. They let a frozen app wake."""
        if self.is_suspended(app_id) or self._has_unreadable(app_id, _START_TABLES):
            return set()
        web_groups = (group for group in self.counts(app_id) if is_web(group.type))
        return {group for group in web_groups if group.release_id == self.apps[app_id].release_id}

    def formations_of(self, app_id: str) -> list[Formation]:
        """Return an app's readable formations."""
        names = self._informers.of(tables.FORMATIONS).names_of(app_id)
        return [self.formations[name] for name in names if name in self.formations]

    def volumes_of(self, app_id: str) -> dict[str, VolumeRecord]:
        """Return an app's readable volume records by `APP_ID.NAME`."""
        names = self._informers.of(VOLUMES).names_of(app_id)
        return {name: self.volumes[name] for name in names if name in self.volumes}

    def counts(self, app_id: str) -> dict[JobGroup, int]:
        """Return the desired number of jobs for each of an app's groups. For a frozen app, some may be missing.

        A sleeping app has no web jobs, except those of a release that is being deployed and must prove to be healthy.
        """
        deployment = self._active_deployments.get(app_id)
        deploying_id = deployment.new_release_id if deployment else None
        return {
            JobGroup(app_id, formation.release_id, type): count
            for formation in (self.formations_of(app_id) if app_id in self.apps else ())
            for type, count in formation.processes.items()
            if count > 0
            and not (app_id in self.asleep_app_ids and is_web(type) and formation.release_id != deploying_id)
        }

    def app_of(self, group: JobGroup) -> App:
        """Return a group's app. The new jobs of a rename already get the new name. Raises `KeyError`."""
        app, deployment = self.apps[group.app_id], self._active_deployments.get(group.app_id)
        if deployment and deployment.rename and deployment.new_release_id == group.release_id:
            app = ownership.with_renamed_links(app, deployment.rename)
            return msgspec.structs.replace(app, name=deployment.rename.new_name)
        return app

    def active_deployment(self, app_id: str) -> Deployment | None:
        return self._active_deployments.get(app_id)

    def _deployment_changed(self, deployment_id: str) -> None:
        app_ids = {app_id for app_id, active in self._active_deployments.items() if active.id == deployment_id}
        for app_id in app_ids:
            del self._active_deployments[app_id]
        deployment = self._informers.of(tables.DEPLOYMENTS).last_known.get(deployment_id)
        if deployment and deployment.status in ("pending", "running"):
            self._active_deployments[deployment.app_id] = deployment
            app_ids.add(deployment.app_id)
        app_ids |= {app_id for app_id, holder in self._locks.readable.items() if holder == deployment_id}
        for app_id in sorted(app_ids):
            self._app_changed(app_id)
        self.notifier.notify()

    def _app_changed(self, app_id: str) -> None:
        self.asleep_app_ids.discard(app_id)
        if app_id in self.sleep_states and self.sleep_states[app_id].phase == "asleep":
            self.asleep_app_ids.add(app_id)
        self.running_app_ids.discard(app_id)
        if self.counts(app_id):
            self.running_app_ids.add(app_id)
        self._subscribers.notify(app_id)
        self.notifier.notify()
