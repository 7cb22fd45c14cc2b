"""The long-running work of the resource manager: image builds, test restores, copies and deletions in S3."""

from __future__ import annotations

import logging
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.appliances.providers.commands import describe_error
from controller.appliances.providers.registry import appliance_image
from controller.loops.databases.dump_fallback import DumpFallback
from controller.loops.databases.executor import DatabaseTasks, DatabaseWork
from controller.loops.databases.planning import should_run
from controller.model.resources import (
    DATABASE_TEST_TIMEOUT_S,
    UNLOADABLE_DUMP_STATUS,
    Appliance,
    ApplianceStatus,
    Inventory,
    Resource,
    TaskRequest,
    Verification,
)
from controller.state.bucket import PREFIX_MOVE_MESSAGE, claim_prefix
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import AppJobs
from controller.state.resources.configs import repository_bucket, restore_config
from controller.state.resources.images import ApplianceImages, is_outdated
from controller.state.resources.inventory import (
    INVENTORY_TABLES,
    InventoryStore,
    cached_inventory,
    is_applied,
    resource_url,
    with_app_logins,
)
from controller.state.resources.reports import current_history, is_verification_due
from controller.state.resources.restore_plan import plan_database
from controller.state.resources.windows import database_backups
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers
from discovery.kit.stored_task import TaskRunner
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import ServiceError, Unavailable
from hostd import cluster_version
from hostd.errors import ImageNotFound
from hostd.tables import CLUSTER_VERSION
from hostd.types.limits import MIB

log = logging.getLogger(__name__)
CONCURRENT_COPIES_MAX = 256
_BACKOFF = Backoff(min_s=2.0, max_s=15.0)
START_RETRY_DELAY_S = 10.0
BUILD_RETRY_DELAY_S = 60.0
VERIFICATION_TIMEOUT_MIN_S, VERIFICATION_MIN_BYTES_PER_S = 3600.0, MIB
"""A test restore fails after this time, plus the time that its data takes at this rate. Loading SQL is slowest."""


def _is_serving(inventory: Inventory, appliance: Appliance, status: ApplianceStatus) -> bool:
    return status.has_primary and should_run(inventory, appliance)


def _needs_verification(inventory: Inventory, appliance: Appliance, status: ApplianceStatus) -> bool:
    is_loading = not appliance.is_shared and any(item.source for item in inventory.resources_in(appliance))
    is_due = is_verification_due(appliance, current_history(appliance, status))
    return is_due and not is_loading and _is_serving(inventory, appliance, status)


def _needs_copy(resource: Resource, status: ApplianceStatus) -> bool:
    is_pending = resource.source is not None and not resource.copy_error and resource.database.state == "active"
    return is_pending and status.has_primary and is_applied(resource, status)


def _copy_id(target: Resource) -> str:
    """Return an ID that no other copy has. A database can be recovered many times, each time with a new login."""
    return target.database.logins[0].username if target.withheld_logins else target.database.name


