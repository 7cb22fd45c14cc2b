"""Run one shipper for each log drain in the store."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from discovery.client import Store
from hostd.jobs.context import HostContext
from hostd.types import LOG_DRAINS_PREFIX, LogDrain, LogDrainProgress

if TYPE_CHECKING:
    from hostd.host.drains.shipper import DrainShipper

_log = logging.getLogger(__name__)

_RESTART_DELAY_S = 10.0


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

    async def run(self) -> None:
        """Follow the drains until cancelled."""
        drains_by_key: dict[str, list[LogDrain]] = {}
        is_current = False
        async with Store(f"unix://{self._context.config.discovery_socket}") as store, asyncio.TaskGroup() as group:
            async for event in store.watch(LOG_DRAINS_PREFIX):
                is_current |= event.is_current
                drains_by_key.pop(event.key, None)
                try:
                    if event.value:
                        drains_by_key[event.key] = msgspec.json.decode(event.value, type=list[LogDrain])
                except (ValueError, msgspec.MsgspecError):
                    _log.error("failed to decode the log drains in %s", event.key)
                if is_current:
                    await self._reconcile({d.id: d for drains in drains_by_key.values() for d in drains}, group)

    async def _reconcile(self, drains: dict[str, LogDrain], group: asyncio.TaskGroup) -> None:
        for id in self._tasks.keys() - drains.keys():
            self._tasks[id].cancel()
            await asyncio.wait([self._tasks.pop(id)])
        for id in drains.keys() - self._tasks.keys():
            self._tasks[id] = group.create_task(self._ship(drains[id]))
        self._context.logs.on_output = self._notify if drains else None
        with suppress(OSError):
            for path in self._directory.glob("*.json"):
                if path.stem not in drains:
                    path.unlink()

    async def _ship(self, drain: LogDrain) -> None:
        from hostd.host.drains.shipper import DrainShipper  # A node without drains does not load it.

        while True:
            try:
                shipper = DrainShipper(drain, self._context, self._directory / f"{drain.id}.json", self._cpu_lock)
                self._shippers_by_app[drain.app_id][drain.id] = shipper
                await shipper.run()
            except Exception:  # noqa: BLE001 — one user's drain must not make hostd reopen
                _log.exception("log drain %s failed; restarting it in %g s", drain.id, _RESTART_DELAY_S)
            finally:
                self._shippers_by_app[drain.app_id].pop(drain.id, None)
            await asyncio.sleep(_RESTART_DELAY_S)

    def _notify(self, job_id: str, end: int) -> None:
        records = self._context.records
        if job_id in records and (app_id := records.get(job_id).job.spec.labels.get("app")):
            for scope in (app_id, ""):
                for shipper in self._shippers_by_app.get(scope, {}).values():
                    shipper.notify(job_id, end)
