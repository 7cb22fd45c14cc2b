"""Plan runs, and execute each as a stored task.

The jobs have no `app` label, so they belong to no app. The controller's API can therefore neither list them, attach to
them nor read their logs, and the scheduler ignores them. Credentials are passed in a secret file.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence

import msgspec

from controller import tables
from controller.loops.volume_backups import planning
from controller.loops.volume_backups.planning import VolumePlanningInput
from controller.model.errors import EngineFailed, NoHosts, ResourceNotReady, VolumeUnavailable
from controller.model.programs import python_arguments
from controller.model.releases import ProcessType
from controller.model.resources import StoredBackup
from controller.model.volume_backups import (
    DEFAULT_PAUSE_MAX_S,
    MOUNTS_DIR,
    REQUEST_PATH,
    VolumeBackupState,
    VolumeJobItem,
    VolumeJobRequest,
    VolumeJobResult,
    VolumeRun,
    VolumeRunItem,
    VolumeRunKind,
)
from controller.state.bucket import PREFIX_MOVE_MESSAGE, claim_prefix
from controller.state.fleet import translate
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.observed import claim_of
from controller.state.fleet.placement import PlacementConstraints, explain_unplaceable, place, rejection_reason
from controller.state.fleet.volumes import new_volume_id
from controller.state.jobs.service import AppJobs
from controller.state.jobs.tasks import JobExecutor, raise_if_refused
from controller.state.resources.backup_stores import locate
from controller.state.resources.configs import repository_access
from controller.state.resources.images import ApplianceImages
from controller.state.resources.inventory import InventoryStore, is_applied
from controller.state.store import ControllerStore
from discovery.errors import RecordUnreadable
from discovery.kit.stored_task import Attempt, AttemptEnded, AttemptMissing, AttemptRunning, PreparedAttempt, StoredTask
from discovery.wire.errors import NotFound, ServiceError, Unavailable
from hostd import cluster_version
from hostd.client import HostClient
from hostd.errors import HostFull
from hostd.types.jobs import Job, JobSpec, SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.volumes import VolumeMount, VolumeName

IMAGE = "restic"
HOST_TIMEOUT_S = 10.0
LOST_RUN_TIMEOUT_S = 30.0
"""A run fails if its node does not report its job for this long. The delay allows for a restart of hostd."""
DISK_RESERVE_FRACTION = 0.1
"""The fraction of a node's disk that a test restore must leave free."""
_JOB_ARGS = ("python3", *python_arguments("volume-backup"))


