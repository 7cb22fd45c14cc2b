"""Start the one-off jobs that work on databases: clients, copies and test restores."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from controller.apps.jobs import AppJobs
from controller.errors import ResourceNotReady
from controller.model.resources import JOB_UID, TASK_REQUEST_PATH, Appliance, TaskRequest
from controller.resources.images import ApplianceImages
from controller.resources.providers.registry import find_provider
from controller.scheduler.hosts import HostTracker
from controller.state.store import ControllerStore
from controller.types import App, AppJob, NewJob
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.types import MIB, TERMINAL_JOB_STATUSES, Job, Resources, SecretFile

_TASK_ARGS = ("python3", "-m", "controller.resources.job.task")
_BACKGROUND_CPU_WEIGHT = 100
_TEMP_DISK_MAX_BYTES = 2**20 * MIB


class TaskJobs:
    """Run `controller.resources.job.task` in a provider's image."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._hosts = hosts
        self._jobs = jobs
        self._images = ApplianceImages(store)

    async def start(self, app: App, appliance: Appliance, request: TaskRequest, new: NewJob) -> Job:
        """Start a job of `app` with the terminal settings and labels of `new`. Raises `ResourceNotReady` or `NoHosts`.

        The request contains passwords. It is passed as a secret file, which no API returns.
        """
        provider = find_provider(request.provider)
        artifact_ids = await self._images.artifact_ids(provider.image)
        if not artifact_ids:
            raise ResourceNotReady(f"the {request.provider} image is not built yet", hint="see `flynn resource info`")
        limits = Resources(
            memory_bytes=provider.task_memory_bytes or max(Resources().memory_bytes, appliance.memory_bytes),
            temp_disk_bytes=min(_TEMP_DISK_MAX_BYTES, max(Resources().temp_disk_bytes, 2 * appliance.volume_bytes)),
            cpu_weight=_BACKGROUND_CPU_WEIGHT if request.operation == "verify" else Resources().cpu_weight,
        )
        new = replace(new, args=_TASK_ARGS, artifact_ids=artifact_ids, inherits_env=False, resources=limits)
        host_id, spec = await self._jobs.place(app, new, name=request.operation)
        content = msgspec.json.encode(request).decode()
        secret = SecretFile(path=TASK_REQUEST_PATH, content=content, uid=JOB_UID, gid=JOB_UID)
        return await self._jobs.start(host_id, replace(spec, secrets=(secret,)))

    async def run(
        self,
        appliance: Appliance,
        request: TaskRequest,
        task_id: str,
        *,
        report_start: Callable[[str], Awaitable[None]],
        timeout_s: float = 0,
    ) -> str:
        """Run a job of an appliance's app to its end. Return its error, or an empty string if it succeeded.

        If an earlier leader started a job with this `task_id`, that job's outcome is used. The job is removed from its
        host only by garbage collection, so a retry needs a new `task_id`. Raises `ServiceError` if the outcome is
        unknown. If `timeout_s` is set, a job that is older than that is stopped and has failed.

        `report_start` receives the reason why the job could not be started, or an empty string once it has been.
        """
        app, _ = await self._store.app_with_revision(appliance.id)
        job = next((job for job in self._hosts.jobs() if _is_reusable(job, app, task_id)), None)
        new = NewJob(args=(), is_detached=True, labels={"task": task_id})
        try:
            job = job or await self.start(app, appliance, request, new)
        except ServiceError as error:
            await report_start(error.message)
            raise
        await report_start("")
        last_state: AppJob | None = None
        age_s = clock.monotonic_s() - (self._hosts.times(job).created_s or clock.monotonic_s())
        is_limited = timeout_s and job.status not in TERMINAL_JOB_STATUSES
        try:
            async with asyncio.timeout(timeout_s - age_s if is_limited else None):
                async for last_state in self._jobs.wait(app, job.spec.id):  # noqa: B007 — only the final state matters
                    pass
        except TimeoutError:
            await self._jobs.stop(app, job.spec.id)
            return f"job {job.spec.id} did not finish within {timeout_s / 60:.0f} minutes and was stopped"
        if last_state is None or last_state.state not in ("down", "crashed", "failed"):
            raise ResourceNotReady(f"node {job.host_id} went down while it ran {job.spec.id}")
        if last_state.exit_status == 0:
            return ""
        return (
            last_state.error or await self._last_line(job) or f"job {job.spec.id} exited with {last_state.exit_status}"
        )

    async def _last_line(self, job: Job) -> str:
        with suppress(KeyError, ServiceError):
            lines = self._hosts.by_id[job.host_id].client.log(job.spec.id, lines=5)
            return next(reversed([line.text async for line in lines if line.stream == 2]), "")
        return ""


def _is_reusable(job: Job, app: App, task_id: str) -> bool:
    labels = job.spec.labels
    return (labels.get("app"), labels.get("task")) == (app.id, task_id) and job.end_reason in ("", "exited")
