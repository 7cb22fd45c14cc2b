"""Mirror the desired state (apps, formations, deployments, schedules, volumes) through one watch of the store.

A record that cannot be decoded is logged and skipped, so that one bad value does not block the others.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.json import Decoder

from controller.scheduler.diff import JobGroup
from controller.state import keyspace, ownership
from controller.types import App, AutoscaleRule, DeletedApp, Deployment, Formation, Schedule, is_web
from discovery.client import Store
from discovery.kit.notifier import ChangeNotifier
from discovery.types import WatchEvent
from discovery.wire.errors import ServiceError
from hostd.types import VolumeRecord
from router.types import SleepState

log = logging.getLogger(__name__)
_RETRY_DELAY_S = 0.5


class DesiredState:
    """An in-memory copy of the desired state, current as of the last watch event."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.apps: dict[str, App] = {}
        self.formations: dict[str, Formation] = {}
        self.deployments: dict[str, Deployment] = {}
        self.schedules: dict[str, Schedule] = {}
        self.autoscale_rules: dict[str, AutoscaleRule] = {}
        self.deleted_apps: dict[str, float] = {}
        """The tombstones of purged apps."""
        self.trashed_apps: dict[str, DeletedApp] = {}
        self.route_moves: dict[str, bytes] = {}
        self.volumes: dict[str, VolumeRecord] = {}
        self.resource_env: dict[str, dict[str, str]] = {}
        self.sleep_states: dict[str, SleepState] = {}
        self.asleep_app_ids: set[str] = set()
        self.running_app_ids: set[str] = set()
        """IDs of the apps that should have jobs. Periodic work visits only these, so a sleeping app costs none."""
        self._active_deployments: dict[str, Deployment] = {}
        self.changed_app_ids: set[str] = set()
        """IDs of apps whose desired state has changed. The scheduler clears the set."""
        self.is_current = False
        self._formations_of: defaultdict[str, set[str]] = defaultdict(set)
        self.notifier = ChangeNotifier()
        self._tables: Mapping[str, tuple[dict[str, Any], Callable[[bytes], Any]]] = {
            keyspace.APPS_PREFIX: (self.apps, Decoder(App).decode),
            keyspace.FORMATIONS_PREFIX: (self.formations, Decoder(Formation).decode),
            keyspace.DEPLOYMENTS_PREFIX: (self.deployments, Decoder(Deployment).decode),
            keyspace.SCHEDULES_PREFIX: (self.schedules, Decoder(Schedule).decode),
            keyspace.AUTOSCALE_RULES_PREFIX: (self.autoscale_rules, Decoder(AutoscaleRule).decode),
            keyspace.TOMBSTONES_PREFIX: (self.deleted_apps, Decoder(float).decode),
            keyspace.TRASH_PREFIX: (self.trashed_apps, Decoder(DeletedApp).decode),
            keyspace.ROUTE_MOVES_PREFIX: (self.route_moves, bytes),
            keyspace.VOLUMES_PREFIX: (self.volumes, Decoder(VolumeRecord).decode),
            keyspace.RESOURCE_ENV_PREFIX: (self.resource_env, Decoder(dict[str, str]).decode),
            keyspace.SLEEP_STATES_PREFIX: (self.sleep_states, Decoder(SleepState).decode),
        }

    def formations_of(self, app_id: str) -> list[Formation]:
        names = self._formations_of.get(app_id, ())
        return [self.formations[name] for name in names if name in self.formations]  # skip undecodable records

    def counts(self, app_id: str) -> dict[JobGroup, int]:
        """Return the desired number of jobs for each of an app's groups.

        A sleeping app has no web jobs, except those of a release that is being deployed and must prove to be healthy.
        """
        deploying_ids = {deployment.new_release_id for deployment in self._active_deployments.values()}
        return {
            JobGroup(app_id, formation.release_id, type): count
            for formation in (self.formations_of(app_id) if app_id in self.apps else ())
            for type, count in formation.processes.items()
            if count > 0
            and not (app_id in self.asleep_app_ids and is_web(type) and formation.release_id not in deploying_ids)
        }

    def app_of(self, group: JobGroup) -> App:
        """Return a group's app. The new jobs of a rename already get the new name. Raises `KeyError`."""
        app = self.apps[group.app_id]
        for deployment in self._active_deployments.values():
            if deployment.rename and (deployment.app_id, deployment.new_release_id) == (app.id, group.release_id):
                app = ownership.with_renamed_links(app, deployment.rename)
                return msgspec.structs.replace(app, name=deployment.rename.new_name)
        return app

    def active_deployments(self) -> list[Deployment]:
        return list(self._active_deployments.values())

    async def run(self) -> None:
        """Load the state and watch it until cancelled. May be called again after cancellation."""
        while True:
            # Each watch starts with a snapshot, which does not report keys that were deleted in the meantime.
            for table, _ in self._tables.values():
                table.clear()
            for index in (self._formations_of, self._active_deployments, self.asleep_app_ids, self.running_app_ids):
                index.clear()
            try:
                async for event in self._store.watch(keyspace.DESIRED_PREFIX):
                    self._apply(event)
            except ServiceError as error:
                log.warning("failed to watch the desired state: %s", error.message)
            finally:
                self.is_current = False
            await asyncio.sleep(_RETRY_DELAY_S)

    def _apply(self, event: WatchEvent) -> None:
        if event.is_current:
            self.is_current = True
            self.notifier.notify()
            return
        for prefix, (table, decode) in self._tables.items():
            if event.key.startswith(prefix):
                name = event.key.removeprefix(prefix)
                app_id = name.partition("." if prefix == keyspace.VOLUMES_PREFIX else "/")[0]
                if prefix == keyspace.FORMATIONS_PREFIX:
                    names = self._formations_of[app_id]
                    (names.discard if event.value is None else names.add)(name)
                try:
                    if event.value is None:
                        table.pop(name, None)
                    else:
                        table[name] = decode(event.value)
                except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                    log.error("failed to decode %s: %s", event.key, error)
                self._update_indexes(self._track_deployment(name) if table is self.deployments else app_id)
        if self.is_current:
            self.notifier.notify()

    def _track_deployment(self, id: str) -> str:
        """Update the active deployments after one has changed. Return its app's ID if it is or was active."""
        before, after = self._active_deployments.pop(id, None), self.deployments.get(id)
        if after and after.status in ("pending", "running"):
            self._active_deployments[id] = after
            return after.app_id
        return before.app_id if before else ""

    def _update_indexes(self, app_id: str) -> None:
        self.changed_app_ids |= {app_id} - {""}
        is_asleep = app_id in self.sleep_states and self.sleep_states[app_id].phase == "asleep"
        (self.asleep_app_ids.add if is_asleep else self.asleep_app_ids.discard)(app_id)
        (self.running_app_ids.add if self.counts(app_id) else self.running_app_ids.discard)(app_id)