class BackgroundWork:
    """Each pass confirms in the store that its work is due, and stores the outcome. A new leader resumes the rest."""

    def __init__(
        self, store: ControllerStore, informers: Informers, hosts: HostTracker, jobs: AppJobs, tasks: TaskRunner
    ) -> None:
        self._store = store
        self._informers = informers
        self._hosts = hosts
        self._inventory = InventoryStore(store.raw)
        self._images = ApplianceImages(store)
        self._verify_tasks = DatabaseTasks(store, hosts, jobs, tasks, kind="verify", due_work=self._due_verification)
        self._copy_tasks = DatabaseTasks(store, hosts, jobs, tasks, kind="copy", due_work=self._due_copy)
        self._dump_fallback = DumpFallback(store, hosts, jobs)
        self._failed_build_count = 0
        self._next_build_s: dict[str, float] = {}
        self._started_s = clock.monotonic_s()
        self._jobs_checked_s: dict[str, float] = {}

    def start(self, supervisor: Supervisor) -> None:
        """Start the queues. There is one test restore at a time in the cluster, because each needs disk space."""
        self._builds = supervisor.queue("database images", self._build, backoff=_BACKOFF)
        self._verifications = supervisor.queue("database test restores", self._verify, concurrency=1, backoff=_BACKOFF)
        self._copies = supervisor.queue(
            "database copies", self._copy_if_due, concurrency=CONCURRENT_COPIES_MAX, backoff=_BACKOFF
        )
        deletions = supervisor.queue("repository deletions", self._delete_from_bucket, backoff=_BACKOFF)
        self._informers.of(tables.RESOURCES).subscribe(deletions.add)
        self._informers.of(tables.APPLIANCE_IMAGES).subscribe(self._builds.add)
        self._informers.of(tables.VOLUME_POLICIES).subscribe(lambda _: self._builds.add("restic"))

    async def queue_due_work(self, inventory: Inventory, appliance: Appliance, status: ApplianceStatus) -> None:
        """Queue the work that an appliance requires."""
        if _needs_verification(inventory, appliance, status):
            self._verifications.add(appliance.name)
        for resource in inventory.resources_in(appliance):
            if _needs_copy(resource, status):
                self._copies.add(resource.name)
        if image := appliance_image(appliance):
            self._builds.add(image)
            await self._forget_missing_image(appliance, image)

    async def _forget_missing_image(self, appliance: Appliance, image: str) -> None:
        """Have an image built again if it is missing from all nodes."""
        checked_s = clock.monotonic_s()
        for job in list(self._hosts.jobs_of(appliance.id)):
            if job.error and job.error.code == ImageNotFound.code:
                # An older failure may be fixed. If it is not, the scheduler starts the member again and it recurs.
                is_new = self._hosts.times(job).changed_s >= self._jobs_checked_s.get(appliance.id, self._started_s)
                if is_new:
                    await self._images.forget_build_of(job, image)
        self._jobs_checked_s[appliance.id] = checked_s

    async def _build(self, image: str) -> float | None:
        """Build an image on request, or if it is in use and is missing or outdated."""
        await self._hosts.wait_reported()
        await self._informers.wait_synced(*INVENTORY_TABLES, CLUSTER_VERSION)
        status = await self._inventory.image(image)
        version = cluster_version.number_of(self._informers.of(CLUSTER_VERSION).last_known.get(""))
        is_current = bool(status.artifact_id) and not is_outdated(image, status, version)
        if is_current and not status.is_update_requested:
            return None
        inventory = cached_inventory(self._informers)
        is_used = image in map(appliance_image, inventory.appliances.values())
        if not (is_used or status.is_update_requested or (image == "restic" and inventory.volume_policies)):
            return None
        if (delay_s := self._next_build_s.get(image, 0) - clock.monotonic_s()) > 0:
            return max(delay_s, 1.0)
        hosts = [host for _, host in sorted(self._hosts.by_id.items()) if host.is_current]
        hosts = [host for host in hosts if not host.conditions] or hosts
        if hosts and await self._images.build(image, hosts[self._failed_build_count % len(hosts)]):
            return None
        self._failed_build_count += 1  # Try another node next.
        self._next_build_s[image] = clock.monotonic_s() + BUILD_RETRY_DELAY_S
        return BUILD_RETRY_DELAY_S

    async def _due_verification(self, name: str) -> DatabaseWork | None:
        inventory = await self._inventory.read()
        if (appliance := inventory.appliances.get(name)) is None:
            return None
        status = await self._inventory.status(appliance.id)
        if not _needs_verification(inventory, appliance, status):
            return None
        backup, bucket = status.history.backups[-1], await self._inventory.bucket()
        tenants = [
            database_backups(item, appliance, status, clock.now_s()) for item in inventory.resources_in(appliance)
        ]
        repository = next(filter(None, (plan_database(item, 0).repository for item in tenants)), appliance.repository)
        config = restore_config(inventory, replace(appliance, repository=repository), bucket)
        if not appliance.is_shared:
            databases = (replace(item.database, logins=(), reader=UNSET) for item in inventory.resources_in(appliance))
            config = replace(config, databases=tuple(databases))
        request = TaskRequest(provider=appliance.provider, operation="verify", appliance=config)
        task_id = f"verify/{backup.id}/{appliance.verification_request}"
        timeout_s = VERIFICATION_TIMEOUT_MIN_S + backup.size_bytes / VERIFICATION_MIN_BYTES_PER_S
        if appliance.is_shared:  # Each database can use up its own time, and one of them is tested twice.
            timeout_s = 2 * timeout_s + DATABASE_TEST_TIMEOUT_S * len(inventory.resources_in(appliance))
        return DatabaseWork(task_id, appliance, request, timeout_s, backup.id)

    async def _verify(self, name: str) -> float | None:
        if (work := await self._due_verification(name)) is None:
            return None
        appliance = work.appliance
        error = await self._verify_tasks.run(name, work, partial(self._report_verification_start, name))
        if error is None:
            return START_RETRY_DELAY_S
        log.info("test restore of backup %s of %s: %s", work.backup_id, name, error or "succeeded")
        database_errors = {}
        if error:
            database_errors = await self._verify_tasks.database_errors(work)
        error = "" if database_errors else error
        verification = Verification(
            database_errors=database_errors or UNSET,
            backup_id=work.backup_id,
            request=appliance.verification_request,
            error=error,
            verified_at=appliance.verification.verified_at if error else clock.now_s(),
        )

        def record(current: Inventory) -> None:
            if (stored := current.appliances.get(name)) and stored.repository == appliance.repository:
                current.appliances[appliance.name] = replace(
                    current.appliances[appliance.name], verification=verification
                )

        await self._inventory.update(record)
        return None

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

    async def _copy_target(self, inventory: Inventory, name: str) -> Resource | None:
        target = inventory.resource(name)
        if target and _needs_copy(target, await self._inventory.status(inventory.appliances[target.appliance].id)):
            return target
        return None

    async def _due_copy(self, name: str) -> DatabaseWork | None:
        inventory = await self._inventory.read()
        target = await self._copy_target(inventory, name)
        return await self._copy_work(inventory, target) if target else None

    async def _copy_work(self, inventory: Inventory, target: Resource) -> DatabaseWork | None:
        """Return the work that fills a resource, or `None` if its source no longer exists."""
        assert target.source is not None
        if (source := inventory.resource(target.source.resource)) is None:
            return None
        url = resource_url(inventory, target)
        request = TaskRequest(
            provider=target.provider, operation="load", url=url, replaces_data=True, is_initial_copy=True
        )
        if target.source.is_from_backup:
            appliance = inventory.appliances[source.appliance]
            bucket = await self._inventory.bucket()
            repository = target.source_repository or appliance.repository
            if target.rollback:
                repository, request = target.rollback.repository, replace(request, position=target.rollback.position)
            config = restore_config(inventory, replace(appliance, repository=repository), bucket)
            request = replace(request, operation="restore", appliance=config, database=source.database.name)
            request = replace(request, target_at=target.source.target_at)
        else:
            request = replace(request, source_url=resource_url(inventory, source))
        return DatabaseWork(_copy_id(target), inventory.appliances[target.appliance], request)

    async def _copy_if_due(self, name: str) -> float | None:
        inventory = await self._inventory.read()
        if (target := await self._copy_target(inventory, name)) is None:
            return None
        work, report = await self._copy_work(inventory, target), partial(self._report_copy_start, target)
        error = await self._copy_tasks.run(name, work, report) if work else "its source no longer exists"
        if error is None:
            return START_RETRY_DELAY_S
        if error and work and self._copy_tasks.jobs_that_exited(work, UNLOADABLE_DUMP_STATUS):
            try:
                await self._dump_fallback.start(target, error)
            except ServiceError as refusal:
                if refusal.retry:
                    raise
                error += f". A dedicated server would need no dump, but {describe_error(refusal)}"
            else:
                return None

        def record(current: Inventory) -> None:
            resource = current.resource(target.name)
            if resource and _copy_id(resource) == _copy_id(target):
                current.resources[target.name] = replace(
                    resource if error else with_app_logins(resource),
                    source=target.source if error else None,
                    source_repository=resource.source_repository if error else UNSET,
                    ready_at=clock.now_s() if resource.ready_at == 0 and not error else resource.ready_at,
                    copy_error=error,
                    copy_start_error="",
                )
                server = current.appliances[resource.appliance]
                if not (error or server.is_shared or server.is_disposable or resource.is_cache):
                    # Its first backup was taken before the copy.
                    current.appliances[server.name] = replace(server, backup_request=_copy_id(target))

        await self._inventory.update(record)
        return None

    async def _delete_from_bucket(self, name: str) -> None:
        repository = self._informers.of(tables.RESOURCES).readable.get(name)
        if repository is None or repository.appliance or repository.database.state != "deleted":  # That state is final.
            return
        if not await claim_prefix(self._store.raw):
            raise Unavailable(PREFIX_MOVE_MESSAGE)
        if (bucket := await self._inventory.bucket()) is not None:
            from controller.blobstore.s3 import Bucket  # The S3 library is large, and most clusters never need it.

            await Bucket(repository_bucket(repository, bucket)).delete_all()
        await self._inventory.update(lambda current: current.resources.pop(repository.name, None))
