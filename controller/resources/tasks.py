"""Start the one-off jobs that work on databases: clients, copies and test restores."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from controller.apps.jobs import AppJobs
from controller.errors import ResourceNotReady
from controller.resources.images import ApplianceImages
from controller.resources.providers.registry import find_provider
from controller.resources.types import JOB_UID, TASK_REQUEST_PATH, Appliance, TaskRequest
from controller.scheduler.hosts import HostTracker
from controller.state.store import ControllerStore
from controller.types import App, AppJob, NewJob
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.types import MIB, Job, Resources, SecretFile

LAUNCH_WAIT_S = 15.0
_POLL_INTERVAL_S = 0.05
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
        artifact_ids = await self._images.artifact_ids(find_provider(request.provider).image)
        if not artifact_ids:
            raise ResourceNotReady(f"the {request.provider} image is not built yet", hint="see `flynn resource info`")
        limits = Resources(
            memory_bytes=max(Resources().memory_bytes, appliance.memory_bytes),
            temp_disk_bytes=min(_TEMP_DISK_MAX_BYTES, max(Resources().temp_disk_bytes, 2 * appliance.volume_bytes)),
            cpu_weight=_BACKGROUND_CPU_WEIGHT if request.operation == "verify" else Resources().cpu_weight,
        )
        new = replace(new, args=_TASK_ARGS, artifact_ids=artifact_ids, inherits_env=False, resources=limits)
        host_id, spec = await self._jobs.place(app, new, name=request.operation)
        content = msgspec.json.encode(request).decode()
        secret = SecretFile(path=TASK_REQUEST_PATH, content=content, uid=JOB_UID, gid=JOB_UID)
        job = await self._jobs.start(host_id, replace(spec, secrets=(secret,)))
        return job if new.is_detached else await self._wait_for_launch(job)

    async def _wait_for_launch(self, job: Job) -> Job:
        """Wait while the node fetches the image. An upload that starts earlier is not read, and would time out."""
        deadline_s = clock.monotonic_s() + LAUNCH_WAIT_S
        with suppress(KeyError, ServiceError):  # The client's attach request reports these.
            while not job.pid and job.status in ("pending", "starting") and clock.monotonic_s() < deadline_s:
                await asyncio.sleep(_POLL_INTERVAL_S)
                job = await self._hosts.by_id[job.host_id].client.job(job.spec.id)
        return job

    async def run(self, appliance: Appliance, request: TaskRequest, task_id: str) -> str:
        """Run a job of an appliance's app to its end. Return its error, or an empty string if it succeeded.

        If an earlier leader started a job with this `task_id`, that job's outcome is used. The job is removed from its
        host only by garbage collection, so a retry needs a new `task_id`. Raises `ServiceError` if the outcome is
        unknown.
        """
        app, _ = await self._store.app_with_revision(appliance.id)
        job = next((job for job in self._hosts.jobs() if _is_reusable(job, app, task_id)), None)
        job = job or await self.start(
            app, appliance, request, NewJob(args=(), is_detached=True, labels={"task": task_id})
        )
        last_state: AppJob | None = None
        async for last_state in self._jobs.wait(app, job.spec.id):  # noqa: B007 — only the final state matters
            pass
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
