"""Deploy a release with a rolling update: start new jobs, then stop old ones, and repeat.

One new job of a type starts alone. If there is room, several more start as soon as it is up. Workers are replaced last,
so that a release whose web jobs fail never runs a task, and their types proceed together if there is room.

The formations of the two releases record the progress, so another controller can resume a rollout. The first new job of
each type must run for a few seconds before any old job stops. If a new job exits or does not come up in time, the
deployment fails. The old release is then scaled back up before the new one is removed.

Singletons and types with a fixed port cannot overlap, so the old job stops before the new one starts. So does a job
for whose replacement no node has memory, unless it is the only one that serves a port.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from typing import Literal, Protocol

from controller.loops.rollouts.room import find_shortfall, has_room_for_copy
from controller.model.apps import DEFAULT_DEPLOY_TIMEOUT_S, is_system
from controller.model.deployments import Deployment
from controller.model.errors import ArtifactNotFound
from controller.model.jobs import FAILURE_CAUSES
from controller.model.log_excerpts import without_library_frames
from controller.model.names import USUAL_HTTP_PORTS, is_web
from controller.model.releases import Release, initial_counts
from controller.state.deployments import DeploymentStore
from controller.state.fleet import translate
from controller.state.fleet.diff import JobGroup
from controller.state.fleet.hosts import HostTracker, group_of
from controller.state.fleet.log_tail import mask_lines, read_tail
from controller.state.fleet.memory import MemoryShortfall, wait_for_memory
from controller.state.fleet.observed import fixed_ports
from controller.state.rehearsals import code_ids
from controller.state.store import ControllerStore, startable_artifacts
from discovery import clock
from discovery.types import Put
from discovery.wire.errors import Invalid, NotFound, Remedy, ServiceError, quote_log
from hostd.errors import InvalidSpec
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job

log = logging.getLogger(__name__)
MIN_UPTIME_S = 3.0
"""How long the first new job of a type must have been running before an old job is stopped. Its boot counts."""
MIN_SERVING_S = 1.0
"""How long that job must also have been up, however long it took to boot."""
SPARE_JOBS_MAX = 4
"""How many more jobs than desired a type runs if there is room. Each boots, and connects to its database."""
DRAIN_TIMEOUT_S = 2.0
"""How long a deployment waits for the last old job to end. Until then, the router may still send it requests."""
LAUNCH_TIMEOUT_S = 600.0
"""How long a node may download and unpack a job's layers before that time counts against the start timeout."""
MEMORY_TIMEOUT_S = 120.0
"""How long a new job waits for the memory of batch jobs. After that, hostd evicts them if it must."""
ROLLBACK_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.25
CANCELLATION_CHECK_INTERVAL_S = 1.0
PROGRESS_EVENTS_MAX = 2500
"""Enough to replace the most jobs that an app may have. A tenant can cause any number of changes in a rollout."""
LOG_TAIL_LINES, SHOWN_LOG_LINES = 200, 20
USUAL_PORT_GRACE_S, OTHER_PORT_GRACE_S = 4.0, 30.0
"""How long a web job may listen only on a port other than `PORT`. An unusual one may be for metrics."""
MOVED_PORT_GRACE_S = 10.0
"""The least such time for an app that has served before. The old release still answers, so a mistake costs more."""
LOOPBACK_GRACE_S = 15.0
"""How long it may serve only on loopback. A proxy in the same job may start after its backend."""
_STOP_OLD_JOB_FIRST = "stop the old job first on each deploy"


class RolloutFailed(ServiceError):
    """A step of a deployment failed. The deployment's record has no hint, so the message includes any advice."""

    code = "rollout_failed"


class SchedulerControl(Protocol):
    """What a rollout needs from the scheduler's memory. It is valid for one leader term, so it is not a record."""

    @property
    def waiting_reasons(self) -> Mapping[str, Mapping[JobGroup, str]]: ...
    def is_asleep(self, app_id: str, type: str) -> bool: ...
    def is_held(self, app_id: str) -> bool: ...
    def reset_backoff(self, group: JobGroup) -> None: ...
    def replacing(self, job: Job) -> AbstractContextManager[None]: ...


