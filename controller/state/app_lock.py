"""The lock that every operation on an app takes, and the one definition of a busy app: `find_holder`.

The lock is a queue in the store, ordered by revision. It has two kinds of entries: a change that has not ended, and
the `AppHold` of an operation that is not a change. An entry must wait while an earlier one names the same app.

Some work continues after the operation that started it has left the queue. For example, the request to move a volume
returns before the copy begins. `AppWork` lists these kinds of work, and the next operation waits for them too.
An operation that ends or repairs such work must not wait for it, and names it in `despite`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import TypeVar

from controller import tables
from controller.model.changes import AppHold, Change, StoredChange
from controller.model.errors import AppLockLost, DeploymentInProgress
from controller.state.jobs.tasks import migration_prefix
from controller.state.store import new_id
from controller.state.volume_backups import build_report
from discovery import clock
from discovery.client import Store
from discovery.errors import LeaseNotFound, RecordUnreadable
from discovery.kit.backoff import Backoff
from discovery.kit.interruption import interrupted_by
from discovery.kit.table import Table
from discovery.types import Put
from discovery.wire.errors import Remedy, ServiceError
from hostd.tables import SUSPENSIONS, VOLUMES

T = TypeVar("T")

LEASE_TTL_S = 20
_RENEWAL_INTERVAL_S = LEASE_TTL_S / 5
_POLL_BACKOFF = Backoff(min_s=0.1, max_s=2.0)


class AppWork(Enum):
    """Work that keeps an app busy, although its operation may have left the queue."""

    MIGRATION = auto()
    """A release command, a postdeploy script, a compose task, or the load of a dump."""
    DEPLOYMENT = auto()
    """A rollout, a restart or a rename."""
    VOLUME = auto()
    """The move, resize or restore of a volume."""
    APP_RESTORE = auto()
    """A `hostd restore --app` that has replaced the app's records, and has not started the app again."""
    RESTART = auto()
    """The start of an app that a rollback with data has stopped, after that change has ended early."""


@dataclass(frozen=True)
class QueuePosition:
    """The place of an operation in the queues of its apps. `revision` is that of its record.

    A change also waits in `other_queues`, such as that of a name which no app has yet.
    """

    app_ids: Collection[str]
    revision: int
    other_queues: Collection[str] = ()


@dataclass(frozen=True)
class AppLockHolder:
    """What keeps an app busy. Only a hold has no `remedy`, because it ends with its request or command."""

    description: str
    remedy: Remedy | None = None
    change_id: str = ""
    deployment_id: str = ""

    def error(self) -> DeploymentInProgress:
        if self.deployment_id:
            return DeploymentInProgress.running(self.deployment_id, self.remedy)
        return DeploymentInProgress.locked_by(self.description, self.remedy)


def describe_change(change: Change, app_ids: Collection[str] = ()) -> str:
    """Name a change for one who waits for these apps. Its summary is shown only if all of them are its own app."""
    is_visible = change.app_id and {*app_ids} == {change.app_id}
    return f"change {change.id} by {change.actor}" + (f" ({change.summary})" if is_visible else "")


async def find_holder(
    store: Store,
    position: QueuePosition,
    *,
    despite: Collection[AppWork] = (),
    earlier_changes: Iterable[StoredChange] | None = None,
) -> AppLockHolder | None:
    """Return what the operation at `position` must wait for, or `None` if it may act.

    A caller that has a cache of the changes passes those before `position` as `earlier_changes`, oldest first.
    An operation records its work before it leaves the queue, so the queue must be read before the work.
    """
    if earlier_changes is None:
        earlier_changes = (await _stored_before(store, tables.CHANGES, position.revision)).values()
    queues = {*position.app_ids, *position.other_queues}
    for record in earlier_changes:
        if not record.change.outcome and queues.intersection(record.queues):
            change_id = record.change.id
            return AppLockHolder(describe_change(record.change, position.app_ids), _cancel(change_id), change_id)
    for name, hold in (await _stored_before(store, tables.APP_HOLDS, position.revision)).items():
        if queues.intersection(hold.app_ids):
            change_id, _, created_app_id = name.partition("/")
            return AppLockHolder(hold.description, _cancel(change_id) if created_app_id else None)
    return await find_work(store, position.app_ids, despite=despite)


