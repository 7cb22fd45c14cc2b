"""Store deployments and their events. A lock key allows one deployment per app at a time.

Every change that a deployment makes is guarded by that lock. If two controllers both act as the leader, only one of
them makes progress.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Sequence

import msgspec

from controller import tables
from controller.model.apps import App
from controller.model.deployments import Deployment, DeploymentEvent, DeploymentStatus
from controller.model.errors import DeploymentNotFound
from controller.model.formations import Formation
from controller.model.names import is_web
from controller.state import history_records
from controller.state.store import ControllerStore, event_put, outcome_put, require_app, require_lock, reserved_names
from discovery import clock
from discovery.client import compare_exists, compare_missing, compare_revision, compare_value
from discovery.kit.table import Transaction, transact
from discovery.types import Compare, Put
from discovery.wire.errors import ServiceError
from router.tables import SLEEP_STATES


def deployment_not_found(deployment_id: str) -> DeploymentNotFound:
    hint = "run `flynn deployment` to list deployments"
    return DeploymentNotFound(f"deployment {deployment_id[:64]!r} not found", hint=hint)


class DeploymentStore:
    """The deployment records of all apps."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store

    async def list_deployments(self, app_id: str) -> list[Deployment]:
        """List an app's deployments, newest first."""
        return sorted(await self._store.deployments(app_id), key=lambda deployment: -deployment.created_at)

    async def get(self, deployment_id: str) -> Deployment:
        """Return a deployment. Raises `DeploymentNotFound`."""
        record = await tables.DEPLOYMENTS.get(self._store.raw, deployment_id)
        if record is None:
            raise deployment_not_found(deployment_id)
        return record

    async def read_for_planning(self, app_id: str, new_release_id: str) -> tuple[App, list[Formation], list[Compare]]:
        """Return the app and formations to plan a deployment from, and guards that hold while they are unchanged."""
        app, revision = await self._store.app_with_revision(app_id)
        formations: list[Formation] = []
        guards = [
            compare_missing(tables.DEPLOYMENT_LOCKS.key(app_id)),
            compare_revision(tables.APPS.key(app_id), revision),
        ]
        for release_id in sorted({app.release_id, new_release_id} - {""}):
            formation, revision = await self._store.formation_with_revision(app_id, release_id)
            guards.append(compare_revision(tables.FORMATIONS.key(f"{app_id}/{release_id}"), revision))
            formations.append(formation)
        return app, formations, guards

    async def begin(self, app: App, deployment: Deployment, guards: Sequence[Compare]) -> bool:
        """Record a deployment in one attempt. Return `False` if the `guards` fail."""
        transaction = Transaction(self._store.raw)
        await self.record(transaction, app, deployment, guards)
        if await transaction.commit():
            return True
        await self._store.raise_guard_failure(app.id, "")
        return False

    async def record(
        self, transaction: Transaction, app: App, deployment: Deployment, guards: Sequence[Compare]
    ) -> None:
        """Add a new deployment to a transaction.

        An unfinished deployment locks the app. One that had no jobs to replace is already finished, and switches the
        app to the new release immediately.
        """
        transaction.require(*guards)
        if deployment.finished_at:
            after = msgspec.structs.replace(app, release_id=deployment.new_release_id, updated_at=clock.now_s())
            await history_records.put_app(transaction, app, after)
            transaction.add(outcome_put(app.id, deployment.new_release_id))
            if deployment.old_release_id:
                transaction.delete(tables.FORMATIONS, f"{app.id}/{deployment.old_release_id}")
        else:
            await transaction.put(tables.DEPLOYMENT_LOCKS, app.id, deployment.id)
            if deployment.rename:
                await transaction.put(tables.APP_NAMES, deployment.rename.new_name, app.id)
        await transaction.put(tables.DEPLOYMENTS, deployment.id, deployment)
        transaction.add(
            self.event(deployment, status=deployment.status),
            event_put("deployment", app.id, deployment.id, deployment),
        )

    async def fence(self, deployment: Deployment) -> None:
        """Rewrite a deployment's lock, so that none of its unacknowledged writes can be applied afterwards."""
        key, value = tables.DEPLOYMENT_LOCKS.key(deployment.app_id), tables.DEPLOYMENT_LOCKS.encode(deployment.id)
        await self._store.raw.txn([compare_value(key, value)], [Put(key, value)])

    async def cancel(self, deployment_id: str) -> None:
        """Ask a rollout to restore the old release. One whose new jobs are all up completes instead."""

        def cancelled(stored: Deployment | None) -> Deployment | None:
            return msgspec.structs.replace(stored, is_cancelled=True) if stored and not stored.finished_at else stored

        await tables.DEPLOYMENTS.update(self._store.raw, deployment_id, cancelled)

    def event(self, deployment: Deployment, status: DeploymentStatus, **details: str) -> Put:
        """Build the write that records a deployment event. `details` are additional fields of the event."""
        now_s = clock.now_s()
        event = DeploymentEvent(deployment_id=deployment.id, status=status, timestamp=now_s, **details)
        name = f"{deployment.id}/{int(now_s * 1e6):017d}-{secrets.token_hex(2)}"
        return Put(tables.DEPLOYMENT_EVENTS.key(name), tables.DEPLOYMENT_EVENTS.encode(event))

    async def add_events(self, deployment: Deployment, events: Sequence[Put]) -> None:
        """Record events, unless the app has been deleted."""
        await self._store.raw.txn([compare_exists(tables.DEPLOYMENTS.key(deployment.id))], list(events))

    async def finish(self, deployment: Deployment, *, release_id: str = "", error: ServiceError | None = None) -> None:
        """Record the result, unlock the app and remove empty formations. Make `release_id` current if it is set."""
        finished = msgspec.structs.replace(deployment, status="complete", finished_at=clock.now_s())
        if error:
            finished = finished.with_failure(error)
        serving_since_at = await self._first_served_at(deployment) if release_id else 0

        async def record(transaction: Transaction) -> None:
            app = await require_app(transaction, deployment.app_id)
            await require_lock(transaction, app.id, deployment.id)
            if release_id:  # A sleeping app keeps its new jobs, until it has been idle again.
                transaction.delete(SLEEP_STATES, app.id)
            after = msgspec.structs.replace(app, release_id=release_id or app.release_id, updated_at=clock.now_s())
            await history_records.put_app(transaction, app, after, since_at=serving_since_at)
            await transaction.put(tables.DEPLOYMENTS, finished.id, finished)
            transaction.delete(tables.DEPLOYMENT_LOCKS, app.id)
            if deployment.new_release_id != deployment.old_release_id:
                transaction.add(outcome_put(app.id, deployment.new_release_id, finished.failure_reason))
            for name in reserved_names(deployment) - {app.name}:
                transaction.delete(tables.APP_NAMES, name)
            for formation in await self._store.formations(app.id):
                if not formation.processes and formation.release_id != (release_id or deployment.old_release_id):
                    transaction.delete(tables.FORMATIONS, f"{app.id}/{formation.release_id}")
            transaction.add(
                self.event(finished, status=finished.status, error=finished.error),
                event_put("deployment", app.id, finished.id, finished),
            )

        await transact(self._store.raw, record)

    async def _first_served_at(self, deployment: Deployment) -> float:
        """Return when visitors first reached the new release, or 0. The old jobs may drain for long after that."""
        events = (await tables.DEPLOYMENT_EVENTS.list(self._store.raw, f"{deployment.id}/")).readable.values()
        return min((item.timestamp for item in events if item.job_state == "up" and is_web(item.job_type)), default=0)

    async def reject(self, deployment: Deployment, error: ServiceError) -> None:
        """Record that the release of a complete deployment did not serve, so that no rollback returns to it."""
        failed = deployment.with_failure(error)

        async def record(transaction: Transaction) -> None:
            await require_app(transaction, failed.app_id)
            await transaction.put(tables.DEPLOYMENTS, failed.id, failed)
            transaction.delete(tables.RELEASE_OUTCOMES, f"{failed.app_id}/{failed.new_release_id}/served")
            transaction.add(outcome_put(failed.app_id, failed.new_release_id, failed.failure_reason))

        await transact(self._store.raw, record)

    async def watch_events(self, deployment_id: str) -> AsyncIterator[DeploymentEvent]:
        """Yield a deployment's events from the beginning until it completes or fails."""
        await self.get(deployment_id)
        async for change in self._store.raw.watch(tables.DEPLOYMENT_EVENTS.key(f"{deployment_id}/")):
            if change.value is None:
                if not change.is_current:
                    return  # pruned, or its app was deleted
                continue
            # An unreadable event raises, because the stream would never end if it was the last one.
            event = tables.DEPLOYMENT_EVENTS.decode(
                change.key.removeprefix(tables.DEPLOYMENT_EVENTS.prefix), change.value
            )
            yield event
            if event.status in ("complete", "failed"):
                return
