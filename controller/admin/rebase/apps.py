"""Move apps onto the current stack and runtimes, by deploying a copy of each release with the same slug."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from controller import tables
from controller.admin.backup.dumps import RootControllerClient
from controller.admin.bootstrap.actions import DEPLOYMENT_TIMEOUT_S, content_id
from controller.admin.rebase.runtimes import AppRuntimes
from controller.admin.rootcommand import RootClients, print_line
from controller.model import legacy_text
from controller.model.apps import App
from controller.model.changes import AppHold, Change
from controller.model.config_patch import ConfigPatch, Rollback
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.release_history import REBASE_ID_PREFIX, rollback_target
from controller.model.releases import Artifact, Release
from controller.model.restore_points import completed_points
from controller.model.shared_layers import RuntimePlan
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
    """An app stays on its stack and its runtimes."""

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
    """Move apps onto `stack` and newer runtimes. With `is_retry`, also after a failure or a rollback."""

    def __init__(self, clients: RootClients, stack: Artifact, *, is_retry: bool) -> None:
        self._records = ControllerStore(clients.store)
        self._store = clients.store
        self._host = clients.host
        self._controller = RootControllerClient(clients)
        self._runtimes = AppRuntimes(clients)
        self._stack = stack
        self._is_retry = is_retry

    async def move(self, app_id: str) -> list[str]:
        """Move one app, and return a line about the result and one about each runtime.

        Raises `AppNotMoved` for any reason that concerns only this app.
        """
        try:
            return await self._move(app_id)
        except AppNotMoved:
            raise
        except (Conflict, Invalid, NotFound, RecordUnreadable) as error:
            raise AppNotMoved.wrapping(error) from error

    async def _move(self, app_id: str) -> list[str]:
        plan, notes = await self._plan_runtimes(await self._movable_app(app_id))
        hold = AppHold(app_ids=(app_id,), description="`hostd rebase`")
        # Once the hold has kept the current release in place for the copy, the change takes over the lock.
        async with hold_app_lock(self._store, hold, timeout_s=BUSY_TIMEOUT_S, report=_print_notice):
            app = await self._movable_app(app_id)
            current = await self._movable_release(app)
            if current is None:
                return ["has no code"]
            if not plan.applies_to(current.artifact_ids):
                plan = RuntimePlan()
                notes = ["its runtimes were not checked, because it was deployed meanwhile; run the command again"]
            release = await self._create_copy(app, current, plan)
            if release is None:
                return ["its stack is up to date", *notes, *await self._describe(plan, current)]
            was_asleep = await SLEEP_STATES.get(self._store, app.id)
            patch = ConfigPatch(rollback=Rollback(release_id=release.id, base_id=app.release_id), request_id=new_id())
            change = await self._controller.send(PATCH_CONFIG(app.id, body=patch))
        try:
            await self._wait_for(app, change)
            notes += await self._describe(plan, release)
        finally:
            if was_asleep:  # It was started for its health check. A router with a request deletes this again.
                await SLEEP_STATES.update(self._store, app.id, lambda state: state or DRAINING)
        is_running = any((await self._records.formation(app.id, release.id)).processes.values())
        return [f"moved as v{release.number}" + ("" if is_running else ", unchecked because it is scaled to 0"), *notes]

    async def _plan_runtimes(self, app: App) -> tuple[RuntimePlan, list[str]]:
        """Return the decisions on an app's runtimes, or a note on why there are none. The stack moves in any case."""
        if await self._movable_release(app) is None:
            return RuntimePlan(), []
        try:
            return await self._runtimes.plan(app.id), []
        except ServiceError as error:
            return RuntimePlan(), [f"its runtimes were not checked: {single_line(error.message)}"]

    async def _describe(self, plan: RuntimePlan, release: Release) -> list[str]:
        return [await self._runtimes.describe(decision, release) for decision in plan.decisions]

    async def _movable_app(self, app_id: str) -> App:
        if await self._store.get(SUSPENSIONS.key(app_id)):
            raise AppNotMoved("it is suspended")
        app, _ = await self._records.app_with_revision(app_id)
        if app.fork and not app.fork.is_ready:
            raise AppNotMoved("it is a rehearsal or an unfinished fork")
        return app

    async def _movable_release(self, app: App) -> Release | None:
        """Return the current release, or None if it has no code. Raises `AppNotMoved` if it cannot run on the stack."""
        if not await self._records.is_deployed(app):
            return None
        current = await self._records.release(app.id, app.release_id)
        old_stack = await self._records.artifact(current.artifact_ids[0])
        if old_stack.meta.get("image") != "stack" or any(layer.url for layer in old_stack.layers):
            raise AppNotMoved("it has its own image", hint="build or pull that image again")
        if old_stack.layers == self._stack.layers:
            return current
        runtime = await self._host.stack_runtime(self._stack.layers)
        try:
            old_runtime = await self._host.stack_runtime(old_stack.layers)
        except ServiceError as error:  # It may have been lost with a node, which must not hold back the other apps.
            raise AppNotMoved(f"its stack cannot be read: {error.message}", hint="build it again") from error
        if not runtime.can_replace(old_runtime):
            raise AppNotMoved(f"it was built for {old_runtime}, and the stack has {runtime}", hint="build it again")
        return current

    async def _create_copy(self, app: App, current: Release, plan: RuntimePlan) -> Release | None:
        """Return a copy of the current release with the stack and the new runtimes, or None if it has them all."""
        copy = replace(current, artifact_ids=(self._stack.id, *plan.replaced(current.artifact_ids[1:])))
        new_runtimes = await self._runtimes.identities(copy) - await self._runtimes.identities(current)
        patched_parts: list[str] = [decision.name for decision in plan.decisions if decision.new_id]
        if (await self._records.artifact(current.artifact_ids[0])).layers != self._stack.layers:
            patched_parts = ["stack", *patched_parts]
        if not patched_parts:
            return None
        release = replace(
            copy.with_reason(f"patched {' and '.join(patched_parts)}"),
            id=REBASE_ID_PREFIX + content_id(current.id, self._stack.id, *sorted(new_runtimes))[:24],
            rollback_to=0,
            created_at=clock.now_s(),
        )
        if not self._is_retry:
            await self._check_first_attempt(app, release, new_runtimes)
        return await self._records.create_release(release)

    async def _check_first_attempt(self, app: App, release: Release, new_runtimes: set[str]) -> None:
        """Raise `AppNotMoved` if the copy has failed, or brings nothing that the app was not rolled back from."""
        hint = f"to try again, run `hostd rebase --app {app.name}`"
        subject = "this stack and these runtimes" if new_runtimes else "this stack"
        history = await self._records.history(app.id)
        last_rollback_number = max((item.number for item in history if item.rollback_to), default=0)
        for earlier in history:
            if earlier.id == release.id and earlier.outcome == "failed":
                raise AppNotMoved(f"v{earlier.number} failed on {subject}", hint=hint)
            was_left = earlier.outcome == "served" and earlier.number < last_rollback_number
            has_same_stack = earlier.artifact_ids[:1] == release.artifact_ids[:1]
            has_same_slug = earlier.artifact_ids[-1:] == release.artifact_ids[-1:]
            if was_left and has_same_stack and has_same_slug:
                if new_runtimes <= await self._runtimes.identities(earlier):
                    raise AppNotMoved(f"it was rolled back from v{earlier.number}, which has {subject}", hint=hint)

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
        """Remove the copies that earlier runs made, each of which would keep a stack or a runtime stored.

        The releases that users made stay, and so do the targets of a plain rollback and of a rollback with data.
        The last copy stays while it has the current stack, because it records a failure or a rollback for the next run.
        """
        history = await self._records.history(app.id)
        stored_points = await tables.RESTORE_POINTS.list(self._store)  # Another app may own a point that has this one.
        if stored_points.unreadable:
            return
        points = completed_points(stored_points.readable)
        kept_ids = {app.release_id, *(point.bases[app.id] for point in points if app.id in point.bases)}
        if target := rollback_target(history, await self._records.release(app.id, app.release_id)):
            kept_ids.add(target.id)
        copies = [release for release in history if release.id.startswith(REBASE_ID_PREFIX)]
        last_copy = max(copies, key=lambda release: release.number, default=None)
        if last_copy and self._stack.id in last_copy.artifact_ids:
            kept_ids.add(last_copy.id)
        for release in copies:
            if release.id not in kept_ids:
                await self._records.remove_release(app, release.id)