class VolumeRuns(JobExecutor):
    """The runs of all apps. `ResourceNotReady` means that a run must wait for its image, repository or volume."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        super().__init__(hosts)
        self._store = store
        self._jobs = jobs
        self._inventory = InventoryStore(store.raw)
        self._images = ApplianceImages(store)

    async def plan(
        self, observed: VolumePlanningInput, state: VolumeBackupState, kind: VolumeRunKind, name: str
    ) -> VolumeRun:
        """Choose the node, volumes and backups of a run, without changing anything. Raises `ServiceError`."""
        if kind == "backup":
            host_id, items = await self._plan_backup(observed, state, name)
        elif name not in observed.volumes or not (observed.is_fork or state.status(name).backups):
            raise NotFound(f"volume {name} has no backup")
        elif kind == "verify":
            items = [_restore_item(observed, state, name, state.status(name).backups[-1])]
            host_id = await self._place_test_restore(state.status(name).backups[-1])
        else:
            host_id, items = await self._plan_restore(observed, state, kind, name)
        await self._artifact_ids()
        job_id = translate.job_id(observed.volumes[name].app_name, f"volume-{kind}", secrets.token_hex(5))
        return VolumeRun(kind=kind, job_id=job_id, host_id=host_id, items=tuple(items))

    async def _plan_backup(
        self, observed: VolumePlanningInput, state: VolumeBackupState, name: str
    ) -> tuple[str, list[VolumeRunItem]]:
        if reason := planning.backup_blocked_reason(observed, name):
            raise VolumeUnavailable(reason)
        volume, repository = observed.volumes[name], observed.policies[name].repository
        client = self._client(volume.host_id)
        inventory = await self._inventory.read()
        resource = inventory.resources.get(repository)
        appliance = inventory.appliances.get(resource.appliance) if resource else None
        if resource is None or (appliance and not is_applied(resource, await self._inventory.status(appliance.id))):
            raise ResourceNotReady("the backup destination is being set up")
        on_host = await client.get_volume(volume.name_on_host)
        if on_host.is_placeholder:  # A backup job must not be the first to mount it.
            raise ResourceNotReady(f"no job has mounted volume {name} yet")
        item = VolumeRunItem(
            name=name,
            volume_id=volume.id,
            repository=repository,
            name_on_host=volume.name_on_host,
            size_bytes=on_host.size_bytes,
            needs_repair=state.status(name).needs_repair,
        )
        return volume.host_id, [item]

    async def _plan_restore(
        self, observed: VolumePlanningInput, state: VolumeBackupState, kind: VolumeRunKind, name: str
    ) -> tuple[str, list[VolumeRunItem]]:
        if kind == "restore":
            request = state.status(name).pending_restore
            if request is None or request.volume_id != observed.volumes[name].id:
                raise VolumeUnavailable(f"volume {name} was moved or replaced in the meantime")
            items = [_restore_item(observed, state, name, request.backup)]
        else:
            group = planning.failover_group(observed, state, name)
            items = [_restore_item(observed, state, v.name, state.status(v.name).backups[-1]) for v in group]
        if host_id := planning.required_host(observed, name):
            return host_id, items
        # Prefer a node other than the one with the backups, so that losing one more node loses nothing.
        location = await locate(self._store.raw, self._hosts, await self._inventory.read(), items[0].repository)
        return self._place(observed.mounted_with(name)[1], location.only_host_id), items

    def _place(self, users: Sequence[ProcessType], avoided_host: str = "") -> str:
        """Return a node on which each of the process types can run."""
        hosts = list(self._hosts.fleet.hosts_by_load())
        for process in users or [ProcessType()]:
            claim = claim_of(process.ports, (), process.resources)
            constraints = PlacementConstraints(("", ""), claim, process.tags)
            if not (eligible := [host for host in hosts if not rejection_reason(constraints, host)]):
                raise NoHosts(explain_unplaceable(constraints, hosts))
            hosts = eligible
        return place(PlacementConstraints(("", ""), failures={avoided_host: 1}), hosts) or hosts[0].id

    async def _place_test_restore(self, backup: StoredBackup) -> str:
        """Return the least loaded node with space for the data, because a full disk would harm the node's apps."""
        for host in list(self._hosts.fleet.hosts_by_load()):
            if host.info.is_reachable and (tracked := self._hosts.by_id.get(host.id)):
                report = await tracked.client.report(timeout_s=HOST_TIMEOUT_S)
                if report.disk_free_bytes - backup.size_bytes >= report.disk_bytes * DISK_RESERVE_FRACTION:
                    return host.id
        raise HostFull(f"no node has {backup.size_bytes // MIB} MiB of disk space to spare for a temporary copy")

    def _client(self, host_id: str) -> HostClient:
        if host_id not in self._hosts.by_id:
            raise Unavailable(f"node {host_id} is down")
        return self._hosts.by_id[host_id].client

    async def _artifact_ids(self) -> tuple[str, ...]:
        if artifact_ids := await self._images.artifact_ids(IMAGE):
            return artifact_ids
        image = await self._inventory.image(IMAGE)
        if image.error:
            raise EngineFailed(image.error)
        raise ResourceNotReady(f"the {IMAGE} image is being built")

    def find(self, task: StoredTask) -> Attempt | None:
        job = self._hosts.job(task.inputs["job"])
        return Attempt(job.spec.id, job.host_id) if job else None

    async def prepare(self, task: StoredTask) -> PreparedAttempt | None:
        """Return the attempt of the recorded run. All attempts have its job ID, which is unique on its node."""
        state = await tables.VOLUME_BACKUPS.get(self._store.raw, task.owner)
        run = state.run if state else None
        if state is None or run is None or run.job_id != task.inputs["job"]:
            return None

        async def start() -> AttemptEnded | None:
            try:
                await raise_if_refused(self._start(task.owner, state, run))
            except ServiceError as error:
                return AttemptEnded(error.message)
            return None

        return PreparedAttempt(Attempt(run.job_id, run.host_id), start)

    async def _pause_max_s(self, app_id: str, run: VolumeRun) -> float | msgspec.UnsetType:
        if run.kind != "backup":
            return msgspec.UNSET
        policy = await tables.VOLUME_POLICIES.get(self._store.raw, f"{app_id}.{run.items[0].name}")
        return DEFAULT_PAUSE_MAX_S if policy is None or policy.pause_max_s is msgspec.UNSET else policy.pause_max_s

    async def _start(self, app_id: str, state: VolumeBackupState, run: VolumeRun) -> None:
        """Create the run's new volumes and start its job. Raises `ServiceError`."""
        client, is_backup = self._client(run.host_id), run.kind == "backup"
        artifacts = await self._store.artifacts(await self._artifact_ids())
        request = await self._request(state, run)
        spec = JobSpec(
            id=run.job_id,
            layers=translate.layers_of(artifacts),
            # The job changes the flags of the volume's mount, for which it needs a mount namespace that it owns.
            args=("unshare", "--mount", *_JOB_ARGS) if is_backup else _JOB_ARGS,
            can_bind_mount=is_backup,
            snapshot_pause_max_s=await self._pause_max_s(app_id, run),
            env={"PATH": translate.DEFAULT_PATH} | translate.config_of(artifacts).env,
            working_dir=translate.config_of(artifacts).working_dir or "/",
            user="0",  # to read and set every owner
            volumes=tuple(
                VolumeMount(
                    name=item.name_on_host,
                    path=f"{MOUNTS_DIR}/{item.name}",
                    is_read_only=is_backup,
                    size_bytes=0 if is_backup else item.size_bytes,
                )
                for item in run.items
            ),
            secrets=(SecretFile(path=REQUEST_PATH, content=msgspec.json.encode(request).decode()),),
            read_only_paths=("/",),
            resources=Resources(is_batch=run.kind in ("backup", "verify")),
            is_singleton=True,  # A node that loses contact with the cluster must stop writing to the repository.
            labels={"volume_backup": run.kind},
        )
        for item in () if is_backup else run.items:
            await client.reserve_volume(item.name_on_host)
        await self._jobs.start(run.host_id, spec)

    async def _request(self, state: VolumeBackupState, run: VolumeRun) -> VolumeJobRequest:
        if run.kind == "backup" and not await claim_prefix(self._store.raw):
            raise Unavailable(PREFIX_MOVE_MESSAGE)
        inventory, bucket = await self._inventory.read(), await self._inventory.bucket()
        has_listed_ids = run.kind == "backup" and await self._is_cluster_updated()
        items = []
        for item in run.items:
            if (access := repository_access(inventory, item.repository, bucket)) is None:
                raise NotFound(f"the backup destination of volume {item.name} no longer exists")
            listed_ids = tuple(backup.id for backup in state.status(item.name).backups)
            items.append(
                VolumeJobItem(
                    name=item.name,
                    repository=access,
                    backup_id=item.backup.id if item.backup else "",
                    needs_repair=item.needs_repair,
                    listed_ids=listed_ids if has_listed_ids else msgspec.UNSET,
                )
            )
        return VolumeJobRequest(kind=run.kind, items=tuple(items))

    async def _is_cluster_updated(self) -> bool:
        """Return whether no job can have the code of release 1.0.0, which refuses new fields in its request."""
        try:
            return await cluster_version.current(self._store.raw) >= cluster_version.RELEASE_1_1
        except RecordUnreadable:  # This must not stop the backups.
            return False

    async def observe(self, task: StoredTask) -> AttemptRunning | AttemptEnded | AttemptMissing:
        host_id = task.attempt.location
        if self._hosts.node_state(host_id) != "up":
            return AttemptMissing(AttemptEnded(f"node {host_id} stopped responding"), LOST_RUN_TIMEOUT_S)
        try:
            async with asyncio.timeout(LOST_RUN_TIMEOUT_S):
                return await super().observe(task)
        except (ServiceError, TimeoutError) as error:
            outcome = AttemptEnded(f"node {host_id} did not return the result: {str(error) or 'timed out'}")
            return AttemptMissing(outcome, LOST_RUN_TIMEOUT_S)

    def missing(self, attempt: Attempt) -> AttemptMissing:
        outcome = AttemptEnded(f"node {attempt.location} did not start job {attempt.id}", is_retryable=True)
        return AttemptMissing(outcome, HOST_TIMEOUT_S)

    async def outcome(self, job: Job) -> AttemptEnded:
        if job.error is not None:
            outcome = f"could not start on node {job.host_id}:" if job.status == "failed" else "did not finish:"
            return AttemptEnded(f"its job {outcome} {job.error.message}")
        lines = [line async for line in self._client(job.host_id).log(job.spec.id)]
        try:
            result = msgspec.json.decode("".join(line.text for line in lines if line.stream == 1), type=VolumeJobResult)
        except msgspec.MsgspecError:
            ending = f"{job.end_reason or 'exited'}, status {job.exit_status}"
            return AttemptEnded(f"job {job.spec.id} on node {job.host_id} ended without a result ({ending})")
        return AttemptEnded(result.error or None, result)


def _restore_item(
    observed: VolumePlanningInput, state: VolumeBackupState, name: str, backup: StoredBackup
) -> VolumeRunItem:
    volume, status = observed.volumes[name], state.status(name)
    return VolumeRunItem(
        name=name,
        volume_id=volume.id,
        repository=status.repository_of(backup),
        name_on_host=str(VolumeName(volume.app_on_host, name, new_volume_id())),
        size_bytes=observed.size_bytes(name, status),
        backup=backup,
    )
