"""List an app's deployments for display, without reading those of all apps from the store."""

from __future__ import annotations

import asyncio

from controller import tables
from controller.model.deployments import Deployment
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.informer import Informer, Informers
from discovery.kit.supervisor import Supervisor, supervise

IDLE_TIMEOUT_S = 600.0


class DeploymentCache:
    """A copy of all deployments, which exists only while it is being used.

    The key of a deployment does not name its app. Finding those of one app in the store therefore takes longer with
    every other app, and open pages ask for them after each change. The copy can lag, so nothing may be decided from it.
    """

    def __init__(self, store: ControllerStore) -> None:
        self._store = store
        self._informer: Informer[Deployment] | None = None
        self._is_wanted = asyncio.Event()
        self._last_use_s = 0.0

    def start(self, supervisor: Supervisor) -> None:
        async def follow_while_used() -> None:
            while True:
                await self._is_wanted.wait()
                async with supervise(supervisor.health) as watches:
                    self._informer = Informers(self._store.raw, watches).of(tables.DEPLOYMENTS)
                    while (remaining_s := self._last_use_s + IDLE_TIMEOUT_S - clock.monotonic_s()) > 0:
                        await asyncio.sleep(max(remaining_s, 1.0))
                    self._informer = None
                    self._is_wanted.clear()

        supervisor.start("deployment cache", follow_while_used)

    async def list_deployments(self, app_id: str) -> list[Deployment]:
        """List an app's deployments, newest first. Until the copy is complete, they are read from the store."""
        self._last_use_s = clock.monotonic_s()
        self._is_wanted.set()
        if self._informer and self._informer.synced.is_set():
            deployments = [item for item in self._informer.readable.values() if item.app_id == app_id]
        else:
            deployments = await self._store.deployments(app_id)
        return sorted(deployments, key=lambda deployment: -deployment.created_at)
