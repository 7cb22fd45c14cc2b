"""The long-running work of the resource manager: image builds, test restores, copies and deletions in S3."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from msgspec.structs import replace

from controller.apps.jobs import AppJobs
from controller.model.resources import (
    Appliance,
    ApplianceStatus,
    ImageStatus,
    Inventory,
    Resource,
    StoredBackup,
    TaskRequest,
    Verification,
)
from controller.resources import planning
from controller.resources.configs import appliance_config, repository_bucket
from controller.resources.images import ApplianceImages
from controller.resources.inventory import InventoryStore, is_applied, resource_url
from controller.resources.providers.registry import server_provider
from controller.resources.reports import current_history, is_verification_due, repository_for
from controller.resources.tasks import TaskJobs
from controller.scheduler.hosts import HostTracker, group_of
from controller.state.store import ControllerStore
from controller.types import BucketAccess
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.errors import ImageNotFound
from hostd.types import MIB, Job

log = logging.getLogger(__name__)
RETRY_DELAY_S = 10.0
BUILD_RETRY_DELAY_S = 60.0
VERIFICATION_TIMEOUT_MIN_S, VERIFICATION_MIN_BYTES_PER_S = 3600.0, MIB
"""A test restore fails after this time, plus the time that its data takes at this rate. Loading SQL is slowest."""
_VERIFICATION = "verification"
"""The key of the running test restore. There is one at a time in the cluster, because each needs disk space."""


class BackgroundWork:
    """Start each task once. Its outcome is stored, so a new leader resumes the remaining tasks."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._hosts = hosts
        self._inventory = InventoryStore(store.raw)
        self._images = ApplianceImages(store)
        self._task_jobs = TaskJobs(store, hosts, jobs)
        self._running: set[str] = set()
        self._failed_build_count = 0
        self._jobs_checked_s = clock.monotonic_s()
        self._last_verification_s: dict[str, float] = {}

    async def start_due_work(
        self,
        group: asyncio.TaskGroup,
        inventory: Inventory,
        statuses: Mapping[str, ApplianceStatus],
        bucket: BucketAccess | None,
    ) -> None:
        """Start the work that the inventory requires and that is not running yet."""
        work: dict[str, Callable[[], Awaitable[None]]] = {}
        for image in await self._images_to_build(inventory):
            work[f"build of {image}"] = partial(self._build, image)
        # The last one gets the test restore, so one that cannot start does not keep the others waiting.
        for appliance in sorted(inventory.appliances.values(), key=lambda a: -self._last_verification_s.get(a.id, 0)):
            status = statuses.get(appliance.id, ApplianceStatus())
            if not status.has_primary or not planning.should_run(inventory, appliance):
                continue
            is_loading = not appliance.is_shared and any(item.source for item in inventory.resources_in(appliance))
            if not is_loading and is_verification_due(appliance, history := current_history(appliance, status)):
                work[_VERIFICATION] = partial(self._verify, inventory, appliance, history.backups[-1], bucket)
            for resource in inventory.resources_in(appliance):
                is_pending = resource.source and not resource.copy_error and resource.database.state == "active"
                if is_pending and is_applied(resource, status):
                    work[f"copy to {resource.name}"] = partial(self._copy, inventory, resource, bucket)
        for resource in inventory.resources.values():
            if not resource.appliance and resource.database.state == "deleted":
                work[f"deletion of {resource.name}"] = partial(self._delete_from_bucket, resource, bucket)
        for key in work.keys() - self._running:
            self._running.add(key)
            group.create_task(self._run(key, work[key]), name=key)

    async def _run(self, key: str, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception as error:
            log.warning("%s failed, will retry: %s", key, error, exc_info=not isinstance(error, ServiceError))
            await asyncio.sleep(RETRY_DELAY_S)
        finally:
            self._running.discard(key)

    async def _images_to_build(self, inventory: Inventory) -> list[str]:
        """Return the required images that are not built yet, need an update, or are missing from all nodes."""
        images = {item.id: server_provider(item.provider).image for item in inventory.appliances.values()}
        checked_s = clock.monotonic_s()
        for job in list(self._hosts.jobs()):
            if job.error and job.error.code == ImageNotFound.code and (image := images.get(group_of(job).app_id)):
                # An older failure may be fixed. If it is not, the scheduler starts the member again and it recurs.
                is_new = self._hosts.times(job).changed_s >= self._jobs_checked_s
                if is_new and await self._uses_current_build(job, image):
                    await self._inventory.set_image(image, ImageStatus())
        self._jobs_checked_s = checked_s
        names = {*images.values(), "restic" if inventory.volume_policies else ""} - {""}
        statuses = {name: await self._inventory.image(name) for name in names}
        return [name for name, status in statuses.items() if not status.artifact_id or status.is_update_requested]

    async def _uses_current_build(self, job: Job, image: str) -> bool:
        artifact_id = (await self._inventory.image(image)).artifact_id
        layers = (await self._store.artifact(artifact_id)).layers if artifact_id else ()
        return bool(layers) and {layer.digest for layer in layers} <= {layer.digest for layer in job.spec.layers}

    async def _build(self, image: str) -> None:
        hosts = [host for _, host in sorted(self._hosts.by_id.items()) if host.is_current]
        hosts = [host for host in hosts if not host.conditions] or hosts
        if not hosts or not await self._images.build(image, hosts[self._failed_build_count % len(hosts)]):
            self._failed_build_count += 1  # Try another node next.
            await asyncio.sleep(BUILD_RETRY_DELAY_S)

    async def _verify(
        self, inventory: Inventory, appliance: Appliance, backup: StoredBackup, bucket: BucketAccess | None
    ) -> None:
        self._last_verification_s[appliance.id] = clock.monotonic_s()
        config = appliance_config(inventory, appliance, bucket)
        request = TaskRequest(provider=appliance.provider, operation="verify", appliance=config)
        task_id = f"verify/{backup.id}/{appliance.verification_request}"
        timeout_s = VERIFICATION_TIMEOUT_MIN_S + backup.size_bytes / VERIFICATION_MIN_BYTES_PER_S
        report = partial(self._report_verification_start, appliance.name)
        error = await self._task_jobs.run(appliance, request, task_id, report_start=report, timeout_s=timeout_s)
        log.info("test restore of backup %s of %s: %s", backup.id, appliance.name, error or "succeeded")
        verification = Verification(
            backup_id=backup.id,
            request=appliance.verification_request,
            error=error,
            verified_at=appliance.verification.verified_at if error else clock.now_s(),
        )

        def record(current: Inventory) -> None:
            if appliance.name in current.appliances:
                current.appliances[appliance.name] = replace(
                    current.appliances[appliance.name], verification=verification
                )

        await self._inventory.update(record)

    async def _report_verification_start(self, name: str, error: str) -> None:
        def record(current: Inventory) -> None:
            if item := current.appliances.get(name):
                current.appliances[name] = replace(item, verification=replace(item.verification, start_error=error))

        await self._inventory.update(record)

    async def _report_copy_start(self, target: Resource, error: str) -> None:
        def record(current: Inventory) -> None:
            if (item := current.resources.get(target.name)) and item.database.name == target.database.name:
                current.resources[target.name] = replace(item, copy_start_error=error)

        await self._inventory.update(record)

    async def _copy(self, inventory: Inventory, target: Resource, bucket: BucketAccess | None) -> None:
        assert target.source is not None
        source, error = inventory.resources.get(target.source.resource), "its source no longer exists"
        if source is not None:
            url = resource_url(inventory, target)
            request = TaskRequest(
                provider=target.provider, operation="load", url=url, replaces_data=True, is_initial_copy=True
            )
            if target.source.is_from_backup:
                appliance = inventory.appliances[source.appliance]
                history = current_history(appliance, await self._inventory.status(appliance.id))
                repository = repository_for(appliance, history, target.source.target_at)
                config = appliance_config(inventory, replace(appliance, repository=repository), bucket)
                request = replace(request, operation="restore", appliance=config, database=source.database.name)
                request = replace(request, target_at=target.source.target_at)
            else:
                request = replace(request, source_url=resource_url(inventory, source))
            server, report = inventory.appliances[target.appliance], partial(self._report_copy_start, target)
            error = await self._task_jobs.run(server, request, target.database.name, report_start=report)

        def record(current: Inventory) -> None:
            resource = current.resources.get(target.name)
            if resource and resource.database.name == target.database.name:
                current.resources[target.name] = replace(
                    resource, source=target.source if error else None, copy_error=error, copy_start_error=""
                )
                if not error and not (server := current.appliances[resource.appliance]).is_shared:
                    # Its first backup was taken before the copy.
                    current.appliances[server.name] = replace(server, backup_request=resource.database.name)

        await self._inventory.update(record)

    async def _delete_from_bucket(self, repository: Resource, bucket: BucketAccess | None) -> None:
        if bucket is not None:
            from controller.blobstore.s3 import Bucket  # The S3 library is large, and most clusters never need it.

            await Bucket(repository_bucket(repository, bucket)).delete_all()
        await self._inventory.update(lambda current: current.resources.pop(repository.name, None))
