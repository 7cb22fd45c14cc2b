"""Move apps onto the current stack, by deploying a copy of each release with the same slug."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from controller import tables
from controller.admin.bootstrap.actions import DEPLOYMENT_TIMEOUT_S, content_id
from controller.model.apps import App
from controller.model.deployments import Deployment, NewDeployment
from controller.model.errors import DeploymentInProgress, ReleaseOutdated
from controller.model.release_history import REBASE_ID_PREFIX, rollback_target
from controller.model.releases import Artifact, Release
from controller.state import rollout
from controller.state.alerts.problems import failure_reason, single_line
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Conflict, NotFound, ServiceError
from hostd.client import HostClient
from hostd.tables import SUSPENSIONS
from router.tables import SLEEP_STATES
from router.types import DRAINING

BUSY_TIMEOUT_S = 600.0
"""How long to wait for a user's push or deployment."""
_POLL_INTERVAL_S = 1.0


class AppNotMoved(Conflict):
    """An app stays on its stack."""

    code = "app_not_moved"


async def poll(condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
    """Return whether the condition became true in time."""
    deadline_s = clock.monotonic_s() + timeout_s
    while not await condition():
        if clock.monotonic_s() > deadline_s:
            return False
        await asyncio.sleep(_POLL_INTERVAL_S)
    return True


class StackMover:
    """Move apps onto `stack`. With `is_retry`, also those that have failed on it or were rolled back from it."""

    def __init__(self, records: ControllerStore, host: HostClient, stack: Artifact, *, is_retry: bool) -> None:
        self._records = records
        self._store = records.raw
        self._host = host
        self._stack = stack
        self._is_retry = is_retry

    async def move(self, app_id: str) -> str:
        """Move one app, and describe the result. Raises `AppNotMoved` for any reason that concerns only this app."""
        try:
            return await self._move(await self._idle_app(app_id))
        except (DeploymentInProgress, ReleaseOutdated, NotFound, RecordUnreadable) as error:
            raise AppNotMoved(error.message, hint=error.hint) from error

    async def _idle_app(self, app_id: str) -> App:
        async def is_idle() -> bool:
            locks = (tables.PUSH_LOCKS, tables.DEPLOYMENT_LOCKS, tables.RESTORE_JOURNALS)
            return not any([await self._store.get(table.key(app_id)) for table in locks])

        if await self._store.get(SUSPENSIONS.key(app_id)):
            raise AppNotMoved("it is suspended")
        if not await poll(is_idle, BUSY_TIMEOUT_S):
            raise AppNotMoved("it is being deployed or restored")
        app, _ = await self._records.app_with_revision(app_id)
        if app.fork and not app.fork.is_ready:
            raise AppNotMoved("it is a rehearsal or an unfinished fork")
        return app

    async def _move(self, app: App) -> str:
        if not await self._records.is_deployed(app):
            return "has no code"
        current = await self._records.release(app.id, app.release_id)
        old_stack = await self._records.artifact(current.artifact_ids[0])
        if old_stack.meta.get("image") != "stack" or any(layer.url for layer in old_stack.layers):
            raise AppNotMoved("it has its own image", hint="build or pull that image again")
        if old_stack.layers == self._stack.layers:
            return "up to date"
        runtime = await self._host.stack_runtime(self._stack.layers)
        try:
            old_runtime = await self._host.stack_runtime(old_stack.layers)
        except ServiceError as error:  # It may have been lost with a node, which must not hold back the other apps.
            raise AppNotMoved(f"its stack cannot be read: {error.message}", hint="build it again") from error
        if old_runtime != runtime:
            raise AppNotMoved(f"it was built for {old_runtime}, and the stack has {runtime}", hint="build it again")
        release = replace(
            current,
            id=REBASE_ID_PREFIX + content_id(current.id, self._stack.id)[:24],
            artifact_ids=(self._stack.id, *current.artifact_ids[1:]),
            reason="patched stack",
            rollback_to=0,
            created_at=clock.now_s(),
        )
        if not self._is_retry:
            await self._check_first_attempt(app, release)
        release = await self._records.create_release(release)
        deployment = await self._deploy(app, release)
        if deployment.status == "failed":
            raise AppNotMoved(single_line(failure_reason(deployment)), hint=f"see `flynn -a {app.name} log`")
        return f"moved as v{release.number}" + ("" if deployment.processes else ", unchecked because it is scaled to 0")

    async def _check_first_attempt(self, app: App, release: Release) -> None:
        hint = f"to try again, run `hostd rebase --app {app.name}`"
        history = await self._records.history(app.id)
        last_rollback_number = max((item.number for item in history if item.rollback_to), default=0)
        for earlier in history:
            if earlier.id == release.id and earlier.outcome == "failed":
                raise AppNotMoved(f"v{earlier.number} failed on this stack", hint=hint)
            has_served = earlier.artifact_ids == release.artifact_ids and earlier.outcome == "served"
            if has_served and earlier.number < last_rollback_number:
                raise AppNotMoved(f"it was rolled back from v{earlier.number}, which has this stack", hint=hint)

    async def _deploy(self, app: App, release: Release) -> Deployment:
        """Deploy a release, and return the finished deployment. A sleeping app is started for its health check."""
        deployments, was_asleep = DeploymentStore(self._records), await SLEEP_STATES.get(self._store, app.id)
        new = NewDeployment(release_id=release.id, base_id=app.release_id)
        deployment_id = (await rollout.begin(self._records, app, release, new)).id

        async def is_finished() -> bool:
            return bool((await deployments.get(deployment_id)).finished_at)

        if not await poll(is_finished, DEPLOYMENT_TIMEOUT_S):
            raise AppNotMoved("its deployment is still running", hint=f"see `flynn -a {app.name} deployment`")
        if was_asleep:  # A router with a request deletes this again.
            await SLEEP_STATES.update(self._store, app.id, lambda state: state or DRAINING)
        return await deployments.get(deployment_id)

    async def remove_superseded_releases(self, app: App) -> None:
        """Remove the copies that earlier runs made, each of which would keep a stack on every node.

        The releases that users made stay, and so do the targets of a plain rollback and of a rollback with data.
        """
        history = await self._records.history(app.id)
        points = (await tables.RESTORE_POINTS.list(self._store, f"{app.id}/")).complete().values()
        kept_ids = {app.release_id, *(point.base_id for point in points)}
        if target := rollback_target(history, await self._records.release(app.id, app.release_id)):
            kept_ids.add(target.id)
        for release in history:
            is_old_copy = release.id.startswith(REBASE_ID_PREFIX) and self._stack.id not in release.artifact_ids
            if is_old_copy and release.id not in kept_ids:
                await self._records.remove_release(app, release.id)
