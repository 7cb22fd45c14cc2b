"""Move apps onto the current stack, by deploying a copy of each release with the same slug."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from controller import tables
from controller.admin.backup.dumps import RootControllerClient
from controller.admin.bootstrap.actions import DEPLOYMENT_TIMEOUT_S, content_id
from controller.admin.rootcommand import RootClients, print_line
from controller.model import legacy_text
from controller.model.apps import App
from controller.model.changes import AppHold, Change
from controller.model.config_patch import ConfigPatch, Rollback
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.release_history import REBASE_ID_PREFIX, rollback_target
from controller.model.releases import Artifact, Release
from controller.model.restore_points import completed_points
from controller.server.changes.engine.records import read_change, with_whole_outcome
from controller.state.alerts.problems import single_line
from controller.state.app_lock import hold_app_lock
from controller.state.store import ControllerStore, new_id
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError
from hostd.tables import SUSPENSIONS
from router.tables import SLEEP_STATES
from router.types import DRAINING

BUSY_TIMEOUT_S = 600.0
"""How long to wait for another operation on an app."""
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


def _print_notice(line: str) -> None:
    print_line(f"      {line}")


class StackMover:
    """Move apps onto `stack`. With `is_retry`, also those that have failed on it or were rolled back from it."""

    def __init__(self, clients: RootClients, stack: Artifact, *, is_retry: bool) -> None:
        self._records = ControllerStore(clients.store)
        self._store = clients.store
        self._host = clients.host
        self._controller = RootControllerClient(clients)
        self._stack = stack
        self._is_retry = is_retry

    async def move(self, app_id: str) -> str:
        """Move one app, and describe the result. Raises `AppNotMoved` for any reason that concerns only this app."""
        hold = AppHold(app_ids=(app_id,), description="`hostd rebase`")
        try:
            # Once the hold has kept the current release in place for the copy, the change takes over the lock.
            async with hold_app_lock(self._store, hold, timeout_s=BUSY_TIMEOUT_S, report=_print_notice):
                app = await self._movable_app(app_id)
                if isinstance(release := await self._create_copy(app), str):
                    return release
                was_asleep = await SLEEP_STATES.get(self._store, app.id)
                patch = ConfigPatch(
                    rollback=Rollback(release_id=release.id, base_id=app.release_id), request_id=new_id()
                )
                change = await self._controller.send(PATCH_CONFIG(app.id, body=patch))
            try:
                await self._wait_for(app, change)
            finally:
                if was_asleep:  # It was started for its health check. A router with a request deletes this again.
                    await SLEEP_STATES.update(self._store, app.id, lambda state: state or DRAINING)
        except AppNotMoved:
            raise
        except (Conflict, Invalid, NotFound, RecordUnreadable) as error:
            raise AppNotMoved.wrapping(error) from error
        is_running = any((await self._records.formation(app.id, release.id)).processes.values())
        return f"moved as v{release.number}" + ("" if is_running else ", unchecked because it is scaled to 0")

    async def _movable_app(self, app_id: str) -> App:
        if await self._store.get(SUSPENSIONS.key(app_id)):
            raise AppNotMoved("it is suspended")
        app, _ = await self._records.app_with_revision(app_id)
        if app.fork and not app.fork.is_ready:
            raise AppNotMoved("it is a rehearsal or an unfinished fork")
        return app

    async def _create_copy(self, app: App) -> Release | str:
        """Return a copy of the current release on the stack, or the reason why the app needs none."""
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
            current.with_reason("patched stack"),
            id=REBASE_ID_PREFIX + content_id(current.id, self._stack.id)[:24],
            artifact_ids=(self._stack.id, *current.artifact_ids[1:]),
            rollback_to=0,
            created_at=clock.now_s(),
        )
        if not self._is_retry:
            await self._check_first_attempt(app, release)
        return await self._records.create_release(release)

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

    async def _wait_for(self, app: App, change: Change) -> None:
        """Wait until a change has ended. Raises `AppNotMoved` unless it has succeeded."""

        async def has_ended() -> bool:
            return (await read_change(self._store, change.id)).change.outcome is not None

        if not await poll(has_ended, DEPLOYMENT_TIMEOUT_S):
            raise AppNotMoved("its deployment is still running", hint=f"see `flynn change follow {change.id}`")
        outcome = (await with_whole_outcome(self._store, (await read_change(self._store, change.id)).change)).outcome
        if outcome and outcome.error:
            reason = outcome.error.reason or legacy_text.reason_in(outcome.error.message)
            raise AppNotMoved(single_line(reason), hint=f"see `flynn -a {app.name} log`")

    async def remove_superseded_releases(self, app: App) -> None:
        """Remove the copies that earlier runs made, each of which would keep a stack on every node.

        The releases that users made stay, and so do the targets of a plain rollback and of a rollback with data.
        """
        history = await self._records.history(app.id)
        stored_points = await tables.RESTORE_POINTS.list(self._store)  # Another app may own a point that has this one.
        if stored_points.unreadable:
            return
        points = completed_points(stored_points.readable)
        kept_ids = {app.release_id, *(point.bases[app.id] for point in points if app.id in point.bases)}
        if target := rollback_target(history, await self._records.release(app.id, app.release_id)):
            kept_ids.add(target.id)
        for release in history:
            is_old_copy = release.id.startswith(REBASE_ID_PREFIX) and self._stack.id not in release.artifact_ids
            if is_old_copy and release.id not in kept_ids:
                await self._records.remove_release(app, release.id)
