"""Start one-off jobs, and list, stop, watch and attach to the jobs of an app.

The controller does not store jobs. Hosts own them, and `controller.state.fleet.hosts` tracks their reported state.
"""

from __future__ import annotations

import asyncio
import dataclasses
import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress

import msgspec
from starlette.websockets import WebSocket

from controller import tables
from controller.model.apps import App, check_changeable
from controller.model.builds import BUILD_COMMAND
from controller.model.errors import AppJobNotFound, NoHosts, NoRelease, UnknownProcessType, VolumeUnavailable
from controller.model.jobs import DATABASE_OPERATION_LABEL, AppJob, NewJob
from controller.model.releases import Release, expand_references
from controller.state import grants, ownership, validation
from controller.state.admission import specs
from controller.state.admission.service import AppAdmission
from controller.state.fleet import memory, translate
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.observed import claim_of
from controller.state.fleet.placement import (
    PlacementConstraints,
    explain_unplaceable,
    is_last_resort,
    place,
    rejection_reason,
)
from controller.state.fleet.volumes import AppVolumes
from controller.state.jobs import builds
from controller.state.jobs.tasks import ONE_OFF_KIND, migration_prefix
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.stored_task import Attempt, StoredTask
from discovery.wire.attach import frames
from discovery.wire.errors import Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.relay import relay
from discovery.wire.http.server import MessageSocket, transport_of
from hostd.errors import HostFull
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, JobSpec, SecretFile
from hostd.types.limits import MIB
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeMount

HOSTS_TIMEOUT_S = 10.0
CALLER_GRACE_S = 30.0
"""How long a task leaves an overdue job to its caller, which can tell the user why the job was stopped."""
USUAL_HOST_SHARE = 0.7
"""A batch job stays on its usual host if it gets this much of the memory that another would give it."""
_POLL_INTERVAL_S = 30.0
_START_RETRY_DELAY_S = 0.25
_HANGUP_TIMEOUT_S = 1.0


