"""Mirror the routers' load reports in the controller leader."""

from __future__ import annotations

from discovery.client import Store
from router.client import watch_load
from router.types import LoadReport


class LoadTracker:
    """The latest report of each router. The report of a router that stops or loses the store expires with its lease."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.reports: dict[str, LoadReport] = {}
        """By store key. A host has two routers while one replaces the other."""
        self.is_current = False

    async def run(self) -> None:
        """Follow the reports until cancelled."""
        async for reports in watch_load(self._store):
            self.reports, self.is_current = reports, True
