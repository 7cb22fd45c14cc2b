"""Purge deleted apps when they expire, and finish interrupted moves of their routes."""

from __future__ import annotations

from msgspec.structs import replace

from controller import tables
from controller.model.apps import DeletedApp
from controller.state.audit.draft import AuditDraft
from controller.state.audit.recorder import AuditRecorder
from controller.state.desired import DesiredState
from controller.state.store import ControllerStore
from controller.state.trash import AppTrash
from discovery import clock
from discovery.kit.supervisor import Supervisor

MOVE_GRACE_S = 5.0
"""How long the leader leaves the move of an app's routes to the request that began it."""
COUNTDOWN_STEP_S = 600.0
"""The leader subtracts this from the retention time whenever that much has passed on its monotonic clock."""


class TrashManager:
    """Finish interrupted moves and purge expired apps, in the controller leader. No wall clock is involved."""

    def __init__(self, store: ControllerStore, desired: DesiredState, audit: AuditRecorder) -> None:
        self._store = store
        self._trash = AppTrash(store)
        self._desired = desired
        self._audit = audit
        self._steps: dict[str, tuple[DeletedApp, float]] = {}
        """By app ID, its current record and the monotonic time at which to count that down."""

    def start(self, supervisor: Supervisor) -> None:
        moves = supervisor.queue("route moves", self._trash.move_routes, concurrency=2)
        countdowns = supervisor.queue("deleted apps", self._count_down, concurrency=2)

        def app_changed(app_id: str) -> None:
            if app_id in self._desired.route_moves:
                moves.add_after(app_id, MOVE_GRACE_S)
            if app_id in self._desired.trashed_apps or app_id in self._steps:
                countdowns.add(app_id)

        self._desired.subscribe(app_changed)

    async def _count_down(self, app_id: str) -> float | None:
        deleted, now_s = self._desired.trashed_apps.get(app_id), clock.monotonic_s()
        if deleted is None:
            self._steps.pop(app_id, None)
            return None
        seen, due_s = self._steps.get(app_id, (None, 0.0))
        if seen != deleted:
            due_s = now_s + COUNTDOWN_STEP_S
            self._steps[app_id] = deleted, due_s
        if now_s < due_s:
            return due_s - now_s
        # If the stored record differs, the watch lags, and its event begins the next step.
        if deleted.expires_in_s > COUNTDOWN_STEP_S:
            after = replace(deleted, expires_in_s=deleted.expires_in_s - COUNTDOWN_STEP_S)
            await tables.TRASH.update(self._store.raw, app_id, lambda stored: after if stored == deleted else stored)
        elif await tables.TRASH.get(self._store.raw, app_id) == deleted:
            async with AuditDraft(actor="system:expiry", action="purge_app", app=deleted.app).recorded(self._audit):
                await self._trash.purge(deleted.app)
        return None
