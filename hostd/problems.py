"""Publish problems in the store, where `hostd doctor` and the alerts find them."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Sequence

from discovery.client import Store
from discovery.errors import LeaseNotFound
from discovery.kit.health import TaskHealth
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from discovery.kit.workqueue import WorkQueue
from hostd.tables import PROBLEMS
from hostd.types import Condition

REPORT_TASK = "task failure report"
REPORT_TTL_S = 30
_KEYS_SHOWN_MAX = 3


async def publish_problems(store: Store, source: str, conditions: Sequence[Condition], *, lease: int = 0) -> None:
    """Replace the conditions of a source. Nothing is written if they are unchanged."""

    async def publish(transaction: Transaction) -> None:
        if conditions:
            await transaction.put(PROBLEMS, source, list(conditions), lease=lease)
        elif await transaction.exists(PROBLEMS, source):
            transaction.delete(PROBLEMS, source)

    await transact(store, publish)


def task_conditions(health: TaskHealth, daemon: str, hint: str) -> list[Condition]:
    """Return one condition for each failing task. `daemon` completes "The task NAME of ..."."""
    conditions = []
    for task, grouped in itertools.groupby(health.problems(), key=lambda failure: failure.task):
        failures = list(grouped)
        keys = [failure.key for failure in failures if failure.key]
        scope = f" for {', '.join(keys[:_KEYS_SHOWN_MAX])}" if keys else ""
        if len(keys) > _KEYS_SHOWN_MAX:
            scope += f" and {len(keys) - _KEYS_SHOWN_MAX} more"
        conditions.append(task_condition(task, daemon, failures[0].reason, hint, scope=scope))
    return conditions


def task_condition(task: str, daemon: str, reason: str, hint: str, *, scope: str = "") -> Condition:
    """Return the condition of one failing task."""
    message = f'The task "{task}" of {daemon} keeps failing{scope}: {reason}.'
    return Condition("task", message, hint, subject=f"{daemon}: {task}")


def report_conditions(
    supervisor: Supervisor, task: str, store: Store, source: str, conditions: Callable[[], Sequence[Condition]]
) -> WorkQueue:
    """Start a loop that publishes this process's conditions under a lease, so that they end with the process.

    Wake the loop after they have changed. Without conditions, it holds no lease and does no work.
    """
    lease = 0

    async def renewed_lease() -> int:
        if lease:
            with contextlib.suppress(LeaseNotFound):
                await store.lease_keep_alive(lease)
                return lease
        return await store.lease_grant(REPORT_TTL_S)

    async def report() -> float | None:
        nonlocal lease
        current = conditions()
        if current:
            lease = await renewed_lease()
        await publish_problems(store, source, current, lease=lease)
        return REPORT_TTL_S / 3 if current else None

    return supervisor.loop(task, report)


def job_task_conditions(health: TaskHealth, app: str, job_id: str) -> list[Condition]:
    """Return `task_conditions` for a daemon that runs as a job of a system app."""
    return task_conditions(
        health, app, f"It is retried automatically. `hostd log {job_id}` on its node shows the error."
    )


def report_task_failures(supervisor: Supervisor, store: Store, app: str, job_id: str) -> None:
    """Publish the failing tasks of a daemon that runs as the job `job_id` of the system app `app`."""

    def conditions() -> list[Condition]:
        return job_task_conditions(supervisor.health, app, job_id)

    queue = report_conditions(supervisor, REPORT_TASK, store, f"tasks/{app}/{job_id}", conditions)
    supervisor.health.subscribe(queue.wake)
