"""Store deployments and their events. A lock key allows one deployment per app at a time.

Every change that a deployment makes is guarded by that lock. If two controllers both act as the leader, only one of
them makes progress.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Sequence

import msgspec

from controller.errors import DeploymentNotFound
from controller.state import keyspace
from controller.state.store import (
    CAS_ATTEMPTS_MAX,
    ControllerStore,
    deployment_deletes,
    encode,
    event_put,
    outcome_put,
    reserved_names,
)
from controller.types import App, Deployment, DeploymentEvent, DeploymentStatus, Formation
from discovery.client import compare_exists, compare_missing, compare_revision, compare_value
from discovery.types import Compare, Delete, Put, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import Conflict

RETAINED_PER_APP_MAX = 20


def deployment_not_found(deployment_id: str) -> DeploymentNotFound:
    hint = "run `flynn deployment` to list deployments"
    return DeploymentNotFound(f"deployment {deployment_id[:64]!r} not found", hint=hint)


class DeploymentStore:
    """The deployment records of all apps."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store

    async def list_deployments(self, app_id: str) -> list[Deployment]:
        """List an app's deployments, newest first."""
        deployments = [
            deployment
            for deployment in await self._store.list_of(keyspace.DEPLOYMENTS_PREFIX, Deployment)
            if deployment.app_id == app_id
        ]
        return sorted(deployments, key=lambda deployment: -deployment.created_at)

    async def get(self, deployment_id: str) -> Deployment:
        """Return a deployment. Raises `DeploymentNotFound`."""
        record = await self._store.get(keyspace.deployment(deployment_id), Deployment)
        if record is None:
            raise deployment_not_found(deployment_id)
        return record[0]

    async def read_for_planning(self, app_id: str, new_release_id: str) -> tuple[App, list[Formation], list[Compare]]:
        """Return the app and formations to plan a deployment from, and guards that hold while they are unchanged."""
        app, revision = await self._store.app_with_revision(app_id)
        formations: list[Formation] = []
        guards = [compare_missing(keyspace.deployment_lock(app_id)), compare_revision(keyspace.app(app_id), revision)]
        for release_id in sorted({app.release_id, new_release_id} - {""}):
            formation, revision = await self._store.formation_with_revision(app_id, release_id)
            guards.append(compare_revision(keyspace.formation(app_id, release_id), revision))
            formations.append(formation)
        return app, formations, guards

    async def begin(self, app: App, deployment: Deployment, guards: Sequence[Compare]) -> bool:
        """Record a deployment. Return `False` if the `guards` fail.

        An unfinished deployment locks the app. One that had no jobs to replace is already finished, and switches the
        app to the new release immediately.
        """
        writes: list[WriteOperation] = [Put(keyspace.deployment_lock(app.id), deployment.id.encode())]
        if deployment.rename:
            writes.append(Put(keyspace.app_name(deployment.rename.new_name), app.id.encode()))
        if deployment.finished_at:
            after = msgspec.structs.replace(app, release_id=deployment.new_release_id, updated_at=clock.now_s())
            writes = [Put(keyspace.app(app.id), encode(after)), outcome_put(app.id, deployment.new_release_id)]
            if deployment.old_release_id:
                writes.append(Delete(keyspace.formation(app.id, deployment.old_release_id)))
        writes += [
            Put(keyspace.deployment(deployment.id), encode(deployment)),
            self.event(deployment, status=deployment.status),
            event_put("deployment", app.id, deployment.id, deployment),
            *deployment_deletes(
                [old for old in await self.list_deployments(app.id) if old.finished_at][RETAINED_PER_APP_MAX:]
            ),
        ]
        result = await self._store.raw.txn(guards, writes)
        if not result.succeeded:
            await self._store.raise_guard_failure(app.id, "")
        return result.succeeded

    def event(self, deployment: Deployment, status: DeploymentStatus, **details: str) -> Put:
        """Build the write that records a deployment event. `details` are additional fields of the event."""
        now_s = clock.now_s()
        event = DeploymentEvent(deployment_id=deployment.id, status=status, timestamp=now_s, **details)
        name = f"{int(now_s * 1e6):017d}-{secrets.token_hex(2)}"
        return Put(keyspace.deployment_events(deployment.id) + name, encode(event))

    async def add_events(self, deployment: Deployment, events: Sequence[Put]) -> None:
        """Record events, unless the app has been deleted."""
        await self._store.raw.txn([compare_exists(keyspace.deployment(deployment.id))], list(events))

    async def finish(self, deployment: Deployment, *, release_id: str = "", error: str = "") -> None:
        """Record the result, unlock the app and remove empty formations. Make `release_id` current if it is set."""
        status: DeploymentStatus = "failed" if error else "complete"
        finished = msgspec.structs.replace(deployment, status=status, error=error, finished_at=clock.now_s())
        lock = keyspace.deployment_lock(deployment.app_id)
        has_new_release = deployment.new_release_id != deployment.old_release_id
        for _ in range(CAS_ATTEMPTS_MAX):
            app, revision = await self._store.app_with_revision(deployment.app_id)
            after = msgspec.structs.replace(app, release_id=release_id or app.release_id, updated_at=clock.now_s())
            current_release_id = release_id or deployment.old_release_id
            empty_formations = [
                formation
                for formation in await self._store.formations(app.id)
                if not formation.processes and formation.release_id != current_release_id
            ]
            result = await self._store.raw.txn(
                [compare_revision(keyspace.app(app.id), revision), compare_value(lock, deployment.id.encode())],
                [
                    # A sleeping app keeps its new jobs, until it has been idle again.
                    *([Delete(keyspace.sleep_state(app.id))] if release_id else []),
                    Put(keyspace.app(app.id), encode(after)),
                    Put(keyspace.deployment(finished.id), encode(finished)),
                    Delete(lock),
                    *([outcome_put(app.id, deployment.new_release_id, error)] if has_new_release else []),
                    *(Delete(keyspace.app_name(name)) for name in reserved_names(deployment) - {app.name}),
                    *(Delete(keyspace.formation(app.id, formation.release_id)) for formation in empty_formations),
                    self.event(finished, status=status, error=error),
                    event_put("deployment", app.id, finished.id, finished),
                ],
            )
            if result.succeeded:
                return
            await self._store.raise_guard_failure(app.id, deployment.id)
        raise Conflict("the app is being modified concurrently", retry=True)

    async def watch_events(self, deployment_id: str) -> AsyncIterator[DeploymentEvent]:
        """Yield a deployment's events from the beginning until it completes or fails."""
        await self.get(deployment_id)
        async for change in self._store.raw.watch(keyspace.deployment_events(deployment_id)):
            if change.value is None:
                if not change.is_current:
                    return  # pruned, or its app was deleted
                continue
            event = msgspec.json.decode(change.value, type=DeploymentEvent)
            yield event
            if event.status in ("complete", "failed"):
                return
