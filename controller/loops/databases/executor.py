"""Run copies and test restores of databases as stored tasks."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from controller.model.jobs import NewJob
from controller.model.resources import DATABASES_FAILED_STATUS, Appliance, TaskRequest
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import HOSTS_TIMEOUT_S, AppJobs
from controller.state.jobs.tasks import JobExecutor, first_attempt, raise_if_refused
from controller.state.resources.operations import DatabaseJobs
from controller.state.store import ControllerStore
from discovery.kit.stored_task import Attempt, AttemptEnded, PreparedAttempt, StoredTask, TaskRunner
from discovery.wire.errors import ServiceError
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job

_ATTEMPTS_MAX = 3
_ERROR_CHARS_MAX, _ALL_ERRORS_CHARS_MAX = 600, 60_000


@dataclasses.dataclass(frozen=True)
class DatabaseWork:
    """A copy or a test restore that is due. `id` is unique in the appliance, and its job's `task` label."""

    id: str
    appliance: Appliance
    request: TaskRequest
    timeout_s: float = 0
    backup_id: str = ""


class DatabaseTasks(JobExecutor):
    """The stored tasks of one kind. `due_work` reads from the store what the subject with a given name needs now."""

    def __init__(
        self,
        store: ControllerStore,
        hosts: HostTracker,
        jobs: AppJobs,
        tasks: TaskRunner,
        *,
        kind: str,
        due_work: Callable[[str], Awaitable[DatabaseWork | None]],
    ) -> None:
        super().__init__(hosts)
        self._store = store
        self._jobs = jobs
        self._database_jobs = DatabaseJobs(store, jobs)
        self._tasks = tasks
        self._kind = kind
        self._due_work = due_work
        tasks.register(kind, self)

    async def run(self, subject: str, work: DatabaseWork, report_start: Callable[[str], Awaitable[None]]) -> str | None:
        """Wait for the work to end, and return its error, which is empty after a success.

        Return `None` if it cannot start now, so that it does not block other work. `report_start` receives the reason,
        or an empty string once it has started.
        """
        name = f"{self._kind}/{work.appliance.id}/{work.id}"
        inputs = {"subject": subject, "app": work.appliance.id, "id": work.id}
        task = await self._tasks.submit(
            name, StoredTask(inputs=inputs, timeout_s=work.timeout_s, attempts_max=_ATTEMPTS_MAX)
        )
        async for task in self._tasks.follow(name):
            if task.state == "pending" and task.wait_reason:
                await report_start(task.wait_reason)
                break
            if task.state == "running" and await self._has_started(task):
                await report_start("")
        if task.state == "timed_out":
            return f"job {task.attempt.id} did not finish within {task.timeout_s / 60:.0f} minutes and was stopped"
        if task.state in ("succeeded", "failed"):
            return task.error
        await self._tasks.remove(name)
        return None

    async def _has_started(self, task: StoredTask) -> bool:
        """Wait for the node to accept the job, because an attempt is recorded before that."""
        await self._hosts.notifier.wait_until(lambda: self._hosts.job(task.attempt.id) is not None, HOSTS_TIMEOUT_S)
        return self.find(task) is not None

    def find(self, task: StoredTask) -> Attempt | None:
        return first_attempt(
            job for job in self._hosts.jobs_of(task.inputs["app"]) if _is_reusable(job, task.inputs["id"])
        )

    async def prepare(self, task: StoredTask) -> PreparedAttempt | None:
        work = await self._due_work(task.inputs["subject"])
        if work is None or (work.appliance.id, work.id) != (task.inputs["app"], task.inputs["id"]):
            return None
        app, _ = await self._store.app_with_revision(work.appliance.id)
        new = NewJob(args=(), is_detached=True, labels={"task": work.id})
        host_id, spec = await self._database_jobs.place(app, work.appliance, work.request, new)
        return PreparedAttempt(Attempt(spec.id, host_id), lambda: raise_if_refused(self._jobs.start(host_id, spec)))

    async def outcome(self, job: Job) -> AttemptEnded:
        if job.is_stop_requested:  # Unless its task has stopped it, its node was shut down.
            return AttemptEnded(f"job {job.spec.id} was stopped", is_retryable=True)
        if job.exit_status and job.error is None:  # A lack of memory says nothing about the data.
            return AttemptEnded(await self._last_line(job) or f"job {job.spec.id} exited with {job.exit_status}")
        return await super().outcome(job)

    def jobs_that_exited(self, work: DatabaseWork, exit_status: int) -> list[Job]:
        """Return the known jobs of the work that ended by themselves with this status."""
        jobs = self._hosts.jobs_of(work.appliance.id)
        return [job for job in jobs if _is_reusable(job, work.id) and job.exit_status == exit_status]

    async def database_errors(self, work: DatabaseWork) -> dict[str, str]:
        """Return the errors of a test restore by database, if it is known to have failed only for those."""
        for job in self.jobs_that_exited(work, DATABASES_FAILED_STATUS):
            with suppress(KeyError, ServiceError, msgspec.DecodeError):
                lines = self._hosts.by_id[job.host_id].client.log(job.spec.id)
                errors: dict[str, str] = {}
                for text in [line.text async for line in lines if line.stream == 1]:
                    errors |= msgspec.json.decode(text, type=dict[str, str])
                length = min(_ERROR_CHARS_MAX, 1 + _ALL_ERRORS_CHARS_MAX // max(1, len(errors)))
                return {name: error[:length] for name, error in errors.items()}
        return {}

    async def _last_line(self, job: Job) -> str:
        with suppress(KeyError, ServiceError):
            lines = self._hosts.by_id[job.host_id].client.log(job.spec.id, lines=5)
            return next(reversed([line.text async for line in lines if line.stream == 2]), "")
        return ""


def _is_reusable(job: Job, work_id: str) -> bool:
    is_active = job.status not in TERMINAL_JOB_STATUSES
    return job.spec.labels.get("task") == work_id and (is_active or (job.end_reason == "exited" and not job.error))
