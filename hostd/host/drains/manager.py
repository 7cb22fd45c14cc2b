"""Run one shipper for each log drain in the store."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from discovery.kit.informer import Informer, Informers
from discovery.kit.supervisor import Supervisor
from hostd.jobs.context import HostContext
from hostd.tables import APP_LOG_DRAINS, CLUSTER_LOG_DRAINS
from hostd.types.logs import LogDrain, LogDrainProgress

if TYPE_CHECKING:
    from hostd.host.drains.shipper import DrainShipper


class LogDrainManager:
    """The log drains of this node. Without any, it costs one idle watch."""

    def __init__(self, context: HostContext) -> None:
        self._context = context
        self._directory = context.config.state_dir / "log-drains"
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._shippers_by_app: defaultdict[str, dict[str, DrainShipper]] = defaultdict(dict)
        self._cpu_lock = asyncio.Lock()

    async def progress(self) -> dict[str, LogDrainProgress]:
        """Return this node's progress by drain ID."""
        return {id: item.progress() for shippers in self._shippers_by_app.values() for id, item in shippers.items()}

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Follow the drains. Those of an unreadable record keep running, and keep their positions."""
        informers.watch_together(APP_LOG_DRAINS, CLUSTER_LOG_DRAINS)
        sources = [informers.of(APP_LOG_DRAINS), informers.of(CLUSTER_LOG_DRAINS)]
        loop = supervisor.loop("log drain list", partial(self._reconcile, supervisor, sources))
        for source in sources:
            source.subscribe(loop.wake)

    async def _reconcile(self, supervisor: Supervisor, sources: Sequence[Informer[list[LogDrain]]]) -> None:
        for source in sources:
            await source.synced.wait()
        drains = {drain.id: drain for source in sources for record in source.last_known.values() for drain in record}
        is_complete = not any(source.unreadable for source in sources)
        for id in self._tasks.keys() - drains.keys():
            self._tasks[id].cancel()
            await asyncio.wait([self._tasks.pop(id)])
        for id in drains.keys() - self._tasks.keys():
            self._tasks[id] = supervisor.start("log drain", partial(self._ship, drains[id]), key=id)
        self._context.logs.on_output = self._notify if drains else None
        for path in self._directory.glob("*.json"):
            if is_complete and path.stem not in drains:
                path.unlink()

    async def _ship(self, drain: LogDrain) -> None:
        from hostd.host.drains.shipper import DrainShipper  # A node without drains does not load it.

        shipper = DrainShipper(drain, self._context, self._directory / f"{drain.id}.json", self._cpu_lock)
        self._shippers_by_app[drain.app_id][drain.id] = shipper
        try:
            await shipper.run()
        finally:
            del self._shippers_by_app[drain.app_id][drain.id]

    def _notify(self, job_id: str, end: int) -> None:
        records = self._context.records
        if job_id in records and (app_id := records.get(job_id).job.spec.labels.get("app")):
            for scope in (app_id, ""):
                for shipper in self._shippers_by_app.get(scope, {}).values():
                    shipper.notify(job_id, end)
