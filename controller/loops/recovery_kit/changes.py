"""Follow the changes of the store that the recovery kit holds."""

from __future__ import annotations

import asyncio

from controller import tables
from controller.state.recovery_kit.records import ROTATION_KEY, is_in_kit
from discovery.types import WatchEvent
from router.tables import ROUTES, SLEEP_STATES

_VOLATILE_PREFIXES = (tables.PATRONI.prefix, SLEEP_STATES.prefix)
"""These keys change with the traffic, and a restore does not need their latest values."""
_MILESTONE_TABLES = (tables.HISTORIES, tables.BOOTSTRAP_OUTPUTS, tables.USERS, tables.SHARED_VARIABLES, ROUTES)
_MILESTONE_PREFIXES = tuple(table.prefix for table in _MILESTONE_TABLES)
"""The first version after a change of these keys is kept as long as the WAL."""
_URGENT_TABLES = (tables.HISTORIES, tables.BOOTSTRAP_OUTPUTS, tables.RESOURCES)
URGENT_PREFIXES = (ROTATION_KEY, *(table.prefix for table in _URGENT_TABLES))
"""Without the latest values of these keys, a restore would pair the data with the wrong code, database or key."""
_CATCH_UP_TIMEOUT_S = 30.0


class KitChanges:
    """The latest value of each key that changed since `restart`, from one unbroken watch. `None` means absent.

    A base is read page by page after `restart`, so its pages have different revisions. Once the watch has passed the
    last of them, each key either has not changed since before its page was read, or is in `values`. The base and
    `values` together are then the store at `revision`.
    """

    def __init__(self) -> None:
        self.values: dict[str, bytes | None] = {}
        self.revision = 0
        self.changed_revision = 0
        self.milestone_revision = 0
        self.base = ""
        """The name of the base that was read after `restart`, once it is in the bucket."""
        self._advanced = asyncio.Event()

    def restart(self) -> None:
        """Forget the changes and their base."""
        self.values, self.base = {}, ""

    def size_bytes(self) -> int:
        """Return the uncompressed size of the changes."""
        return sum(len(key) + len(value or b"") for key, value in self.values.items())

    def apply(self, event: WatchEvent) -> bool:
        """Record an event, and return whether it needs a new version soon."""
        self.revision = event.revision
        self._advanced.set()
        value = None if event.lease else event.value
        if event.is_current or not is_in_kit(event.key):
            return False
        if event.key in self.values and self.values[event.key] == value:
            return False
        self.values[event.key], self.changed_revision = value, event.revision
        if event.key.startswith(_MILESTONE_PREFIXES):
            self.milestone_revision = event.revision
        return not event.key.startswith(_VOLATILE_PREFIXES)

    async def wait_for(self, revision: int) -> None:
        """Wait until the watch has reached a revision. Raises `TimeoutError`."""
        async with asyncio.timeout(_CATCH_UP_TIMEOUT_S):
            while self.revision < revision:
                self._advanced.clear()
                await self._advanced.wait()
