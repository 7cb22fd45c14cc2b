"""The access that the leader's loops for attempts have to changes. See `controller.loops.webhooks.observer`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

from controller.model.apps import App
from controller.model.changes import ChangeEvent
from controller.model.ci import Delivery
from controller.server.api.routing import ApiBackend
from controller.server.changes.engine import records
from controller.state.webhooks.attempts import AttemptLog


class AttemptChanges:
    """The implementation of `ChangeAccess`."""

    def __init__(self, backend: ApiBackend) -> None:
        self._backend = backend

    async def submit_commit(
        self,
        target: App,
        delivery: Delivery,
        archive_digest: str,
        log: AttemptLog,
        store_change_id: Callable[[str], Awaitable[None]],
    ) -> None:
        from controller.server import commits  # A cluster without projects does not load it.

        await commits.submit_commit(self._backend, target, delivery, archive_digest, log, store_change_id)

    def watch(self, change_id: str) -> AsyncIterator[ChangeEvent]:
        return records.watch_events(self._backend.store.raw, change_id, 0)

    async def cancel(self, change_id: str) -> None:
        await records.cancel_change(self._backend.store.raw, change_id)
