"""The one lock of the operations that change the whole cluster.

A command holds it under a lease, so it ends soon after a crash. A patch run holds it without one, because the run
outlasts reboots; `hostd patch cancel` ends that. The lock's key is the one that `hostd update` of release 1.0.0 holds.

A node that switches its version can outlive `hostd update`, or catch up without it. `UPDATING_NODE` therefore also
counts as a running update.

The lock's value is a sentence, because releases up to 1.1.0 read it during an update. This release reads
`CLUSTER_LOCK_HOLDER` instead, which is written together with the lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from typing import Literal

from msgspec.structs import asdict

from discovery import clock
from discovery.client import Store, compare_value
from discovery.errors import RecordUnreadable
from discovery.kit.interruption import interrupted_by
from discovery.kit.table import Transaction, transact
from discovery.types import Put
from discovery.wire.errors import ServiceError
from hostd.errors import ClusterBusy, ClusterLockLost
from hostd.tables import CLUSTER_LOCK, CLUSTER_LOCK_HOLDER, UPDATING_NODE
from hostd.types.cluster import ClusterLockRecord

ClusterOperation = Literal["update", "patch", "rotate", "rebase", "restore", "bootstrap", "domain", "blobstore"]
"""Each is the name of a `hostd` command."""

TTL_S = 30
WAIT_S = 1.5 * TTL_S
"""How long a command waits for the lock. That of a crashed command expires within this time."""
_RENEWAL_INTERVAL_S = 3.0
_POLL_INTERVAL_S = 2.0
_VALUE = re.compile(r"hostd (?P<operation>\S+)(?: \S+)?(?: on (?P<node>\S+) since (?P<since>.+))?")


class LockHolder(ClusterLockRecord, frozen=True):
    """The operation that has the lock."""

    @classmethod
    def new(cls, operation: ClusterOperation, node: str) -> LockHolder:
        """Return a holder that starts now, and whose value is unique."""
        since = f"{datetime.fromtimestamp(clock.now_s(), UTC):%Y-%m-%d %H:%M:%S} UTC"
        return cls(f"hostd {operation} {secrets.token_hex(4)} on {node} since {since}", operation, node, since)

    @classmethod
    def parse(cls, value: str) -> LockHolder:
        """Decode a lock without a record: the name of an updating node, or the sentence of release 1.1.0 or older."""
        match = _VALUE.fullmatch(value)
        return cls(value, **match.groupdict("")) if match else cls(value, "update", node=value)

    def __str__(self) -> str:
        details = [f"on node {self.node}" if self.node else "", f"since {self.since}" if self.since else ""]
        return " ".join(filter(None, [f"`hostd {self.operation}`", *details]))

    def busy_error(self) -> ClusterBusy:
        """Return the error for an operation that must wait for this one."""
        hint = f"try again when it has finished; if it was killed, its lock ends within {TTL_S} s"
        if self.operation == "patch":
            hint = "follow it with `hostd patch status --follow`, or end it with `hostd patch cancel`"
        return ClusterBusy(f"the cluster is locked by {self}", hint=hint)


async def _holder_of(transaction: Transaction, value: str) -> LockHolder:
    """Return the holder of a lock with this value. An older release leaves the record of an earlier holder in place."""
    with contextlib.suppress(RecordUnreadable):
        record = await transaction.get(CLUSTER_LOCK_HOLDER)
        if record and record.value == value:
            return LockHolder(**asdict(record))
    return LockHolder.parse(value)


async def current_holder(transaction: Transaction) -> LockHolder | None:
    """Return the running operation, if there is one."""
    for table in (CLUSTER_LOCK, UPDATING_NODE):
        if value := await transaction.get(table):
            return await _holder_of(transaction, value)
    return None


async def _blocking_holder(transaction: Transaction, taker: LockHolder) -> LockHolder | None:
    holder = await current_holder(transaction)
    if holder and holder.operation == taker.operation == "update" and not await transaction.exists(CLUSTER_LOCK):
        return None  # `hostd update` waits for a node that is already switching, and continues from there.
    return None if holder == taker else holder


async def take(transaction: Transaction, taker: LockHolder, *, lease: int = 0) -> None:
    """Take the lock when the transaction commits. This is safe to repeat. Raises `ClusterBusy`."""
    if holder := await _blocking_holder(transaction, taker):
        raise holder.busy_error()
    await transaction.put(CLUSTER_LOCK, "", taker.value, lease=lease)
    await transaction.put(CLUSTER_LOCK_HOLDER, "", taker, lease=lease)


async def release(transaction: Transaction, operation: ClusterOperation) -> None:
    """End a lock that has no lease, if `operation` has it. Release 1.0.0 keeps such a lock in `UPDATING_NODE`."""
    for table in (CLUSTER_LOCK, UPDATING_NODE):
        value = await transaction.get(table)
        if value and (await _holder_of(transaction, value)).operation == operation:
            transaction.delete(table)
            if table is CLUSTER_LOCK:
                transaction.delete(CLUSTER_LOCK_HOLDER)


class ClusterLock:
    """A command's hold on the lock, which `hold` yields."""

    def __init__(self, store: Store, holder: LockHolder) -> None:
        self._store, self._holder, self._lease = store, holder, 0

    async def write(self, *puts: Put) -> None:
        """Write atomically, provided that the lock is still held. Raises `ClusterLockLost`."""
        guard = compare_value(CLUSTER_LOCK.key(), self._holder.value.encode())
        if not (await self._store.txn([guard], puts)).succeeded:
            raise _lost_error()

    async def _take(self) -> None:
        await self.release()
        self._lease = await self._store.lease_grant(TTL_S)
        await transact(self._store, lambda transaction: take(transaction, self._holder, lease=self._lease))

    async def acquire(self, within: ClusterOperation | None, report: Callable[[str], None]) -> None:
        """Take the lock, or join that of `within`. Raises `ClusterBusy`."""
        if within and (value := await CLUSTER_LOCK.get(self._store)):
            outer = await _holder_of(Transaction(self._store), value)
            if outer.operation == within:
                self._holder = outer
                return
        deadline_s, announced = clock.monotonic_s() + WAIT_S, None
        while True:
            holder = await _blocking_holder(Transaction(self._store), self._holder)
            if holder is None:
                with contextlib.suppress(ClusterBusy):  # Another command was faster.
                    return await self._take()
            elif holder.operation == "patch" or clock.monotonic_s() > deadline_s:
                raise holder.busy_error()
            elif holder != announced:
                report(f"Waiting up to {deadline_s - clock.monotonic_s():.0f} s for {holder}")
                announced = holder
            await asyncio.sleep(_POLL_INTERVAL_S)

    @contextlib.asynccontextmanager
    async def kept(self, *, is_required: bool) -> AsyncIterator[None]:
        """Renew the lease during the block. A lost lock cancels the block if it is required, or else is taken again."""

        async def keep() -> None:
            while True:
                await asyncio.sleep(_RENEWAL_INTERVAL_S)
                with contextlib.suppress(ServiceError):
                    if await self._renew():
                        continue
                    if is_required:
                        return
                    await self._take()

        async with interrupted_by(keep, _lost_error()):
            yield

    async def _renew(self) -> bool:
        stored = await self._store.get(CLUSTER_LOCK.key())
        is_held = stored is not None and stored.value == self._holder.value.encode()
        if is_held and self._lease:
            await self._store.lease_keep_alive(self._lease)
        return is_held

    async def release(self) -> None:
        """End the lock, unless it belongs to the operation that started this one."""
        lease, self._lease = self._lease, 0
        if lease:
            with contextlib.suppress(ServiceError):
                await self._store.lease_revoke(lease)


