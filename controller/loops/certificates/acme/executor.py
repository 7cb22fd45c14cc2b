"""Run one ACME job in the cluster, as a stored task, while names are waiting for it.

The job has no `app` label, so the controller's API can neither list it, attach to it nor read its log.
"""

from __future__ import annotations

import asyncio
import secrets

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.programs import python_arguments
from controller.state.fleet import translate
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.placement import PlacementConstraints, place
from controller.state.jobs.service import AppJobs
from controller.state.jobs.tasks import JobExecutor, first_attempt, raise_if_refused
from controller.state.store import ControllerStore
from discovery.kit.backoff import Backoff
from discovery.kit.stored_task import Attempt, AttemptEnded, AttemptMissing, PreparedAttempt, StoredTask, TaskRunner
from discovery.wire.errors import Unavailable
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, JobSpec, SecretFile
from hostd.types.limits import MIB, Resources
from router.tables import ACME_JOB, ACME_SETTINGS, ACME_TASKS, ACME_WORK_PREFIX
from router.types import ACME_REQUEST_PATH, AcmeJobRequest, AcmeSettings

TASK_KIND = "acme"
TASK_NAME = f"{TASK_KIND}/job"
LOST_JOB_TIMEOUT_S = 10.0
STOP_TIMEOUT_S = 60.0
REPORTED_FAILURES_MIN = 3
_SERIAL_LABEL = "acme_settings"
_JOB_UID = 65534


class AcmeJobs(JobExecutor):
    """Submits and executes the task. `problem` is why its job keeps failing or cannot start, or empty."""

    backoff = Backoff(min_s=2.0, max_s=300.0)

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs, tasks: TaskRunner) -> None:
        super().__init__(hosts)
        self._store = store
        self._jobs = jobs
        self._tasks = tasks
        self._has_progress = False
        self._last_host_id = ""
        self.problem = ""
        tasks.register(TASK_KIND, self)

    def record_progress(self) -> None:
        """Forget earlier failures, because a job has delivered a result."""
        self._has_progress, self.problem = True, ""

    async def ensure_running(self, settings: AcmeSettings, job_id: str) -> None:
        """Take the next step towards a task with these settings. `job_id` is the stored one. Raises `ServiceError`."""
        if self._has_progress:
            await tables.TASKS.update(
                self._store.raw, TASK_NAME, lambda task: replace(task, failure_count=0) if task else None
            )
            self._has_progress = False
        new = StoredTask(inputs={"serial": str(settings.serial), "job": job_id}, attempts_max=0)
        task = await self._tasks.submit(TASK_NAME, new)
        if task.has_ended:
            await self._tasks.remove(TASK_NAME)
            task = await self._tasks.submit(TASK_NAME, new)
        elif task.inputs["serial"] != new.inputs["serial"]:
            await self._tasks.cancel(TASK_NAME)
        self.problem = task.wait_reason or (task.error if task.failure_count >= REPORTED_FAILURES_MIN else "")

    def _active_jobs(self) -> list[Job]:
        jobs = self._hosts.jobs_of("")
        return [job for job in jobs if _SERIAL_LABEL in job.spec.labels and job.status not in TERMINAL_JOB_STATUSES]

    def find(self, task: StoredTask) -> Attempt | None:
        wanted = (task.inputs["job"], task.inputs["serial"])
        return first_attempt(
            job for job in self._active_jobs() if (job.spec.id, job.spec.labels[_SERIAL_LABEL]) == wanted
        )

    async def prepare(self, task: StoredTask) -> PreparedAttempt | None:
        await self._wait_for_other_jobs()
        settings = await ACME_SETTINGS.get(self._store.raw)
        if settings is None or str(settings.serial) != task.inputs["serial"]:
            return None
        names = await ACME_TASKS.list(self._store.raw)
        if not names.readable and not names.unreadable:
            return None
        # Prefer another node than last time, so that one node's clock or firewall does not fail every attempt.
        constraints = PlacementConstraints(("", ""), failures={task.attempt.location or self._last_host_id: 1})
        if not (host_id := place(constraints, self._hosts.fleet.hosts_by_load())):
            raise Unavailable("no node can run it")
        self._last_host_id = host_id
        spec = await self._spec(AcmeJobRequest(job_id=f"acme-{secrets.token_hex(5)}", settings=settings))

        async def start() -> None:
            await ACME_JOB.put(self._store.raw, "", spec.id)
            await raise_if_refused(self._jobs.start(host_id, spec))

        return PreparedAttempt(Attempt(spec.id, host_id), start)

    async def _wait_for_other_jobs(self) -> None:
        """Stop the ACME jobs that no task tracks, and wait until none can be running. Raises `ServiceError`."""
        for job in self._active_jobs():
            await self._hosts.stop(job.spec.id)
        if not await self._hosts.notifier.wait_until(lambda: not self._active_jobs(), STOP_TIMEOUT_S):
            raise Unavailable("the previous job has not stopped")
        await asyncio.sleep(self._hosts.singleton_delay_s())

    def missing(self, attempt: Attempt) -> AttemptMissing:
        outcome = AttemptEnded(f"node {attempt.location} does not report job {attempt.id}", is_retryable=True)
        return AttemptMissing(outcome, LOST_JOB_TIMEOUT_S)

    async def outcome(self, job: Job) -> AttemptEnded:
        if job.status == "done":
            return AttemptEnded()
        reason = job.error.message if job.error else f"{job.end_reason} with status {job.exit_status}"
        return AttemptEnded(f"job {job.spec.id} on node {job.host_id}: {reason}", is_retryable=True)

    async def _spec(self, request: AcmeJobRequest) -> JobSpec:
        controller = await self._store.app("controller")
        release = await self._store.release(controller.id, controller.release_id)
        artifacts = await self._store.artifacts(release.artifact_ids)
        content = msgspec.json.encode(request).decode()
        return JobSpec(
            id=request.job_id,
            layers=translate.layers_of(artifacts),
            args=("python3", *python_arguments("acme")),
            env={"PATH": translate.DEFAULT_PATH, "TZ": "UTC"} | translate.config_of(artifacts).env,
            user=f"{_JOB_UID}:{_JOB_UID}",
            secrets=(SecretFile(path=ACME_REQUEST_PATH, content=content, uid=_JOB_UID, gid=_JOB_UID),),
            store_prefixes=(ACME_WORK_PREFIX,),
            has_host_network=True,  # Other jobs have no IPv6, which the check of AAAA records needs.
            inherits_proxy=True,
            read_only_paths=("/",),
            resources=Resources(memory_bytes=512 * MIB),
            is_singleton=True,
            labels={_SERIAL_LABEL: str(request.settings.serial)},
        )
