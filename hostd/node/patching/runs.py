"""Start, change and cancel the cluster's patch run.

The run, the update lock and the run's problem always change in one transaction. The lock has no lease, because it must
outlast a reboot. An active run holds it until the last step, in which `hostd rebase` takes the lock itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator

from msgspec.structs import replace

from discovery import clock
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.leased import LeasedRecords
from discovery.kit.supervisor import supervise
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, NotFound, ServiceError
from hostd.client import NodeRecords
from hostd.silences import COMMAND_TTL_S, silence_drain
from hostd.tables import PATCH_RUN, PROBLEMS, UPDATE_COMMAND, UPDATE_LOCK
from hostd.types import Condition, PatchOptions, PatchRun

LOCK_OWNER = "hostd patch"
"""No node can have this name."""
_PROBLEM_SOURCE = "patch"
_STORE_TIMEOUT_S = 5.0


def busy_error() -> Conflict:
    """Return the error for work that must wait for the active run."""
    hint = "follow it with `hostd patch status --follow`, or end it with `hostd patch cancel`"
    return Conflict("the cluster is being patched", hint=hint)


def failure_condition(run: PatchRun) -> Condition:
    """Return the problem of a run that has stopped."""
    node = run.nodes[0]
    place = "at the images" if run.step == "images" else f"at node {node}"
    message = f"Patching stopped {place}{', which stays drained' if run.has_drained else ''}: {run.error.rstrip('.')}."
    command = " ".join(["hostd patch", *run.options.flags()])
    hint = (
        f"See patch.log in the state directory of {node}. Fix the cause and run `{command}`, "
        "or give up with `hostd patch cancel`."
    )
    return Condition("patch-failed", message, hint)


async def _put(transaction: Transaction, run: PatchRun) -> None:
    await transaction.put(PATCH_RUN, "", run)
    if run.is_active and run.step != "images":
        await transaction.put(UPDATE_LOCK, "", LOCK_OWNER)
    elif await transaction.get(UPDATE_LOCK) == LOCK_OWNER:
        transaction.delete(UPDATE_LOCK)
    if run.error:
        await transaction.put(PROBLEMS, _PROBLEM_SOURCE, [failure_condition(run)])
    elif await transaction.exists(PROBLEMS, _PROBLEM_SOURCE):
        transaction.delete(PROBLEMS, _PROBLEM_SOURCE)


async def begin(
    store: Store, local_id: str, options: PatchOptions, transaction: Transaction, *, closes_at: float = 0
) -> PatchRun:
    """Add a new run to a transaction. Raises `Conflict` during another run or an update.

    The local node is last, so that the operator can watch for as long as possible. If the previous run stopped while
    it had a node out of service, that node is first, and must pass the same checks.
    """
    previous = await transaction.get(PATCH_RUN)
    if previous and previous.is_active:
        raise busy_error()
    for table in (UPDATE_COMMAND, UPDATE_LOCK):
        owner = await transaction.get(table)
        if owner == LOCK_OWNER:
            raise busy_error()
        if owner:
            raise Conflict(f"an update is running ({owner})", hint="try again when it has finished")
    names = sorted((await NodeRecords(store).roster()).members, key=lambda name: (name == local_id, name))
    run = PatchRun(id=secrets.token_hex(8), options=options, nodes=tuple(names), closes_at=closes_at)
    if previous and previous.has_unchecked_node and previous.nodes[0] in names:
        nodes = tuple(dict.fromkeys([previous.nodes[0], *names]))
        run = replace(run, nodes=nodes, has_drained=previous.has_drained, pinned_apps=previous.pinned_apps)
        run = replace(run, known_network_problems=previous.known_network_problems)
    await _put(transaction, run)
    return run


async def swap(store: Store, before: PatchRun, after: PatchRun) -> bool:
    """Replace an active run, and return whether `after` is stored now. This is safe to retry."""

    async def write(transaction: Transaction) -> bool:
        stored = await transaction.get(PATCH_RUN)
        if stored == before:
            await _put(transaction, after)
        return stored in (before, after)

    return await transact(store, write)


async def fail(store: Store, run: PatchRun, reason: str) -> None:
    """Stop a run unless it has changed, and let its node cause alerts again."""
    if await swap(store, run, replace(run, error=reason[:800])) and run.has_unchecked_node:
        await silence_drain(store, run.nodes[0], is_draining=False)


async def cancel(store: Store) -> None:
    """Delete the run, even an unreadable one, with its lock and its problem. Undrain the node that it has drained."""

    async def delete(transaction: Transaction) -> PatchRun | None:
        transaction.delete(PATCH_RUN)
        transaction.delete(PROBLEMS, _PROBLEM_SOURCE)
        if await transaction.get(UPDATE_LOCK) == LOCK_OWNER:
            transaction.delete(UPDATE_LOCK)
        with contextlib.suppress(RecordUnreadable):
            return await transaction.get(PATCH_RUN)
        return None

    run = await transact(store, delete)
    if run and run.has_unchecked_node:
        await release_node(store, run)


async def release_node(store: Store, run: PatchRun) -> None:
    """Return the run's current node to service. A node that the operator has drained stays drained."""
    if run.has_drained:
        with contextlib.suppress(NotFound):
            await NodeRecords(store).set_draining(run.nodes[0], False)
    await silence_drain(store, run.nodes[0], is_draining=False)


@contextlib.asynccontextmanager
async def excluding_patches(store: Store, local_id: str) -> AsyncIterator[None]:
    """Keep runs from starting during an update, which releases the lock between nodes. Raises `Conflict` if one has.

    An unavailable store does not stop the update, which may be what repairs it.
    """
    records, run = LeasedRecords(store, UPDATE_COMMAND, COMMAND_TTL_S), None

    async def renew() -> float | None:
        with contextlib.suppress(ServiceError):
            return await records.publish({"": local_id})
        return clock.until_tick_s(_STORE_TIMEOUT_S)

    try:
        with contextlib.suppress(ServiceError, TimeoutError):
            async with asyncio.timeout(_STORE_TIMEOUT_S):
                await records.publish({"": local_id})  # First, so that no run can start after the read.
                run = await PATCH_RUN.get(store)
        if run and run.is_active:
            raise busy_error()
        async with supervise() as supervisor:
            supervisor.loop("update command", renew)
            yield
    finally:
        with contextlib.suppress(ServiceError):
            await records.publish({})
