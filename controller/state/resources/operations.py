"""Place the one-off jobs that work on databases: clients, copies and test restores."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from controller.appliances.providers.registry import appliance_image, find_provider
from controller.model.apps import App
from controller.model.errors import ResourceNotReady
from controller.model.jobs import DATABASE_OPERATION_LABEL, NewJob
from controller.model.programs import python_arguments
from controller.model.resources import JOB_UID, TASK_REQUEST_PATH, Appliance, TaskRequest
from controller.state.jobs.service import AppJobs
from controller.state.resources.images import ApplianceImages
from controller.state.store import ControllerStore
from discovery.kit.stored_task import Attempt
from hostd.types.jobs import Job, JobSpec, SecretFile
from hostd.types.limits import MIB, Resources

_TASK_ARGS = ("python3", *python_arguments("database-task"))
_TEMP_DISK_MAX_BYTES = 2**20 * MIB


class DatabaseJobs:
    """Run `controller.appliances.task` in a provider's image."""

    def __init__(self, store: ControllerStore, jobs: AppJobs) -> None:
        self._jobs = jobs
        self._images = ApplianceImages(store)

    async def start(
        self, app: App, appliance: Appliance, request: TaskRequest, new: NewJob, *, is_migration: bool = False
    ) -> Job:
        """Place and start a job. A migration keeps the app locked until it has ended."""
        host_id, spec = await self.place(app, appliance, request, new)
        if is_migration:
            spec = replace(spec, labels={"purpose": request.operation} | spec.labels)  # It is evicted last.
            await self._jobs.track(app, Attempt(spec.id, host_id), is_migration=True)
        return await self._jobs.start(host_id, spec)

    async def place(self, app: App, appliance: Appliance, request: TaskRequest, new: NewJob) -> tuple[str, JobSpec]:
        """Place a job of `app` with the terminal settings and labels of `new`. Raises `ResourceNotReady` or `NoHosts`.

        The request contains passwords. It is passed as a secret file, which no API returns.
        """
        provider = find_provider(request.provider)
        artifact_ids = await self._images.artifact_ids(appliance_image(appliance))
        if not artifact_ids:
            raise ResourceNotReady(f"the {request.provider} image is not built yet", hint="see `flynn resource info`")
        limits = Resources(
            memory_bytes=provider.task_memory_bytes or max(Resources().memory_bytes, appliance.memory_bytes),
            temp_disk_bytes=min(_TEMP_DISK_MAX_BYTES, max(Resources().temp_disk_bytes, 2 * appliance.volume_bytes)),
            is_batch=request.operation == "verify",
        )
        new = replace(new, args=_TASK_ARGS, artifact_ids=artifact_ids, inherits_env=False, resources=limits)
        new = replace(new, labels=new.labels | {DATABASE_OPERATION_LABEL: request.operation})
        host_id, spec = await self._jobs.place(app, new, name=request.operation)
        content = msgspec.json.encode(request).decode()
        secret = SecretFile(path=TASK_REQUEST_PATH, content=content, uid=JOB_UID, gid=JOB_UID)
        return host_id, replace(spec, secrets=(secret,))
