"""Mirror the edge's records from the store: settings and app policies."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

import msgspec

from discovery.client import Store
from router.client import POLICIES_PREFIX, SETTINGS_KEY, RecordT
from router.types import AppPolicy, EdgeSettings

log = logging.getLogger(__name__)


class EdgeRecords:
    """A live copy of the records. `on_change` is called after every change. Malformed records are skipped."""

    def __init__(self, store: Store, on_change: Callable[[], None]) -> None:
        self._store = store
        self._on_change = on_change
        self._settings_by_suffix: dict[str, EdgeSettings] = {}
        self._is_current = {key: asyncio.Event() for key in (SETTINGS_KEY, POLICIES_PREFIX)}
        self.policies: dict[str, AppPolicy] = {}
        """The policies by app ID."""

    @property
    def settings(self) -> EdgeSettings:
        """The cluster-wide settings."""
        return self._settings_by_suffix.get("", EdgeSettings())

    async def run(self) -> None:
        """Watch the store until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch(SETTINGS_KEY, EdgeSettings, self._settings_by_suffix))
            group.create_task(self._watch(POLICIES_PREFIX, AppPolicy, self.policies))

    async def wait_current(self) -> None:
        """Wait until every record has been read once."""
        for event in self._is_current.values():
            await event.wait()

    async def _watch(self, prefix: str, record_type: type[RecordT], records: dict[str, RecordT]) -> None:
        async for event in self._store.watch(prefix):
            name = event.key.removeprefix(prefix)
            if event.is_current:
                self._is_current[prefix].set()
            elif event.value is None:
                records.pop(name, None)
            else:
                try:
                    records[name] = msgspec.json.decode(event.value, type=record_type)
                except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                    log.error("ignoring malformed record %r: %s", event.key, error)
            self._on_change()
