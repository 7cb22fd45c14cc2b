"""Run stored tasks (`discovery.kit.stored_task`) whose attempts are jobs.

A job's spec holds secrets, so it is never stored. A task's submitter also keeps its own record of the work, from
which the task is submitted again if it is missing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable

import msgspec

from controller import tables
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from discovery import clock
from discovery.client import Store
from discovery.kit.backoff import Backoff
from discovery.kit.index import RecordIndex
from discovery.kit.informer import Informers
from discovery.kit.stored_task import (
    Attempt,
    AttemptEnded,
    AttemptMissing,
    AttemptRunning,
    PreparedAttempt,
    StoredTask,
    TaskRunner,
)
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import ServiceError
from hostd.errors import HostFull
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job

ONE_OFF_KIND = "one-off"
LOST_JOB_TIMEOUT_S = 60.0
"""The time after which a job counts as lost if no node reports it. It allows for a node restart."""


class JobResult(msgspec.Struct, frozen=True, kw_only=True):
    """How a job ended. `ended_at` is from its node's clock, and only for display."""

    ended_at: float = 0
    has_failed_launch: bool = False


class JobExecutor:
    """Tracks jobs that their submitter starts. A subclass that overrides `prepare` also starts and retries them."""

    backoff = Backoff(min_s=2.0, max_s=15.0)

    def __init__(self, hosts: HostTracker) -> None:
        self._hosts = hosts

    def find(self, task: StoredTask) -> Attempt | None:
        return None

    async def prepare(self, task: StoredTask) -> PreparedAttempt | None:
        return None

    async def observe(self, task: StoredTask) -> AttemptRunning | AttemptEnded | AttemptMissing:
        job = self._hosts.job(task.attempt.id)
        if job is None:
            return self.missing(task.attempt)
        if job.status in TERMINAL_JOB_STATUSES:
            return await self.outcome(job)
        return AttemptRunning(age_s=clock.monotonic_s() - self._hosts.times(job).created_s)

    async def stop(self, task: StoredTask) -> None:
        job = self._hosts.job(task.attempt.id)
        if job is not None and job.status != "stopping":
            await self._hosts.stop(job.spec.id)

    def missing(self, attempt: Attempt) -> AttemptMissing:
        """Return what it means that no node reports a job."""
        outcome = AttemptEnded("no node reports its job; it may have run partially", is_retryable=True)
        return AttemptMissing(outcome, LOST_JOB_TIMEOUT_S)

    async def outcome(self, job: Job) -> AttemptEnded:
        """Return the outcome of a job that has ended. Only a fault of its node is retryable."""
        result = JobResult(ended_at=job.ended_at, has_failed_launch=job.status == "failed")
        if job.is_stop_requested:
            return AttemptEnded("it was stopped", result)
        if job.error is not None:
            return AttemptEnded(job.error.message, result, is_retryable=True)
        if job.exit_status is None:
            return AttemptEnded("its node went down", result, is_retryable=True)
        return AttemptEnded(f"exit status {job.exit_status}" if job.exit_status else None, result)


def migration_prefix(app_id: str) -> str:
    """Return how the names of the tasks start that track an app's migrations, which hold its lock."""
    return f"{ONE_OFF_KIND}/migrations/{app_id}/"


def first_attempt(jobs: Iterable[Job]) -> Attempt | None:
    """Return the first job as an attempt, if there is one."""
    return next((Attempt(job.spec.id, job.host_id) for job in jobs), None)


async def raise_if_refused(start: Awaitable[object]) -> None:
    """Await the start of a job. Ignore an error after which it may be running anyway, since its task will find out."""
    try:
        await start
    except ServiceError as error:
        if isinstance(error, HostFull) or not error.retry:
            raise


def start_task_runner(
    supervisor: Supervisor, store: Store, informers: Informers, desired: DesiredState, hosts: HostTracker
) -> TaskRunner:
    """Start the runner of one leader term. A task is woken by changes to its job, its app or any host."""

    async def is_held(app_id: str) -> bool:
        await hosts.wait_reported()  # An unseen job must not be taken for a missing one.
        await desired.wait_synced()
        return bool(app_id) and desired.is_held(app_id)

    def wake(index: RecordIndex[StoredTask], *keys: str) -> None:
        for key in keys:
            for name in index.get(key):
                runner.wake(name)

    informer = informers.of(tables.TASKS)
    runner = TaskRunner(supervisor, store, informer, is_held)
    by_job = RecordIndex(informer, lambda task: [task.attempt.id] if task.state == "running" else [])
    by_app = RecordIndex(informer, lambda task: [task.owner])
    hosts.subscribe_jobs(supervisor, lambda _, job: wake(by_job, job.spec.id))
    hosts.subscribe_hosts(supervisor, lambda _: wake(by_job, *by_job.groups))
    desired.subscribe(lambda app_id: wake(by_app, app_id))
    runner.register(ONE_OFF_KIND, JobExecutor(hosts))
    return runner
