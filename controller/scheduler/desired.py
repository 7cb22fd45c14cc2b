"""Follows what is wanted: apps, formations, deployments, schedules and deleted apps, as one watch of the store.

A record that does not decode is reported and left out, so that one bad value never stops the rest.
Called by `loop`, `deploy` and `cron`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.json import Decoder

from controller.scheduler.diff import Group
from controller.scheduler.notifier import Bell
from controller.state import keyspace
from controller.types import App, Deployment, Formation, Schedule
from discovery.client import Store
from discovery.types import WatchEvent
from discovery.wire.errors import ServiceError
from hostd.types import VolumeRecord

log = logging.getLogger(__name__)
_RETRY_S = 0.5


class Wanted:
    """The wanted half of the controller's state, up to date to the last event."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.apps: dict[str, App] = {}
        self.formations: dict[str, Formation] = {}
        self.deployments: dict[str, Deployment] = {}
        self.schedules: dict[str, Schedule] = {}
        self.deleted_apps: dict[str, float] = {}
        self.volumes: dict[str, VolumeRecord] = {}
        self.changed: set[str] = set()
        """Apps of which something else is wanted now; whoever compares takes them out."""
        self.is_current = False
        self._formations_of: defaultdict[str, set[str]] = defaultdict(set)
        self.bell = Bell()
        self._tables: Mapping[str, tuple[dict[str, Any], Callable[[bytes], Any]]] = {
            keyspace.APPS: (self.apps, Decoder(App).decode),
            keyspace.FORMATIONS: (self.formations, Decoder(Formation).decode),
            keyspace.DEPLOYMENTS: (self.deployments, Decoder(Deployment).decode),
            keyspace.SCHEDULES: (self.schedules, Decoder(Schedule).decode),
            keyspace.DELETED: (self.deleted_apps, Decoder(float).decode),
            keyspace.VOLUMES: (self.volumes, Decoder(VolumeRecord).decode),
        }

    def formations_of(self, app_id: str) -> list[Formation]:
        names = self._formations_of.get(app_id, ())
        return [self.formations[name] for name in names if name in self.formations]  # one may not decode

    def counts(self, app_id: str) -> dict[Group, int]:
        """Return how many jobs of each group of an app are wanted."""
        return {
            Group(app_id, formation.release_id, type): count
            for formation in (self.formations_of(app_id) if app_id in self.apps else ())
            for type, count in formation.processes.items()
            if count > 0
        }

    def unfinished(self) -> list[Deployment]:
        return [d for d in self.deployments.values() if d.status in ("pending", "running")]

    async def run(self) -> None:
        """Load the current state and follow it until cancelled. It can be run again afterwards."""
        while True:
            # the next watch begins with a snapshot, which does not list what was removed in between
            for table, _ in self._tables.values():
                table.clear()
            self._formations_of.clear()
            try:
                async for event in self._store.watch(keyspace.WANTED):
                    self._apply(event)
            except ServiceError as error:
                log.warning("cannot follow the store: %s", error.message)
            finally:
                self.is_current = False
            await asyncio.sleep(_RETRY_S)

    def _apply(self, event: WatchEvent) -> None:
        if event.is_current:
            self.is_current = True
            self.bell.ring()
            return
        for prefix, (table, decode) in self._tables.items():
            if event.key.startswith(prefix):
                name = event.key.removeprefix(prefix)
                app_id = name.partition("." if prefix == keyspace.VOLUMES else "/")[0]
                self.changed.add(app_id)
                if prefix == keyspace.FORMATIONS:
                    names = self._formations_of[app_id]
                    (names.discard if event.value is None else names.add)(name)
                try:
                    if event.value is None:
                        table.pop(name, None)
                    else:
                        table[name] = decode(event.value)
                except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                    log.error("%s does not decode: %s", event.key, error)
        if self.is_current:
            self.bell.ring()
