"""Mirror the routers' load reports in the controller leader."""

from __future__ import annotations

from controller.scheduler.notifier import ChangeNotifier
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
        self.notifier = ChangeNotifier()

    def concurrent_requests(self, service: str) -> int | None:
        """Return a service's requests in progress on all routers, or `None` if no router reports the service."""
        loads = [report.services[service] for report in self.reports.values() if service in report.services]
        return sum(load.concurrent_requests for load in loads) if loads else None

    async def run(self) -> None:
        """Follow the reports until cancelled."""
        async for reports in watch_load(self._store):
            self.reports, self.is_current = reports, True
            self.notifier.notify()