async def find_work(store: Store, app_ids: Iterable[str], *, despite: Collection[AppWork] = ()) -> AppLockHolder | None:
    """Return unfinished work on one of these apps. This is all that an operation at the head of the queue waits for."""
    for app_id in app_ids:
        searches = [_WORK_FINDERS[kind](store, app_id) for kind in AppWork if kind not in despite]
        for holder in await asyncio.gather(*searches):
            if holder:
                return holder
    return None


async def _stored_before(store: Store, table: Table[T], revision: int) -> dict[str, T]:
    """Return the readable records that were last written before `revision`, by name and oldest first."""
    items = sorted((await store.range(table.prefix)).items, key=lambda item: item.mod_revision)
    return table.decode_all([item for item in items if item.mod_revision < revision]).readable


def _cancel(change_id: str) -> Remedy:
    return Remedy(purpose="cancel it", command=f"flynn change cancel {change_id}")


async def _app_name(store: Store, app_id: str) -> str:
    app = await tables.APPS.get(store, app_id)
    return app.name if app else app_id


async def _flynn_remedy(store: Store, app_id: str, purpose: str, arguments: str) -> Remedy:
    return Remedy(purpose=purpose, command=f"flynn -a {await _app_name(store, app_id)} {arguments}")


async def _find_migration(store: Store, app_id: str) -> AppLockHolder | None:
    for task in (await tables.TASKS.list(store, migration_prefix(app_id))).readable.values():
        if not task.has_ended and not await store.get(SUSPENSIONS.key(app_id)):  # A suspension pauses the task.
            remedy = await _flynn_remedy(store, app_id, "stop it", f"kill {task.attempt.id}")
            return AppLockHolder(f"the migration or import in job {task.attempt.id}", remedy)
    return None


async def _find_deployment(store: Store, app_id: str) -> AppLockHolder | None:
    """No command ends a deployment that has no change. If it is stuck, it fails at its timeout."""
    deployment_id = await tables.DEPLOYMENT_LOCKS.get(store, app_id)
    if not deployment_id:
        return None
    remedy = await _flynn_remedy(store, app_id, "check it", "deployment")
    return AppLockHolder("the deployment in progress", remedy, deployment_id=deployment_id)


async def _find_volume_work(store: Store, app_id: str) -> AppLockHolder | None:
    volumes, restored_name = await asyncio.gather(VOLUMES.list(store, f"{app_id}."), _restored_volume(store, app_id))
    for volume in volumes.readable.values():
        if volume.move:
            remedy = await _flynn_remedy(store, app_id, "cancel it", f"volume move {volume.name} {volume.host_id}")
            return AppLockHolder(f"the move of volume {volume.name}", remedy)
        if volume.growing_to_bytes:
            remedy = Remedy(purpose="end it if that node is lost for good", command=f"hostd recover {volume.host_id}")
            return AppLockHolder(f"the resize of volume {volume.name} on node {volume.host_id}", remedy)
    if restored_name:
        remedy = await _flynn_remedy(store, app_id, "check it", f"volume backups list {restored_name}")
        return AppLockHolder(f"the restore of volume {restored_name}", remedy)
    return None


async def _restored_volume(store: Store, app_id: str) -> str:
    """Return the name of a volume whose restore is requested or running, or an empty string."""
    with suppress(RecordUnreadable):  # No restore can start or finish while this record is unreadable.
        if state := await tables.VOLUME_BACKUPS.get(store, app_id):
            for name in state.volumes:
                if "restore" in build_report(name, None, state, clock.now_s()).pending:
                    return name
    return ""


async def _find_app_restore(store: Store, app_id: str) -> AppLockHolder | None:
    """Not every journal counts. A restore that fails before its commit leaves one, but has not touched the app.

    An app that was modified after the commit does not wait either, because that restore can no longer be resumed.
    """
    stored = await store.get(tables.RESTORE_JOURNALS.key(app_id))
    if stored is None or not tables.RESTORE_JOURNALS.decode(app_id, stored.value).is_committed:
        return None
    stored_app = await store.get(tables.APPS.key(app_id))
    if stored_app is None or stored_app.mod_revision > stored.mod_revision:
        return None
    command = f"hostd restore --app {await _app_name(store, app_id)} --overwrite FILE"
    return AppLockHolder("an interrupted `hostd restore`", Remedy(purpose="finish it", command=command))


