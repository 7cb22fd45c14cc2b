"""Publish problems in the store, where `hostd doctor` and the alerts find them."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

from discovery.client import Store
from discovery.kit.health import TaskHealth
from discovery.kit.leased import LeasedRecords
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from discovery.kit.workqueue import WorkQueue
from discovery.text import join_first
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition

REPORT_TASK = "task failure report"
FALLBACK_REPORT_TASK = "fallback task failure report"
REPORT_TTL_S = 30
JOB_SOURCE_PREFIX = "tasks/"
"""Starts the name of every source that a job with limited access to the store may write."""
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
        scope = f" for {join_first(keys, _KEYS_SHOWN_MAX)}" if keys else ""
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
    records = LeasedRecords(store, PROBLEMS, REPORT_TTL_S, stale_names=[source])

    async def report() -> float | None:
        current = list(conditions())
        return await records.publish({source: current} if current else {})

    return supervisor.loop(task, report)


def job_task_conditions(health: TaskHealth, app: str, job_id: str) -> list[Condition]:
    """Return `task_conditions` for a daemon that runs as a job of a system app."""
    return task_conditions(
        health, app, f"It is retried automatically. `hostd log {job_id}` on its node shows the error."
    )


def report_task_failures(supervisor: Supervisor, store: Store, app: str, job_id: str) -> None:
    """Publish the failing tasks of a daemon that runs as the job `job_id` of the system app `app`.

    A task cannot publish its own failure, so a second one with its own record takes over while the first one fails.
    """

    def conditions() -> list[Condition]:
        return job_task_conditions(supervisor.health, app, job_id)

    def fallback_conditions() -> list[Condition]:
        return conditions() if any(failure.task == REPORT_TASK for failure in supervisor.health.problems()) else []

    source = f"{JOB_SOURCE_PREFIX}{app}/{job_id}"
    report = report_conditions(supervisor, REPORT_TASK, store, source, conditions)
    fallback = report_conditions(supervisor, FALLBACK_REPORT_TASK, store, f"{source}/fallback", fallback_conditions)
    supervisor.health.subscribe(report.wake)
    supervisor.health.subscribe(fallback.wake)