class AppJobs:
    """Operations on the jobs of an app."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._volumes = AppVolumes(store, hosts)
        self.admission = AppAdmission(store, hosts)

    async def wait_for_hosts(self) -> None:
        """Wait until the hosts have reported their jobs, which takes a moment after the controller starts.

        Raises:
            NoHosts: They did not report within `HOSTS_TIMEOUT_S`.
        """

        def is_ready() -> bool:
            return bool(self._hosts.by_id) and self._hosts.have_all_hosts_reported(HOSTS_TIMEOUT_S)

        if not await self._hosts.notifier.wait_until(is_ready, HOSTS_TIMEOUT_S):
            raise NoHosts("no host in the cluster is responding", hint="run `hostd status` on each node")

    async def _wait_for_connected_host(self) -> None:
        """Wait for a connected host. Reconnecting to a host that has just restarted takes a second or two."""
        await self.wait_for_hosts()
        await self._hosts.notifier.wait_until(
            lambda: any(h.is_current for h in self._hosts.by_id.values()), HOSTS_TIMEOUT_S
        )

    async def list_jobs(self, app: App, *, include_ended: bool) -> list[AppJob]:
        """List an app's jobs, oldest first."""
        await self.wait_for_hosts()
        jobs = self._hosts.jobs_of(app.id)
        jobs = [job for job in jobs if include_ended or job.status not in TERMINAL_JOB_STATUSES]
        app_jobs = [translate.app_job_of(job) for job in jobs]
        for job in self._hosts.jobs_on_down_nodes() if include_ended else ():
            if job.spec.labels.get("app") == app.id:
                app_job = translate.app_job_of(job)
                app_jobs.append(
                    app_job if job.status in TERMINAL_JOB_STATUSES else msgspec.structs.replace(app_job, state="lost")
                )
        return sorted(app_jobs, key=lambda job: (job.created_at, job.id))

    async def find(self, app: App, job_id: str) -> Job:
        """Return a job of the app. Fall back to querying the hosts, as another controller may have just started it.

        Raises:
            AppJobNotFound: The app has no such job on a reachable node.
        """
        await self.wait_for_hosts()
        job = self._hosts.job(job_id) or await self._query_hosts(job_id)
        if job is None and (down_nodes := self._hosts.down_nodes()):
            message = (
                f"{app.name} has no job {job_id[:80]!r} on the nodes that are up; node {', '.join(down_nodes)} is down"
            )
            hint = "a job and its log are stored on one node; `flynn ps --all` shows which one"
            raise AppJobNotFound(message, hint=hint)
        if job is None or job.spec.labels.get("app") != app.id:
            raise AppJobNotFound(f"{app.name} has no job {job_id[:80]!r}", hint="run `flynn ps` to list the app's jobs")
        return job

    async def _query_hosts(self, job_id: str) -> Job | None:
        for host in list(self._hosts.by_id.values()):
            with suppress(ServiceError):
                return await host.client.job(job_id)
        return None

    async def run(
        self,
        app: App,
        new: NewJob,
        files: tuple[SecretFile, ...] = (),
        *,
        timeout_s: float = 0,
        is_migration: bool = False,
    ) -> AppJob:
        """Start a one-off job. Unless it specifies artifacts or volumes, it mounts the app's shared volumes.

        `timeout_s` is for a caller that stops the job after that time. A stored task then does so if the caller dies.
        A migration keeps the app locked until it has ended.

        Raises:
            NoRelease: The app has no release, and the request names no artifacts.
            NoHosts: No host can run the job.
            Unavailable: The selected host is not responding.
        """

        async def place_and_start() -> AppJob:
            host_id, spec = await self.place(app, new)
            spec = msgspec.structs.replace(spec, secrets=spec.secrets + files)
            if timeout_s or is_migration:
                await self.track(app, Attempt(spec.id, host_id), timeout_s=timeout_s, is_migration=is_migration)
            return translate.app_job_of(await self.start(host_id, spec))

        for _ in range(len(self._hosts.by_id) - 1):
            with suppress(HostFull):  # The job did not start, and the next placement avoids this host.
                return await place_and_start()
        return await place_and_start()

    async def track(self, app: App, attempt: Attempt, *, timeout_s: float = 0, is_migration: bool) -> None:
        """Store the task of a job that is about to start. The options are those of `run`."""
        limit_s = timeout_s and timeout_s + CALLER_GRACE_S
        task = StoredTask(owner=app.id, timeout_s=limit_s, state="running", attempt=attempt)
        prefix = migration_prefix(app.id) if is_migration else f"{ONE_OFF_KIND}/"
        await tables.TASKS.put(self._store.raw, prefix + attempt.id, task)

    async def place(self, app: App, new: NewJob, *, name: str = "run") -> tuple[str, JobSpec]:
        """Return the host ID and spec for a one-off job whose ID includes `name`. Raises `NoRelease` or `NoHosts`."""
        validation.check_job(new, app)
        release_id = new.release_id or app.release_id
        release = await self._store.release(app.id, release_id) if release_id else None
        if release and new.inherits_env:
            await grants.check_release(self._store, app, release)
            resource_env = await self._store.resource_env(app.id)
            # A rollback with data replaces the release and these variables at once. The job must get both or neither.
            stored = await tables.APPS.get(self._store.raw, app.id) if resource_env and not new.release_id else None
            if stored and stored.release_id != app.release_id:
                return await self.place(stored, new, name=name)
            release = translate.with_resource_env(release, resource_env)
            values = release.referenced_values or {}
            new = msgspec.structs.replace(new, env=expand_references(new.env, resource_env | values))
        volumes = new.volumes or (_shared_volumes(release) if release and not new.artifact_ids else ())
        if release and new.process_type:
            if (process := release.processes.get(new.process_type)) is None:
                raise UnknownProcessType(f"{app.name} has no process type {new.process_type[:40]!r}")
            check_changeable(app)  # the process types of system apps are privileged
            new, volumes = msgspec.structs.replace(new, resources=process.job_resources), process.volumes
        new = msgspec.structs.replace(new, volumes=self._store.qualify_volumes(app.id, volumes))
        artifact_ids = new.artifact_ids or (release.artifact_ids_of(new.process_type or "") if release else ())
        if not artifact_ids:
            raise NoRelease(f"{app.name} has no release to run", hint="run `git push flynn main` to create one")
        artifacts = await self._store.artifacts(artifact_ids)
        specs.check_one_off(app, release, new, artifacts)
        if not new.artifact_ids:  # Only the platform and cluster admins name artifacts.
            await self.admission.check_limits(app, {"the job": new.resources})
        await self._wait_for_connected_host()
        names = [volume.name for volume in new.volumes if volume.name not in ownership.per_node_volumes(release)]
        records = await self._store.volumes(app.id)
        mounted = [record for name, record in records.items() if name in names]
        if problem := self._volumes.problem(mounted, is_fork=bool(app.fork)):
            raise VolumeUnavailable(problem)
        constraints = PlacementConstraints(
            (app.id, ""),
            claim_of((), new.volumes, new.resources),
            volume_hosts=self._volumes.required_hosts(release, names, records),
            failures=self._hosts.failures((app.id, "")),
        )
        if new.args == BUILD_COMMAND:
            host_id, new = await self._place_build(app, new, constraints)
        elif new.resources.is_batch:
            host_id = await self._choose_roomy_host(constraints, new.resources.memory_bytes)
        else:
            host_id = self._choose_host(constraints)
        spec = translate.one_off_spec(
            app=app,
            release=release,
            new=new,
            artifacts=artifacts,
            host=self._hosts.by_id[host_id].target,
            id=translate.job_id(app.name, name, secrets.token_hex(5)),
        )
        async with self.admission.starting(app, spec):
            return host_id, await self._volumes.attach(app, host_id, spec, names)

    async def check_build_memory(self, memory_bytes: int) -> None:
        """Raise `Invalid` if no node has this much memory and swap."""
        samples = await memory.read_stats(self._hosts, list(self._hosts.by_id))
        sizes_bytes = [
            host.info.memory_bytes + ((samples[id].node.swap_bytes or 0) if id in samples else 0)
            for id, host in self._hosts.fleet.hosts.items()
        ]
        if 0 < (node_bytes := max(sizes_bytes, default=0)) < memory_bytes:
            raise Invalid(
                f"a build cannot have {memory_bytes // MIB} MiB: the largest node has {node_bytes // MIB} MiB",
                hint="set a lower limit, add a larger node, or add swap with `hostd swap enable`",
            )

    async def _place_build(self, app: App, new: NewJob, constraints: PlacementConstraints) -> tuple[str, NewJob]:
        """Return a host for a build, and the job to run there."""
        configured_bytes = validation.build_memory_bytes(app.meta)
        if not configured_bytes and app.parent_id:
            configured_bytes = validation.build_memory_bytes((await self._store.app(app.parent_id)).meta)
        if configured_bytes:
            maximum_bytes = (await self.admission.job_maximum()).memory_bytes
            configured_bytes = min(configured_bytes, maximum_bytes or configured_bytes)
        resource_env = await self._store.resource_env(app.id)
        host_id = await self._choose_roomy_host(constraints, builds.memory_limit_bytes(configured_bytes, 0))
        memory_bytes = builds.memory_limit_bytes(configured_bytes, self._hosts.fleet.hosts[host_id].info.memory_bytes)
        return host_id, builds.complete_build_job(new, memory_bytes, resource_env)

    async def _choose_roomy_host(self, constraints: PlacementConstraints, memory_bytes: int) -> str:
        """Return the host for a batch job. The usual one, which has a build's cache, yields to one with more room."""
        without_cache = _without_build_cache(constraints)

        def candidate_ids() -> list[str]:
            hosts = self._hosts.fleet.hosts.values()
            return [
                h.id for h in hosts if not rejection_reason(without_cache, h) and not is_last_resort(constraints, h)
            ]

        samples = await memory.read_stats(self._hosts, candidate_ids()) if len(candidate_ids()) > 1 else {}
        job_counts = {id: 1 + len(memory.batch_job_ids(self._hosts, id)) for id in samples}
        shares_bytes = {
            id: min(memory_bytes, samples[id].node.memory_spare_bytes // job_counts[id])
            for id in candidate_ids()
            if id in samples
        }
        usual_id = self._choose_host(constraints)
        best_id = max(shares_bytes, key=shares_bytes.__getitem__, default=usual_id)
        is_usual_enough = shares_bytes.get(usual_id, memory_bytes) >= USUAL_HOST_SHARE * shares_bytes.get(best_id, 0)
        return usual_id if is_usual_enough or shares_bytes[best_id] <= 0 else best_id

    def _choose_host(self, constraints: PlacementConstraints) -> str:
        """Return the host for a one-off job. The build cache is optional, so it never pins the job to an unfit host."""
        cache_name = f"{constraints.workload[0]}.{BUILD_CACHE_VOLUME}"
        cache_host = self._hosts.fleet.hosts.get(constraints.volume_hosts.get(cache_name, ""))
        avoids_cache_host = cache_host is not None and (
            cache_host.info.is_draining or is_last_resort(constraints, cache_host)
        )
        host_id = place(constraints, self._hosts.fleet.hosts_by_load())
        if (host_id is None or avoids_cache_host) and constraints.volume_hosts.get(cache_name):
            constraints = _without_build_cache(constraints)
            host_id = place(constraints, self._hosts.fleet.hosts_by_load()) or host_id
        if host_id is None:
            raise NoHosts(
                explain_unplaceable(constraints, self._hosts.fleet.hosts_by_load()),
                hint="run `hostd status` on each node",
            )
        return host_id

    async def start(self, host_id: str, spec: JobSpec) -> Job:
        """Start a job that `place` returned. It is admitted again, because others may have started since then."""
        app = await tables.APPS.get(self._store.raw, spec.labels.get("app", ""))
        async with self.admission.starting(app, spec) if app else nullcontext():
            return await self._start(host_id, spec)

    async def _start(self, host_id: str, spec: JobSpec) -> Job:
        """Start a job, retrying while the host restarts. The job ID makes the request idempotent."""
        deadline_s = clock.monotonic_s() + HOSTS_TIMEOUT_S
        while True:
            try:
                return await self._hosts.start(host_id, spec)
            except HostFull as error:
                now_s = clock.now_s()
                body = error.to_body()
                self._hosts.record_rejection(
                    Job(spec=spec, host_id=host_id, status="failed", created_at=now_s, ended_at=now_s, error=body)
                )
                raise HostFull.wrapping(error, f"node {host_id}: ") from error
            except Unavailable:
                if clock.monotonic_s() >= deadline_s:
                    raise
                await asyncio.sleep(_START_RETRY_DELAY_S)

    async def stop(self, app: App, job_id: str) -> None:
        job = await self.find(app, job_id)
        try:
            await self._hosts.stop(job.spec.id)
        except AppJobNotFound:
            await self._hosts.by_id[job.host_id].client.stop(job.spec.id)

    async def wait(self, app: App, job_id: str) -> AsyncIterator[AppJob]:
        """Yield the job's current state and each change, until the job has ended or its host has removed it."""
        job: Job | None = await self.find(app, job_id)
        previous: AppJob | None = None
        while job is not None:
            version = self._hosts.notifier.version
            current = translate.app_job_of(job)
            if current != previous:
                previous = current
                yield current
            if job.status in TERMINAL_JOB_STATUSES:
                return
            await self._hosts.notifier.wait(version, _POLL_INTERVAL_S)
            job = self._hosts.job(job_id) or await self._query_hosts(job_id)

    async def attach(self, app: App, job: Job, client: WebSocket, *, replay_logs: bool) -> None:
        """Relay an attach connection between the client and the job's host until either side closes it.

        If the client of an interactive job disconnects, the job gets SIGHUP and is stopped. This does not happen when
        the connection closes because the controller is restarting. Raises `Unavailable` if the host is lost.

        A database console with a terminal is also stopped at a restart, and when the controller cancels this call
        because the client has lost its permission. Otherwise its open transaction would hold its locks forever.
        """
        host = self._hosts.by_id.get(job.host_id)
        if host is None:
            raise NotFound(f"node {job.host_id} is no longer available")
        is_console = job.spec.has_tty and job.spec.labels.get(DATABASE_OPERATION_LABEL) == "console"
        async with host.client.attach(job.spec.id, replay_log=replay_logs) as upstream:
            try:
                close_code = await relay(client, upstream, transport_of(client).is_closing)
            except asyncio.CancelledError:
                if is_console:
                    await self._hang_up(app, job, upstream)
                raise
            may_continue = close_code == frames.CLOSE_SERVICE_RESTART and not is_console
            if close_code is not None and job.spec.has_stdin and not may_continue:
                await self._hang_up(app, job, upstream)

    async def _hang_up(self, app: App, job: Job, upstream: MessageSocket) -> None:
        with suppress(OSError):  # The signal may be stuck behind input that the job does not read.
            async with asyncio.timeout(_HANGUP_TIMEOUT_S):
                await upstream.send_bytes(frames.encode(frames.SignalFrame(signal.SIGHUP)))
        with suppress(ServiceError):  # The job may have just ended.
            await self.stop(app, job.spec.id)


def _without_build_cache(constraints: PlacementConstraints) -> PlacementConstraints:
    cache_name = f"{constraints.workload[0]}.{BUILD_CACHE_VOLUME}"
    other_volumes = {name: id for name, id in constraints.volume_hosts.items() if name != cache_name}
    return dataclasses.replace(constraints, volume_hosts=other_volumes)


def _shared_volumes(release: Release) -> tuple[VolumeMount, ...]:
    mounts = [mount for process in release.processes.values() for mount in process.volumes if not mount.is_exclusive]
    return tuple({mount.path: mount for mount in mounts}.values())
