"""Suspend and resume an app through the store alone, so that it works while no controller answers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import INCLUDE, Owner, Table, Transaction, transact
from discovery.wire.errors import Forbidden, NotFound, ServiceError
from discovery.wire.tls.services import PLATFORM_SERVICES
from hostd.client import HostClient
from hostd.tables import NODES, SUSPENSIONS
from hostd.types.conditions import Condition
from hostd.types.jobs import Job, Suspension

NODE_TIMEOUT_S = 10.0


class AppSummary(msgspec.Struct, frozen=True):
    """The fields of the controller's app record that a suspension needs."""

    name: str
    meta: dict[str, str] = {}


# Read-only views of two of the controller's tables, which hostd must not import.
_APPS = Table("/controller/desired/apps/", AppSummary, owner=Owner.APP, backup=INCLUDE)
_APP_NAMES = Table("/controller/app_names/", str, owner=Owner.CLUSTER, backup=INCLUDE, is_json=False)


async def suspend(store: Store, sockets_dir: Path, name_or_id: str, *, stops_jobs: bool = False) -> str:
    """Record an app's suspension, and return its ID. `sockets_dir` has a socket for each node.

    Raises:
        NotFound: No app has this name or ID.
        Forbidden: It is a system app.
    """
    app_id = await _APP_NAMES.get(store, name_or_id) or name_or_id

    async def record(transaction: Transaction) -> None:
        try:
            app = await transaction.get(_APPS, app_id)
        except RecordUnreadable:
            app = await _summary_without_record(store, sockets_dir, app_id)
        if app is None:
            hint = "`hostd inspect JOB` shows the name and the ID of a job's app in its labels"
            raise NotFound(f"app {name_or_id[:80]!r} not found", hint=hint)
        if app.meta.get("system") == "true":
            hint = "suspend the app that uses it instead"
            raise Forbidden(f"{app.name} is part of the platform and cannot be suspended", hint=hint)
        before = await transaction.get(SUSPENSIONS, app_id)
        was_stopped = before is not None and before.stops_jobs
        await transaction.put(SUSPENSIONS, app_id, Suspension(app_name=app.name, stops_jobs=stops_jobs or was_stopped))

    await transact(store, record)
    return app_id


async def _summary_without_record(store: Store, sockets_dir: Path, app_id: str) -> AppSummary:
    """Describe an app by its name and its jobs. Only the jobs of system apps have a read-only root."""
    names = (await _APP_NAMES.list(store)).readable
    name = next((name for name, id in names.items() if id == app_id), app_id)
    jobs: list[Job] = []

    async def collect(_: HostClient, job: Job) -> None:
        jobs.append(job)

    await _visit_jobs(store, sockets_dir, app_id, collect)
    is_system = name in PLATFORM_SERVICES or any("/" in job.spec.read_only_paths for job in jobs)
    return AppSummary(name, {"system": "true"} if is_system else {})


async def stop_jobs(store: Store, sockets_dir: Path, app_id: str) -> list[str]:
    """Ask every node to stop an app's jobs. Return the nodes that did not confirm it."""

    async def stop(client: HostClient, job: Job) -> None:
        with contextlib.suppress(NotFound):
            await client.stop(job.spec.id, timeout_s=NODE_TIMEOUT_S)

    return await _visit_jobs(store, sockets_dir, app_id, stop)


async def _visit_jobs(
    store: Store, sockets_dir: Path, app_id: str, visit: Callable[[HostClient, Job], Awaitable[None]]
) -> list[str]:
    """Call `visit` for each active job of an app. Return the nodes on which that failed."""
    failed_node_ids = []

    async def visit_node(node_id: str) -> None:
        try:
            async with HostClient(f"unix://{sockets_dir}/{node_id}.sock", timeout_s=NODE_TIMEOUT_S) as client:
                for job in await client.jobs({"app": app_id}, active_only=True):
                    await visit(client, job)
        except ServiceError:
            failed_node_ids.append(node_id)

    nodes = await NODES.list(store)
    await asyncio.gather(*map(visit_node, (*nodes.readable, *nodes.unreadable)))
    return sorted(failed_node_ids)


async def resume(store: Store, name_or_id: str) -> None:
    """End an app's suspension. A deleted app has no name, only its ID. Raises `NotFound`."""
    if not await SUSPENSIONS.delete(store, await _APP_NAMES.get(store, name_or_id) or name_or_id):
        raise NotFound(f"app {name_or_id[:80]!r} is not suspended", hint="`hostd doctor` lists the suspended apps")


async def suspension_conditions(store: Store) -> list[Condition]:
    """Return a condition for each suspended app that has not been deleted."""
    listing, conditions = await SUSPENSIONS.list(store), []
    suspensions = listing.readable | {app_id: Suspension(app_name=app_id) for app_id in listing.unreadable}
    for app_id, suspension in suspensions.items():
        if await store.get(_APPS.key(app_id)):
            conditions.append(suspension.condition())
    return conditions
