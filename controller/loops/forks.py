"""Delete the forks that have expired, and those whose change has ended without making them ready."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from controller import tables
from controller.model.forks import ForkKind, StoredFork
from controller.state.audit.draft import AuditDraft
from controller.state.audit.recorder import AuditRecorder
from controller.state.desired import DesiredState
from discovery import clock
from discovery.client import Store
from discovery.kit.index import RecordIndex
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor

COUNTDOWN_STEP_MIN_S, COUNTDOWN_STEP_MAX_S = 10.0, 600.0


def countdown_step_s(expires_in_s: float) -> float:
    """Return the time to subtract next. A new leader starts the step again, so it is small beside the remainder."""
    return min(expires_in_s, max(COUNTDOWN_STEP_MIN_S, min(expires_in_s // 20, COUNTDOWN_STEP_MAX_S)))


class ForkCleaner:
    """Count down and delete forks, on the leader's monotonic clock. `delete` receives the ID of a fork."""

    def __init__(
        self, store: Store, desired: DesiredState, audit: AuditRecorder, delete: Callable[[str], Awaitable[None]]
    ) -> None:
        self._store = store
        self._desired = desired
        self._audit = audit
        self._delete = delete
        self._steps: dict[str, tuple[StoredFork, float]] = {}
        """By fork ID, its current record and the monotonic time at which to count that down."""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        queue = supervisor.queue("forks", self._reconcile, concurrency=2)
        self._forks = informers.of(tables.FORKS)
        by_change = RecordIndex(self._forks, lambda fork: [fork.change_id])
        by_app = RecordIndex(self._forks, lambda fork: list(fork.app_ids.values()))

        def wake(index: RecordIndex[StoredFork], key: str) -> None:
            for fork_id in index.get(key):
                queue.add(fork_id)

        self._forks.subscribe(queue.add)
        informers.of(tables.CHANGES).subscribe(lambda change_id: wake(by_change, change_id))
        self._desired.subscribe(lambda app_id: wake(by_app, app_id))

    async def _reconcile(self, fork_id: str) -> float | None:
        await self._desired.wait_synced()
        fork, app = self._forks.readable.get(fork_id), self._desired.apps.get(fork_id)
        if not (fork and app and app.fork) or any(map(self._desired.is_held, fork.app_ids.values())):
            self._steps.pop(fork_id, None)
            return None
        if fork.expires_in_s <= 0 or (not app.fork.is_ready and await self._is_abandoned(fork_id, fork)):
            await self._delete(fork_id)
            return None
        if not (app.fork.is_ready and app.fork_kind is ForkKind.STANDALONE):
            return None
        now_s, step_s = clock.monotonic_s(), countdown_step_s(fork.expires_in_s)
        seen, due_s = self._steps.get(fork_id, (None, 0.0))
        if seen != fork:
            due_s = now_s + step_s
            self._steps[fork_id] = fork, due_s
        if now_s < due_s:
            return due_s - now_s
        # The watch event begins the next step, or the deletion. If the stored record differs, it was just extended.
        after = replace(fork, expires_in_s=fork.expires_in_s - step_s)
        await tables.FORKS.update(self._store, fork_id, lambda stored: after if stored == fork else stored)
        if after.expires_in_s <= 0 and await tables.FORKS.get(self._store, fork_id) == after:
            async with AuditDraft(actor="system:expiry", action="delete_app", app=app).recorded(self._audit):
                await self._delete(fork_id)
        return None

    async def _is_abandoned(self, fork_id: str, fork: StoredFork) -> bool:
        """The change is read first. Once it has ended, the fork cannot become ready."""
        record = await tables.CHANGES.get(self._store, fork.change_id)
        if record and not record.change.outcome:
            return False
        app = await tables.APPS.get(self._store, fork_id)
        return bool(app and app.fork and not app.fork.is_ready)