class Rollout:
    """The execution of one deployment."""

    def __init__(
        self, store: ControllerStore, hosts: HostTracker, scheduler: SchedulerControl, deployment: Deployment
    ) -> None:
        self._store = store
        self._deployments = DeploymentStore(store)
        self._hosts = hosts
        self._scheduler = scheduler
        self._deployment = deployment
        self._reported_job_states: set[tuple[str, str]] = set()
        self._stable_types: set[str] = set()
        self._first_seen_running_s: dict[str, float] = {}
        self._first_seen_port_s: dict[tuple[str, int], float] = {}
        self._first_seen_loopback_s: dict[str, float] = {}
        self._crashing_types: set[str] = set()
        self._global_types: dict[str, Mapping[str, str]] = {}
        self._start_timeouts_s: dict[str, float] = {}
        self._started_s = clock.monotonic_s()
        self._reported_wait_reasons: dict[str, str] = {}
        self._is_first_web = False
        self._has_new_code = False
        self._progress_event_count = 0
        self._next_cancellation_check_s = self._started_s + CANCELLATION_CHECK_INTERVAL_S

    async def run(self) -> None:
        """Roll out the new release, or roll back if that fails. Record the outcome before returning."""
        deployment = await self._deployments.get(self._deployment.id)
        if deployment.finished_at:
            return
        self._deployment = deployment
        new = await self._release(deployment.new_release_id)
        if new is None:
            await self._deployments.finish(deployment, error=RolloutFailed("the new release no longer exists"))
            return
        old = await self._release(deployment.old_release_id)
        if old:  # While an artifact is unreadable, the scheduler does not act, so the rollout must not time out.
            with suppress(ArtifactNotFound, Invalid):
                await startable_artifacts(self._store, old)
        await self._read_settings(new)
        self._is_first_web = "web" in initial_counts(new, old)
        self._has_new_code = bool(old and not new.rollback_to and code_ids(new) - code_ids(old))
        log.info("deployment %s: release v%d of app %s", deployment.id, new.number, deployment.app_id)
        self._crashing_types = set(filter(self._was_crashing, deployment.old_processes))
        try:
            await self._replace_all(new, old)
        except RolloutFailed as failure:
            await self._roll_back(failure, new, old)
            return
        await self._wait_ended(deployment.old_release_id, deployment.old_processes, DRAIN_TIMEOUT_S)
        await self._deployments.finish(deployment, release_id=deployment.new_release_id)

    async def _read_settings(self, new: Release) -> None:
        try:
            artifacts = await startable_artifacts(self._store, new)
        except (ArtifactNotFound, Invalid):  # No job can start, so the deployment will time out.
            artifacts = {}
        self._global_types = {type: process.tags for type, process in new.processes.items() if process.is_global}
        for type, process in new.processes.items():
            defaults = new.with_declared_check(type, translate.config_of(artifacts.get(type, ())))
            ports = translate.with_image_check(process, defaults).ports
            custom_timeouts_s = [port.check.start_timeout_s or 0.0 for port in ports]
            self._start_timeouts_s[type] = max([self._deployment.timeout_s, *custom_timeouts_s])

    async def _wait_ended(self, release_id: str, types: Collection[str], timeout_s: float) -> None:
        """Wait until all jobs of these types have ended, but no longer than `timeout_s`."""
        await self._hosts.notifier.wait_until(
            lambda: all(job.status in TERMINAL_JOB_STATUSES for type in types for job in self._jobs(release_id, type)),
            timeout_s,
        )

    async def _release(self, release_id: str) -> Release | None:
        if not release_id:
            return None
        try:
            return await self._store.release(self._deployment.app_id, release_id)
        except NotFound:
            return None

    def _was_crashing(self, type: str) -> bool:
        """Return whether the old jobs of a type are in a crash loop."""
        if self._scheduler.is_asleep(self._deployment.app_id, type):
            return False  # Its crashes are from an earlier time awake.
        jobs = self._jobs(self._deployment.old_release_id, type)
        crashes = [job for job in jobs if job.exit_status and not job.is_stop_requested]
        return len(crashes) > 1 and not any(
            _is_up(job) and clock.monotonic_s() - self._hosts.times(job).changed_s > MIN_UPTIME_S for job in jobs
        )

    # Rolling forward

    async def _replace_all(self, new: Release, old: Release | None) -> None:
        deployment = self._deployment
        has_room = old is not None and await has_room_for_copy(self._store, self._hosts, new, deployment.processes)

        async def replace_type(type: str) -> None:
            if type in self._crashing_types and old and old.artifact_ids_of(type) == new.artifact_ids_of(type):
                await self._replace_crashing_type(type)
            elif cannot_overlap(type, (new, old)):
                await self._replace_exclusively(type)
            elif not has_room and (shortfall := await self._wait_for_memory(type)):
                await self._replace_without_room(type, shortfall, (new, old))
            else:
                await self._replace_overlapping(type, spare_count=SPARE_JOBS_MAX if has_room else 1)

        types = sorted({*deployment.processes, *deployment.old_processes})
        workers = [type for type in types if deployment.old_processes.get(type) and _is_worker(type, (new, old))]
        steps = [[type] for type in types if type not in workers]
        steps += [workers] if has_room else [[type] for type in workers]
        for step in steps:
            # No type is cancelled, because its last write could then arrive after the rollback's.
            for error in await asyncio.gather(*map(replace_type, step), return_exceptions=True):
                if error:
                    raise error

    async def _wait_for_memory(self, type: str) -> MemoryShortfall | None:
        """Wait while batch jobs hold the memory for one more job of a type. Return the shortfall that remains."""
        deployment = self._deployment
        overlaps = deployment.old_processes.get(type) and deployment.processes.get(type)
        if not overlaps or is_system(await self._store.app(deployment.app_id)):
            return None
        return await wait_for_memory(
            lambda: find_shortfall(self._hosts, deployment.app_id, type),
            lambda reason: self._report_wait_reason(type, f"a build or backup is running; {reason}"),
            MEMORY_TIMEOUT_S,
        )

    async def _replace_without_room(
        self, type: str, shortfall: MemoryShortfall, releases: tuple[Release, Release | None]
    ) -> None:
        """Stop old jobs before new ones start.

        The only server of a type is never stopped first, so the app's old workers make room for its successor.
        That successor then starts regardless, because the estimate is too high for the fix of a leak.
        """
        deployment = self._deployment
        if deployment.old_processes[type] > 1 or _is_worker(type, releases):
            await self._report_wait_reason(type, f"an old job must stop first, because {shortfall.reason}")
            await self._replace_exclusively(type)
            return
        workers = [name for name, count in deployment.old_processes.items() if count and _is_worker(name, releases)]
        for worker in workers:
            await self._report_wait_reason(type, f"{worker} must stop first, because {shortfall.reason}")
            await self._set_count(deployment.old_release_id, worker, 0)
            await self._wait_down(deployment.old_release_id, worker, 0, must_end=True)
        await self._replace_overlapping(type, spare_count=1)

    async def _replace_crashing_type(self, type: str) -> None:
        """Replace a crashing type without waiting for it to come up, because a fix may take several config changes."""
        deployment = self._deployment
        await self._set_count(deployment.old_release_id, type, 0)
        await self._wait_down(deployment.old_release_id, type, 0, must_end=True)
        await self._set_count(deployment.new_release_id, type, deployment.processes.get(type, 0))

    async def _replace_exclusively(self, type: str) -> None:
        """Replace the jobs of one type one at a time, each after an old one has ended."""
        deployment = self._deployment
        target = deployment.processes.get(type, 0)
        while True:
            new_count = await self._count(deployment.new_release_id, type)
            old_count = await self._count(deployment.old_release_id, type)
            if new_count >= target and old_count == 0:
                break
            if old_count:
                await self._set_count(deployment.old_release_id, type, old_count - 1)
                await self._wait_down(deployment.old_release_id, type, old_count - 1, must_end=True)
            if new_count < target:
                await self._set_count(deployment.new_release_id, type, new_count + 1)
                await self._wait_up(deployment.new_release_id, type, new_count + 1)
        await self._wait_up(deployment.new_release_id, type, target)

    async def _replace_overlapping(self, type: str, *, spare_count: int) -> None:
        """Stop one old job for each new one that is up. In a resumed rollout, the finished steps change nothing."""
        new_id, target = self._deployment.new_release_id, self._deployment.processes.get(type, 0)
        replaced_count = 0
        await self._start_new(type, min(1, target))
        await self._wait_started(new_id, type, min(1, target))
        while replaced_count < target:
            await self._start_new(type, min(replaced_count + spare_count, target))
            await self._wait_up(new_id, type, replaced_count + 1)
            replaced_count = max(replaced_count + 1, min(sum(map(_is_up, self._jobs(new_id, type))), target))
            await self._report_jobs(new_id, type, "up")
            await self._stop_old(type, max(0, self._deployment.old_processes.get(type, 0) - replaced_count))
        await self._stop_old(type, 0)
        await self._wait_up(new_id, type, target)

    async def _start_new(self, type: str, count: int) -> None:
        if await self._count(self._deployment.new_release_id, type) < count:
            await self._set_count(self._deployment.new_release_id, type, count)

    async def _stop_old(self, type: str, remaining_count: int) -> None:
        if await self._count(self._deployment.old_release_id, type) > remaining_count:
            await self._set_count(self._deployment.old_release_id, type, remaining_count)
            await self._wait_down(self._deployment.old_release_id, type, remaining_count, must_end=False)

    async def _count(self, release_id: str, type: str) -> int:
        if not release_id:
            return 0
        return (await self._store.formation(self._deployment.app_id, release_id)).processes.get(type, 0)

    async def _set_count(self, release_id: str, type: str, count: int) -> None:
        await self._update_formation(release_id, lambda processes: {**processes, type: count})

    async def _update_formation(self, release_id: str, change: Callable[[dict[str, int]], dict[str, int]]) -> None:
        await self._store.set_formation(self._deployment.app_id, release_id, change, deployment_id=self._deployment.id)

    def _jobs(self, release_id: str, type: str) -> list[Job]:
        group = JobGroup(self._deployment.app_id, release_id, type)
        return [job for job in self._hosts.jobs_of(group.app_id) if group_of(job) == group]

    def _is_healthy(self, release_id: str, type: str, count: int) -> bool:
        if count and type in self._global_types and release_id == self._deployment.new_release_id:
            count = len(self._hosts.fleet.with_tags(self._global_types[type], only_reachable=True))
        return sum(map(_is_up, self._jobs(release_id, type))) >= count and self._first_failure(release_id, type) is None

    async def _wait_up(self, release_id: str, type: str, count: int) -> None:
        """Like `_wait_started`, and also wait until the first job is stable."""
        await self._wait_started(release_id, type, count)
        # A job without a port is up as soon as it starts, which does not show that it works.
        is_unchecked = any(not job.spec.ports for job in self._jobs(release_id, type))
        if count and type not in self._stable_types and (is_unchecked or self._deployment.old_processes.get(type)):
            remaining_s = max(MIN_UPTIME_S - self._shortest_uptime_s(release_id, type), MIN_SERVING_S)
            if await self._hosts.notifier.wait_until(
                lambda: not self._is_healthy(release_id, type, count), remaining_s
            ):
                await self._wait_up(release_id, type, count)
            self._stable_types.add(type)

    async def _wait_started(self, release_id: str, type: str, count: int) -> None:
        """Wait until `count` jobs are up, or one per node for a global type.

        Raises `RolloutFailed` if a job ends or the start timeout expires.
        """
        timeout_s = self._start_timeouts_s.get(type, self._deployment.timeout_s)
        deadline_s, launch_deadline_s = clock.monotonic_s() + timeout_s, clock.monotonic_s() + LAUNCH_TIMEOUT_S
        while not self._is_healthy(release_id, type, count):
            self._note_running_jobs(release_id, type)
            if self._launching_job(release_id, type):
                deadline_s = min(clock.monotonic_s(), launch_deadline_s) + timeout_s
            if not any(job.status == "running" and not _is_up(job) for job in self._jobs(release_id, type)):
                # The next job may need the port, the volume or the memory of a job that is still stopping.
                deadline_s = max(deadline_s, min(clock.monotonic_s(), self._stop_deadline_s()) + timeout_s)
            if (failed_job := self._first_failure(release_id, type)) is not None:
                raise await self._job_failure(failed_job)
            if clock.monotonic_s() >= deadline_s:
                raise await self._timeout_failure(release_id, type)
            await self._check_cancellation()
            if type == "web":
                await self._check_listeners(release_id, is_timeout_raised=timeout_s > DEFAULT_DEPLOY_TIMEOUT_S)
            await self._report_waiting(release_id, type)
            await self._hosts.notifier.wait(self._hosts.notifier.version, POLL_INTERVAL_S)
        await self._report_jobs(release_id, type, "up")

    async def _check_cancellation(self) -> None:
        """Raise `RolloutFailed` if the deployment has been cancelled. Its record is read once a second at most."""
        if clock.monotonic_s() < self._next_cancellation_check_s:
            return
        self._next_cancellation_check_s = clock.monotonic_s() + CANCELLATION_CHECK_INTERVAL_S
        if (await self._deployments.get(self._deployment.id)).is_cancelled:
            raise RolloutFailed("its change was stopped")

    def _stop_deadline_s(self) -> float:
        """Return by when the nodes will have ended the app's stopping jobs, on the monotonic clock."""
        jobs = [job for job in self._hosts.jobs_of(self._deployment.app_id) if job.status == "stopping"]
        return max((self._hosts.times(job).changed_s + job.spec.stop_duration_max_s for job in jobs), default=-math.inf)

    async def _check_listeners(self, release_id: str, *, is_timeout_raised: bool) -> None:
        """Raise `RolloutFailed` before the timeout if a web job listens in the wrong place.

        Only new code can have moved its port. A raised timeout says that the app may still open `PORT`.
        """
        if self._is_first_web or (self._has_new_code and not is_timeout_raised):
            self._check_port(release_id)
        if self._is_first_web and not is_timeout_raised:
            await self._check_loopback(release_id)

    def _check_port(self, release_id: str) -> None:
        """Raise `RolloutFailed` if a web job ignores `PORT`. The deploy then starts it again with the job's port."""
        for job in self._jobs(release_id, "web"):
            app_jobs = self._hosts.jobs_of(self._deployment.app_id)
            port = translate.port_to_adopt(job, app_jobs, is_first_web=self._is_first_web)
            if not port or translate.state_of(job) != "starting":
                continue
            since_s = self._first_seen_port_s.setdefault((job.spec.id, port), clock.monotonic_s())
            grace_s = USUAL_PORT_GRACE_S if port in USUAL_HTTP_PORTS else OTHER_PORT_GRACE_S
            if not self._is_first_web:
                grace_s = max(grace_s, MOVED_PORT_GRACE_S)
            if clock.monotonic_s() - since_s >= grace_s:
                raise RolloutFailed(f"web job {job.spec.id} listens on port {port} instead of $PORT")

    async def _check_loopback(self, release_id: str) -> None:
        """Raise `RolloutFailed` if a web job has served only on loopback for `LOOPBACK_GRACE_S`."""
        for job in self._jobs(release_id, "web"):
            http_ports = USUAL_HTTP_PORTS.union(job.ports, (port.target for port in job.spec.ports))
            is_local = translate.state_of(job) == "starting" and http_ports.intersection(job.loopback_ports or ())
            if not is_local or job.spec.volumes:  # Many images initialize their data through a server on loopback.
                self._first_seen_loopback_s.pop(job.spec.id, None)
                continue
            since_s = self._first_seen_loopback_s.setdefault(job.spec.id, clock.monotonic_s())
            if clock.monotonic_s() - since_s >= LOOPBACK_GRACE_S:
                reason = (
                    f"web job {job.spec.id} has listened only on localhost for {LOOPBACK_GRACE_S:g} s "
                    "(if it opens $PORT later: flynn deployment timeout 300)"
                )
                remedy = await self._remedy("wait longer for $PORT to open", "deployment timeout 300")
                raise await self._failure_with_log(job, reason, remedies=[remedy])

    def _note_running_jobs(self, release_id: str, type: str) -> None:
        for job in self._jobs(release_id, type):
            if job.status == "running":  # `Job.started_at` is from another clock, and includes the layers' download.
                self._first_seen_running_s.setdefault(job.spec.id, clock.monotonic_s())

    def _shortest_uptime_s(self, release_id: str, type: str) -> float:
        """Return for how long this rollout has seen the newest of the healthy jobs running."""
        now_s, jobs = clock.monotonic_s(), filter(_is_up, self._jobs(release_id, type))
        return min((now_s - self._first_seen_running_s.get(job.spec.id, now_s) for job in jobs), default=0.0)

    def _launching_job(self, release_id: str, type: str) -> Job | None:
        """Return a job that its node is still preparing, so that its process does not exist yet.

        hostd publishes no event for `starting`, so such a job usually still appears as `pending`.
        """
        return next((job for job in self._jobs(release_id, type) if job.status in ("pending", "starting")), None)

    def _first_failure(self, release_id: str, type: str) -> Job | None:
        """Return the first job that has ended unexpectedly during the rollout and so fails the deployment.

        A job that failed to start, was lost with its node, or ended on an unhealthy node is retried elsewhere. It fails
        the deployment only once a second job has ended on the same node.
        """
        ended_jobs = [
            job
            for job in self._jobs(release_id, type)
            if job.status in TERMINAL_JOB_STATUSES
            and self._has_changed_during_rollout(job)
            and not (job.is_stop_requested or self._hosts.was_stop_requested(job.spec.id))
        ]
        failed_hosts: set[str] = set()
        for job in sorted(ended_jobs, key=lambda job: self._hosts.times(job).changed_s):
            host = self._hosts.fleet.hosts.get(job.host_id)
            is_node_fault = job.status == "failed" or job.end_reason == "lost" or (host and host.info.is_unhealthy)
            if job.host_id in failed_hosts or not is_node_fault or len(self._hosts.by_id) == 1:
                return job
            failed_hosts.add(job.host_id)
        return None

    def _has_changed_during_rollout(self, job: Job) -> bool:
        """Return whether this controller saw the job change since the rollout began."""
        times = self._hosts.times(job)
        return times.is_change_observed and times.changed_s >= self._started_s

    async def _report_waiting(self, release_id: str, type: str) -> None:
        """Record why the next job cannot be placed, whenever the reason changes."""
        group = JobGroup(self._deployment.app_id, release_id, type)
        reason = self._scheduler.waiting_reasons.get(group.app_id, {}).get(group, "")
        if reason and reason != self._reported_wait_reasons.get(type):
            await self._report_wait_reason(type, reason)
        self._reported_wait_reasons[type] = reason

    async def _report_wait_reason(self, type: str, reason: str) -> None:
        event = self._deployments.event(self._deployment, "running", job_type=type, wait_reason=reason)
        await self._report_progress([event])

    async def _wait_down(self, release_id: str, type: str, count: int, *, must_end: bool) -> None:
        """Wait until at most `count` jobs remain. Stopping jobs count as remaining only if `must_end` is set."""

        def remaining_count() -> int:
            return sum(
                job.status not in TERMINAL_JOB_STATUSES and (must_end or job.status != "stopping")
                for job in self._jobs(release_id, type)
            )

        stop_s = max((job.spec.stop_duration_max_s for job in self._jobs(release_id, type) if must_end), default=0.0)
        timeout_s = self._deployment.timeout_s + stop_s
        if not await self._hosts.notifier.wait_until(lambda: remaining_count() <= count, timeout_s):
            raise RolloutFailed(f"an old {type} job did not stop within {timeout_s:g} s")
        await self._report_jobs(release_id, type, "down")

    # Rolling back

    async def _roll_back(self, failure: RolloutFailed, new: Release, old: Release | None) -> None:
        """Restore the old release, remove the new one, and record the reason."""
        deployment = self._deployment
        reason = deployment.with_failure(failure).failure_reason
        log.warning("deployment %s failed: %s", deployment.id, reason)
        event = self._deployments.event(deployment, "running", error=failure.message, reason=reason)
        await self._deployments.add_events(deployment, [event])
        exclusive_types = [t for t in new.processes if cannot_overlap(t, (new, old))]
        for type in exclusive_types:
            await self._set_count(deployment.new_release_id, type, 0)
            await self._wait_ended(deployment.new_release_id, [type], ROLLBACK_TIMEOUT_S)
        if deployment.old_release_id:
            await self._update_formation(
                deployment.old_release_id, lambda processes: {**processes, **deployment.old_processes}
            )
            await self._hosts.notifier.wait_until(self._is_old_release_up, ROLLBACK_TIMEOUT_S)
        await self._update_formation(deployment.new_release_id, lambda _: {})
        await self._deployments.finish(deployment, error=failure)

    def _is_old_release_up(self) -> bool:
        deployment = self._deployment
        return all(
            sum(map(_is_up, self._jobs(deployment.old_release_id, type))) >= count
            for type, count in deployment.old_processes.items()
            if type not in self._crashing_types and not self._scheduler.is_asleep(deployment.app_id, type)
        )

    # Reporting

    async def _report_jobs(self, release_id: str, type: str, state: Literal["up", "down"]) -> None:
        """Record an event for each job that came up or was asked to stop since the last call."""

        def has_reached_state(job: Job) -> bool:
            if state == "up":
                return _is_up(job) and self._has_changed_during_rollout(job)
            ended_earlier = job.status in TERMINAL_JOB_STATUSES and not self._has_changed_during_rollout(job)
            return self._hosts.was_stop_requested(job.spec.id) and not ended_earlier

        ids = [job.spec.id for job in self._jobs(release_id, type) if has_reached_state(job)]
        unreported_ids = [id for id in ids if (id, state) not in self._reported_job_states]
        self._reported_job_states |= {(id, state) for id in unreported_ids}
        events = [
            self._deployments.event(self._deployment, "running", job_type=type, job_id=id, job_state=state)
            for id in unreported_ids
        ]
        await self._report_progress(events)

    async def _report_progress(self, events: list[Put]) -> None:
        if events := events[: PROGRESS_EVENTS_MAX - self._progress_event_count]:
            self._progress_event_count += len(events)
            await self._deployments.add_events(self._deployment, events)

    async def _job_failure(self, job: Job) -> RolloutFailed:
        """Describe how a new job ended, including the tail of its log."""
        type = job.spec.labels.get("type", "")
        if job.error is not None and job.end_reason == "evicted":
            reason = f"{type} job {job.spec.id} was {job.error.message}"
            if not self._deployment.old_processes.get(type):
                return RolloutFailed(reason)
            advice = f"If the node has no room for two, {_STOP_OLD_JOB_FIRST}: flynn scale {type}=singleton"
            remedy = await self._remedy(_STOP_OLD_JOB_FIRST, f"scale {type}=singleton")
            return RolloutFailed(f"{reason}\n{advice}", reason=reason, remedies=[remedy])
        if job.error is not None:  # The app has not run, so it cannot have met a lock of the old job.
            reason = f"{type} job {job.spec.id} could not start: {job.error.message} (node {job.host_id})"
            has_advice = job.error.code == InvalidSpec.code and job.error.hint  # Other hints are for a node's operator.
            return await self._failure_with_log(job, reason, f"\n{job.error.hint}" if has_advice else "")
        if job.end_reason in FAILURE_CAUSES:
            outcome = FAILURE_CAUSES[job.end_reason]
        elif job.exit_status is None:
            outcome = "ended with an unknown status"
        else:
            outcome = f"ended with status {job.exit_status} after {max(0, job.ended_at - job.started_at):.1f} s"
        return await self._start_failure(job, f"{type} job {job.spec.id} {outcome}")

    async def _start_failure(self, job: Job, reason: str) -> RolloutFailed:
        """Quote a failed job's log, and add advice if it shared a volume with an old job, which may hold a lock."""
        type, volumes = job.spec.labels.get("type", ""), {mount.name for mount in job.spec.volumes}
        old_group = JobGroup(self._deployment.app_id, self._deployment.old_release_id, type)
        old_jobs = [
            old_job
            for old_job in self._hosts.jobs_of(old_group.app_id)
            if group_of(old_job) == old_group and _is_up(old_job)
        ]
        is_shared = any(mount.name in volumes for old_job in old_jobs for mount in old_job.spec.volumes)
        if not is_shared or job.end_reason == "oom":
            return await self._failure_with_log(job, reason)
        advice = (
            "\nThe old job was still using the same volume. "
            f"If the app locks its files, {_STOP_OLD_JOB_FIRST}: flynn scale {type}=singleton"
        )
        remedy = await self._remedy(_STOP_OLD_JOB_FIRST, f"scale {type}=singleton")
        return await self._failure_with_log(job, reason, advice, remedies=[remedy])

    async def _remedy(self, purpose: str, arguments: str) -> Remedy:
        """Return a remedy that runs `flynn` with these arguments for the app."""
        app = await self._store.app(self._deployment.app_id)
        return Remedy(purpose=purpose, command=f"flynn -a {app.name} {arguments}")

    async def _failure_with_log(
        self, job: Job, reason: str, advice: str = "", *, remedies: Iterable[Remedy] = ()
    ) -> RolloutFailed:
        excerpt = without_library_frames(await read_tail(self._hosts, job, LOG_TAIL_LINES))
        lines = await mask_lines(self._store, job, excerpt[-SHOWN_LOG_LINES:])
        if not lines:
            reason += "; it wrote no output"
        return RolloutFailed(reason + quote_log(lines) + advice, reason=reason, log=lines, remedies=remedies)

    async def _timeout_failure(self, release_id: str, type: str) -> RolloutFailed:
        timeout_s = self._start_timeouts_s.get(type, self._deployment.timeout_s)
        group = JobGroup(self._deployment.app_id, release_id, type)
        if reason := self._scheduler.waiting_reasons.get(group.app_id, {}).get(group):
            return RolloutFailed(f"no {type} job could start within {timeout_s:g} s: {reason}")
        if job := self._launching_job(release_id, type):
            return RolloutFailed(
                f"node {job.host_id} did not finish preparing {type} job {job.spec.id}, so the app never ran; "
                "check the node's disk and network with `hostd doctor`"
            )
        starting_jobs = [job for job in self._jobs(release_id, type) if translate.state_of(job) == "starting"]
        expectation = "answer on $PORT" if is_web(type) else "come up"
        if starting_jobs and any(port.check.kind == "command" for port in starting_jobs[0].spec.ports):
            expectation = "pass its health check"
        problem = f"did not {expectation} within {timeout_s:g} s"
        if not starting_jobs:
            return RolloutFailed(f"a new {type} job {problem}")
        job = starting_jobs[0]
        return await self._start_failure(job, f"{type} job {job.spec.id} {problem}")


def cannot_overlap(type: str, releases: Iterable[Release | None]) -> bool:
    """Return whether an old and a new job of this type cannot run at the same time."""
    return any(
        fixed_ports(process.ports) or process.is_singleton
        for release in releases
        if release is not None and (process := release.processes.get(type)) is not None
    )


def _is_worker(type: str, releases: Iterable[Release | None]) -> bool:
    """Return whether a type has no port, so that no other type can need it to start."""
    processes = [release.processes[type] for release in releases if release and type in release.processes]
    return not is_web(type) and not any(process.ports for process in processes)


def _is_up(job: Job) -> bool:
    return translate.state_of(job) == "up"
