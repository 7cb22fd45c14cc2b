"""The lock that every operation on an app takes, so that none interrupts another.

The lock is a queue in the store, ordered by revision. It has two kinds of entries: a change that has not ended, and
the `AppHold` of an operation that is not a change. An entry has the lock once no earlier one names the same app.

A migration or a deployment can outlive the operation that started it, for example after a cancellation. The next
operation therefore waits for those too.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TypeVar

from controller import tables
from controller.model.changes import AppHold, Change
from controller.model.errors import LOCK_HOLDER_DETAIL, DeploymentInProgress
from controller.model.volume_backups import VolumeBackupState
from controller.state.jobs.tasks import migration_prefix
from controller.state.store import new_id
from controller.state.volume_backups import build_report
from discovery import clock
from discovery.client import Store
from discovery.kit.backoff import Backoff
from discovery.kit.table import Table
from discovery.types import Put
from discovery.wire.errors import ServiceError
from hostd.tables import SUSPENSIONS, VOLUMES

T = TypeVar("T")

LEASE_TTL_S = 20
_POLL_BACKOFF = Backoff(min_s=0.1, max_s=2.0)


def describe_change(change: Change, app_ids: Collection[str] = ()) -> str:
    """Name a change for one who waits for these apps. Its summary is shown only if all of them are its own app."""
    is_visible = change.app_id and {*app_ids} == {change.app_id}
    return f"change {change.id} by {change.actor}" + (f" ({change.summary})" if is_visible else "")


async def _stored_before(store: Store, table: Table[T], revision: int) -> list[T]:
    """Return the readable records that were last written before `revision`, oldest first."""
    items = sorted((await store.range(table.prefix)).items, key=lambda item: item.mod_revision)
    return list(table.decode_all([item for item in items if item.mod_revision < revision]).readable.values())


async def earlier_hold(store: Store, app_ids: Collection[str], revision: int) -> str | None:
    """Describe a hold of one of these apps that was stored before `revision`."""
    holds = await _stored_before(store, tables.APP_HOLDS, revision)
    return next((hold.description for hold in holds if {*app_ids} & {*hold.app_ids}), None)


async def running_migration(store: Store, app_id: str) -> str | None:
    """Describe a release command, postdeploy script, compose task or load of a dump that has not ended."""
    for task in (await tables.TASKS.list(store, migration_prefix(app_id))).readable.values():
        if not task.has_ended and not await store.get(SUSPENSIONS.key(app_id)):  # A suspension pauses the task.
            return f"the migration or import in job {task.attempt.id}, which `flynn kill` would stop"
    return None


async def running_deployment(store: Store, app_id: str) -> str | None:
    """Describe an app's deployment, restart or rename that has not ended."""
    return "the deployment in progress" if await tables.DEPLOYMENT_LOCKS.get(store, app_id) else None


async def running_volume_work(store: Store, app_id: str) -> str | None:
    """Describe a move, resize or restore of an app's volume. It outlives its request, and stops the volume's jobs."""
    for volume in (await VOLUMES.list(store, f"{app_id}.")).readable.values():
        if volume.is_offline:
            return f"the {'move' if volume.move else 'resize'} of volume {volume.name}"
    state = await tables.VOLUME_BACKUPS.get(store, app_id) or VolumeBackupState()
    for name in state.volumes:
        if "restore" in build_report(name, None, state, clock.now_s()).pending:
            return f"the restore of volume {name}"
    return None


async def _holder(store: Store, app_ids: Collection[str], revision: int) -> str | None:
    """An operation records its migration before it leaves the queue, so the queue is read first."""
    for record in await _stored_before(store, tables.CHANGES, revision):
        if not record.change.outcome and {*app_ids} & {*record.app_ids}:
            return describe_change(record.change, app_ids)
    if hold := await earlier_hold(store, app_ids, revision):
        return hold
    for app_id in app_ids:
        if migration := await running_migration(store, app_id):
            return migration
    return None


async def wait_for_holder(
    find_holder: Callable[[], Awaitable[str | None]], report: Callable[[str], object], timeout_s: float = math.inf
) -> None:
    """Wait until `find_holder` describes nothing, and report what it finds.

    Raises:
        DeploymentInProgress: The time has run out. `LOCK_HOLDER_DETAIL` names the holder.
    """
    deadline_s, reported, poll_count = clock.monotonic_s() + timeout_s, "", 0
    while holder := await find_holder():
        if clock.monotonic_s() >= deadline_s:
            error = DeploymentInProgress(f"the app is locked by {holder}", hint="try again when that has finished")
            error.detail[LOCK_HOLDER_DETAIL] = holder
            raise error
        if holder != reported:
            reported = holder
            report(f"Waiting for {holder}")
        poll_count += 1
        await asyncio.sleep(_POLL_BACKOFF.delay_s(poll_count))


@asynccontextmanager
async def hold_app_lock(
    store: Store, hold: AppHold, *, timeout_s: float, report: Callable[[str], object] = lambda _: None
) -> AsyncIterator[None]:
    """Hold the lock of some apps outside a change. It ends `LEASE_TTL_S` after this process at the latest.

    A deployment may still be in progress. The store refuses the writes that conflict with one.
    Raises the error of `wait_for_holder`.
    """

    async def renew() -> None:
        while True:
            await asyncio.sleep(LEASE_TTL_S / 5)
            with suppress(ServiceError):
                await store.lease_keep_alive(lease)

    lease = await store.lease_grant(LEASE_TTL_S)
    renewal = asyncio.ensure_future(renew())  # A TaskGroup would wrap the caller's error in an ExceptionGroup.
    try:
        put = Put(tables.APP_HOLDS.key(new_id()), tables.APP_HOLDS.encode(hold), lease)
        revision = (await store.txn([], [put])).revision
        await wait_for_holder(partial(_holder, store, hold.app_ids, revision), report, timeout_s)
        yield
    finally:
        renewal.cancel()
        with suppress(ServiceError):  # The lease then expires.
            await store.lease_revoke(lease)