def _lost_error() -> ClusterLockLost:
    return ClusterLockLost("the command stopped, because it lost the cluster's lock", hint="run it again")


@contextlib.asynccontextmanager
async def hold(
    store: Store,
    operation: ClusterOperation,
    node: str,
    report: Callable[[str], None],
    *,
    within: ClusterOperation | None = None,
    needs_store: bool = True,
) -> AsyncIterator[ClusterLock]:
    """Hold the lock during the block, and cancel the block if the lock is lost, as in a partition.

    Args:
        store: The cluster's store.
        operation: The command that takes the lock.
        node: The node on which it runs.
        report: Receives a line that names the operation that this one waits for.
        within: The operation that has started this one. If it has the lock, the block runs under that lock.
        needs_store: If false, the block also runs while the store is unavailable, because it may be what repairs the
            store. The lock is then taken as soon as possible, and its loss cancels nothing.

    Raises:
        ClusterBusy: A patch run has the lock, or another operation has kept it for `WAIT_S`.
        ClusterLockLost: The block was cancelled.
    """
    lock = ClusterLock(store, LockHolder.new(operation, node))
    try:
        try:
            await lock.acquire(within, report)
        except ServiceError as error:
            if needs_store or isinstance(error, ClusterBusy):
                raise
        async with lock.kept(is_required=needs_store):
            yield lock
    finally:
        await lock.release()
