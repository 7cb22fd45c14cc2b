"""Start, change and cancel the cluster's patch run.

The run, the cluster's lock and the run's problem always change in one transaction. An active run holds the lock without
a lease, because it must outlast a reboot.
"""

from __future__ import annotations

import contextlib
import secrets

from msgspec.structs import replace

from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import NotFound
from hostd import cluster_lock
from hostd.client import NodeRecords
from hostd.silences import silence_drain
from hostd.tables import PATCH_RUN, PROBLEMS
from hostd.types.conditions import Condition
from hostd.types.patching import PatchOptions, PatchRun

_PROBLEM_SOURCE = "patch"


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
    if not run.is_active:
        await cluster_lock.release(transaction, "patch")
    if run.error:
        await transaction.put(PROBLEMS, _PROBLEM_SOURCE, [failure_condition(run)])
    elif await transaction.exists(PROBLEMS, _PROBLEM_SOURCE):
        transaction.delete(PROBLEMS, _PROBLEM_SOURCE)


async def begin(
    store: Store, local_id: str, options: PatchOptions, transaction: Transaction, *, closes_at: float = 0
) -> PatchRun:
    """Add a new run to a transaction. Raises `ClusterBusy`.

    The local node is last, so that the operator can watch for as long as possible. If the previous run stopped while
    it had a node out of service, that node is first, and must pass the same checks.
    """
    await cluster_lock.take(transaction, cluster_lock.LockHolder.new("patch", local_id))
    previous = await transaction.get(PATCH_RUN)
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
        await cluster_lock.release(transaction, "patch")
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