async def _find_restart(store: Store, app_id: str) -> AppLockHolder | None:
    """While the rollback's change is running, it holds the lock itself, and must not wait for its own record."""
    with suppress(RecordUnreadable):  # The leader cannot start the app from such a record, so waiting would not end.
        stopped = await tables.STOPPED_APPS.get(store, app_id)
        record = await tables.CHANGES.get(store, stopped.change_id) if stopped else None
        if stopped and (record is None or record.change.outcome):
            remedy = await _flynn_remedy(store, app_id, "check it", "ps")
            return AppLockHolder("the start of the app after an interrupted rollback", remedy)
    return None


_WORK_FINDERS = {
    AppWork.MIGRATION: _find_migration,
    AppWork.DEPLOYMENT: _find_deployment,
    AppWork.VOLUME: _find_volume_work,
    AppWork.APP_RESTORE: _find_app_restore,
    AppWork.RESTART: _find_restart,
}


async def wait_while_busy(
    find: Callable[[], Awaitable[AppLockHolder | None]],
    report: Callable[[str], object],
    *,
    timeout_s: float = math.inf,
    wait_for_change: Callable[[str], Awaitable[object]] | None = None,
) -> None:
    """Wait until `find` returns no holder, and report each holder once.

    The store is polled, unless the holder is a change and `wait_for_change` can wait for its end.

    Raises:
        DeploymentInProgress: The time has run out. The error names the holder.
    """
    deadline_s = clock.monotonic_s() + timeout_s
    reported_holder = None
    poll_count = 0
    while holder := await find():
        if clock.monotonic_s() >= deadline_s:
            raise holder.error()
        if holder != reported_holder:
            reported_holder = holder
            report(holder.error().waiting_notice)
        if holder.change_id and wait_for_change:
            await wait_for_change(holder.change_id)
        else:
            poll_count += 1
            await asyncio.sleep(_POLL_BACKOFF.delay_s(poll_count))


@asynccontextmanager
async def hold_app_lock(
    store: Store,
    hold: AppHold,
    *,
    timeout_s: float,
    despite: Collection[AppWork] = (),
    report: Callable[[str], object] = lambda _: None,
) -> AsyncIterator[None]:
    """Hold the lock of some apps outside a change. It ends `LEASE_TTL_S` after this process at the latest.

    Raises:
        DeploymentInProgress: An app was still busy after `timeout_s`.
        AppLockLost: The lease could not be renewed, so the block was cancelled.
    """
    lost_error = AppLockLost(
        f"{hold.description} was stopped, because it could not renew the app's lock in the cluster's store",
        hint="it may be partly done; check the cluster with `hostd doctor`, and then repeat it",
    )
    lease = await store.lease_grant(LEASE_TTL_S)
    try:
        async with interrupted_by(partial(_renew_until_lost, store, lease), lost_error):
            put = Put(tables.APP_HOLDS.key(new_id()), tables.APP_HOLDS.encode(hold), lease)
            position = QueuePosition(hold.app_ids, (await store.txn([], [put])).revision)
            await wait_while_busy(partial(find_holder, store, position, despite=despite), report, timeout_s=timeout_s)
            yield
    finally:
        with suppress(ServiceError):  # The lease then expires.
            await store.lease_revoke(lease)


async def _renew_until_lost(store: Store, lease: int) -> None:
    """Return when the lease has ended, or could end before the next attempt to renew it has finished.

    A process that is cut off from the store is never told that its lease has expired. It must stop by its own clock,
    before the next operation gets the lock.
    """
    expiry_s = clock.monotonic_s() + LEASE_TTL_S
    while True:
        await asyncio.sleep(_RENEWAL_INTERVAL_S)
        sent_s = clock.monotonic_s()
        try:
            async with asyncio.timeout(_RENEWAL_INTERVAL_S):
                await store.lease_keep_alive(lease)
        except LeaseNotFound:
            return
        except (ServiceError, TimeoutError):
            if clock.monotonic_s() + 2 * _RENEWAL_INTERVAL_S >= expiry_s:
                return
        else:
            expiry_s = sent_s + LEASE_TTL_S
