"""The scheduler's reconciliation loop, which runs in the controller leader.

Changed apps are reconciled immediately, and all apps every `RESYNC_INTERVAL_S`. The decisions are pure functions in
`diff`, `placement` and `backoff`. This module holds the state between passes: unconfirmed starts, waiting groups and
crash histories. Each start and stop is a separate task, so a slow host does not delay the others.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from controller.errors import VolumeUnavailable
from controller.scheduler import backoff, translate
from controller.scheduler.backoff import CrashHistory
from controller.scheduler.desired import DesiredState
from controller.scheduler.diff import JobGroup, ObservedJob, ReconcilePlan, StartAction, StopAction, diff
from controller.scheduler.gc import AgeTracker, GarbageCollector
from controller.scheduler.hosts import HostTracker, group_of
from controller.scheduler.observed import Workload, claim_of, workload_of
from controller.scheduler.placement import (
    PlacementConstraints,
    explain_unplaceable,
    improves_balance,
    is_last_resort,
    job_to_spread,
    place,
)
from controller.scheduler.ports import PortReservations
from controller.scheduler.volume_manager import VolumeManager
from controller.scheduler.volumes import AppVolumes, volume_hosts_of
from controller.state import ownership, validation
from controller.state.store import ControllerStore, event_put, outcome_put
from controller.types import APPLIANCE_META_KEY, App, Artifact, ProcessType, Release, is_web
from discovery.kit.supervisor import supervise
from discovery.types import Put
from discovery.wire import clock
from discovery.wire.errors import NotFound, ServiceError
from hostd.client import NodeRecords
from hostd.errors import HostFull, StaleLeader
from hostd.types import TERMINAL_JOB_STATUSES, Job, JobSpec
from router.client import Routes

log = logging.getLogger(__name__)
RESYNC_INTERVAL_S = 10.0
SWEEP_INTERVAL_S = 60.0
UNKNOWN_HOST_TIMEOUT_S = 30.0
SELF_RESTART_TIMEOUT_S = 15.0
"""How long hostd has to restart a job with `restart="always"` before the scheduler replaces it."""
START_ATTEMPTS_MAX = 4
STOP_TIMEOUT_S = 10.0
"""How long a host may take to acknowledge a stop request."""
RETRY_DELAY_S = 1.0
STABLE_AFTER_S = 30.0
"""How long jobs and hosts must have been present before they take part in spreading or rebalancing."""
REBALANCE_INTERVAL_S = 3.0
"""The pause between two moves that balance the load across apps."""
MOVE_TIMEOUT_S = 120.0
MOVE_COOLDOWN_S = 600.0
"""How long a workload is exempt from rebalancing after a move, whether or not the move succeeded."""
EVENT_BATCH_MAX = 50
EVENT_QUEUE_MAX = 2000


class JobTemplate(NamedTuple):
    """The records from which the job specs of a group are built."""

    app: App
    release: Release
    artifacts: Sequence[Artifact]
    process: ProcessType


class Scheduler:
    """Start and stop jobs until the observed state matches the desired state."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, routes: Routes) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._fleet = hosts.fleet
        self._routes = routes
        self._gc = GarbageCollector(store, desired, hosts)
        self._volumes = AppVolumes(store, hosts)
        self._ports = PortReservations(store.raw)
        self._new_volume_hosts: dict[str, str] = {}
        """The hosts chosen for volumes that are being created, so that all jobs of a volume go to the same one."""
        self._crashes: defaultdict[str, dict[JobGroup, CrashHistory]] = defaultdict(dict)
        self._tasks = asyncio.TaskGroup()
        self._start_tasks: dict[str, asyncio.Task[None]] = {}
        self._stopping_job_ids: set[str] = set()
        self._moving_job_ids: set[str] = set()
        self._replaced_job_ids: set[str] = set()
        self._last_rebalance: tuple[str, float] = ("", 0.0)
        """The ID of the job that was last chosen for rebalancing, and the monotonic time of that choice."""
        self._next_rebalance_s = 0.0
        self._last_move_s: dict[Workload, float] = {}
        self._usable_host_ages = AgeTracker()
        self._orphan_route_ages = AgeTracker()
        self._next_reconcile_s: dict[str, float] = {}
        """By app ID, the monotonic time at which to reconcile the app even if nothing changes."""
        self._next_resync_s = 0.0
        self._tags_if_global: dict[JobGroup, Mapping[str, str] | None] = {}
        self._global_apps: set[str] = set()
        self._tcp_services: frozenset[str] | None = None
        """The services that TCP routes point to, cached for one pass."""
        self._events: asyncio.Queue[Put] = asyncio.Queue(EVENT_QUEUE_MAX)
        self.waiting_reasons: dict[str, dict[JobGroup, str]] = {}
        """By app ID, the groups that lack jobs because no host is eligible, with the reason."""
        self._published_waiting: dict[str, dict[str, str]] | None = None

    async def run(self) -> None:
        """Schedule until cancelled."""
        for job in self._hosts.jobs():
            self._record_exit(None, job)
        self._desired.subscribe(self._fleet.changed_app_ids.add)
        try:
            async with supervise() as supervisor, self._tasks as group:
                self._hosts.subscribe_jobs(supervisor, self._job_changed)
                group.create_task(self._relay_desired_changes(), name="scheduler relay")
                group.create_task(self._reconcile_loop(), name="scheduler reconcile")
                group.create_task(self._write_events(), name="scheduler events")
                group.create_task(self._sweep_loop(), name="scheduler sweeps")
                group.create_task(self._gc.run(), name="garbage collection")
                group.create_task(VolumeManager(self._store, self._desired, self._hosts).run(), name="volumes")
        finally:
            self._hosts.drop_unconfirmed_jobs()  # a later term must not wait for this term's requests

    def crash_history(self, group: JobGroup) -> CrashHistory:
        """Return a group's crashes since it was last scaled up or woken."""
        return self._crashes.get(group.app_id, {}).get(group, CrashHistory())

    def reset_backoff(self, group: JobGroup) -> None:
        """Forget a group's crashes, so that its missing jobs start immediately."""
        self._crashes.get(group.app_id, {}).pop(group, None)
        self._reconcile_now(group.app_id)

    @contextmanager
    def replacing(self, job: Job) -> Iterator[None]:
        """Neither count nor stop a job during the block, so that a replacement starts beside it.

        If the job is still up afterwards, the replacement is surplus and is stopped.
        """
        self._replaced_job_ids.add(job.spec.id)
        self._reconcile_now(group_of(job).app_id)
        try:
            yield
        finally:
            self._replaced_job_ids.discard(job.spec.id)
            self._reconcile_now(group_of(job).app_id)

    def _reconcile_now(self, app_id: str) -> None:
        self._requeue(app_id, 0.0)
        self._hosts.notifier.notify()

    def is_asleep(self, app_id: str, type: str) -> bool:
        """Return whether a process type is stopped because its app is asleep."""
        return is_web(type) and app_id in self._desired.asleep_app_ids

    async def _reconcile_loop(self) -> None:
        while True:
            version = self._hosts.notifier.version
            try:
                delay_s = await self.reconcile()
            except ServiceError as error:
                log.warning("reconciliation was interrupted: %s", error.message)
                self._next_resync_s, delay_s = 0.0, RETRY_DELAY_S
            except Exception:
                log.exception("reconciliation failed")
                self._next_resync_s, delay_s = 0.0, RESYNC_INTERVAL_S
            await self._hosts.notifier.wait(version, delay_s)

    async def _relay_desired_changes(self) -> None:
        """Forward changes of the desired state to the notifier that the loop waits on."""
        while True:
            await self._desired.notifier.wait(self._desired.notifier.version, RESYNC_INTERVAL_S)
            self._hosts.notifier.notify()

    # Reconciliation

    async def reconcile(self) -> float:
        """Reconcile the apps that are due. Return the seconds until the next timer expires."""
        if not self._desired.is_current or not self._hosts.have_all_hosts_reported(UNKNOWN_HOST_TIMEOUT_S):
            return RETRY_DELAY_S
        now_s = clock.monotonic_s()
        self._tcp_services = None
        if now_s >= self._next_rebalance_s:
            await self._rebalance(now_s)
        for app_id in self._due_apps(now_s):
            await self._reconcile_app(app_id, now_s)
        waiting = {
            app_id: {group.type: reason for group, reason in reasons.items()}
            for app_id, reasons in self.waiting_reasons.items()
        }
        if waiting != self._published_waiting:
            await self._store.set_waiting_reasons(waiting)
            self._published_waiting = waiting
        return max(
            0.05,
            min([self._next_resync_s, self._next_rebalance_s, *self._next_reconcile_s.values()]) - clock.monotonic_s(),
        )

    def _due_apps(self, now_s: float) -> list[str]:
        """Return the apps to reconcile: changed apps, waiting apps if there is new capacity, and periodically all."""
        fleet, desired = self._fleet, self._desired
        due_app_ids = fleet.changed_app_ids | {id for id, due_s in self._next_reconcile_s.items() if due_s <= now_s}
        if fleet.has_new_capacity:
            due_app_ids |= self.waiting_reasons.keys() | self._global_apps
        if now_s >= self._next_resync_s:
            self._next_resync_s = now_s + RESYNC_INTERVAL_S
            self._moving_job_ids &= fleet.jobs.keys()
            due_app_ids |= desired.running_app_ids | desired.deleted_apps.keys() | fleet.app_ids()
            due_app_ids |= self.waiting_reasons.keys()
        fleet.changed_app_ids.clear()
        fleet.has_new_capacity = False
        return sorted(due_app_ids)

    async def _reconcile_app(self, app_id: str, now_s: float) -> None:
        """Start and stop the jobs of one app to match its desired state."""
        self._next_reconcile_s.pop(app_id, None)
        if self._desired.is_held(app_id):
            return
        counts = self._desired.counts(app_id)
        backing_off = await self._groups_backing_off(app_id, counts, now_s)
        global_hosts = await self._global_hosts(counts)

        def make_plan() -> ReconcilePlan:
            is_deleted = app_id in self._desired.deleted_apps or app_id in self._desired.trashed_apps
            jobs, deleted_apps = self._fleet.jobs_of(app_id), [app_id] if is_deleted else []
            evicted = self._fleet.evicted_job_ids(jobs) | self._moving_job_ids
            return diff(
                counts,
                [job for job in jobs if job.id not in self._replaced_job_ids or app_id in deleted_apps],
                deleted_apps=deleted_apps,
                backing_off=backing_off,
                evicted=evicted,
                global_hosts=global_hosts,
            )

        plan = make_plan()
        if plan.starts:
            templates = {start.group: await self._load_template(start.group) for start in plan.starts}
            # Jobs may have changed during the await. There is no further await until all starts are issued.
            plan = make_plan()
            self._place_all(app_id, [(start, templates.get(start.group)) for start in plan.starts])
        else:
            self.waiting_reasons.pop(app_id, None)
            if not plan.missing and not plan.stops:
                await self._spread(app_id, counts.keys() - global_hosts.keys(), now_s)
        for stop in plan.stops:
            self._request_stop(stop)
        if retry_times_s := [retry_s for group, retry_s in backing_off.items() if group in plan.missing]:
            self._requeue(app_id, min(retry_times_s))

    async def _spread(self, app_id: str, groups: Collection[JobGroup], now_s: float) -> None:
        """Move one job of each group if a host has far fewer of them, for example after recovering from an outage."""
        is_deploying = any(deployment.app_id == app_id for deployment in self._desired.active_deployments())
        if is_deploying or len({group.release_id for group in groups}) != 1:
            return  # a deployment is in progress
        jobs_of: defaultdict[JobGroup, list[ObservedJob]] = defaultdict(list)
        for job in self._fleet.jobs_of(app_id):
            jobs_of[job.group].append(job)
        for group in groups:
            jobs = jobs_of[group]
            is_steady = all(job.state == "up" and now_s - job.created_at > STABLE_AFTER_S for job in jobs)
            if not is_steady or any(job.is_singleton or job.claim.is_pinned for job in jobs):
                continue
            process = await self._process_type(group)
            constraints = constraints_of(group, process, {}, self._hosts) if process else None
            if constraints and (candidate := job_to_spread(jobs, constraints, self._fleet.hosts_by_load())):
                log.info("moving %s from %s to a node with fewer jobs of its type", candidate.id, candidate.host_id)
                self._moving_job_ids.add(candidate.id)
                self._requeue(app_id, now_s)

    async def _rebalance(self, now_s: float) -> None:
        """Move one job of any app to a much less loaded host. The job stops once its replacement is up."""
        fleet = self._fleet
        usable_host_ids = [
            host.id
            for host in fleet.hosts.values()
            if host.info.is_reachable and not host.info.is_unhealthy and not host.info.is_draining
        ]
        stable_hosts = self._usable_host_ages.older_than(STABLE_AFTER_S, usable_host_ids)  # excludes flapping nodes
        self._next_rebalance_s = now_s + REBALANCE_INTERVAL_S
        if (moved_job := fleet.jobs.get(self._last_rebalance[0])) and moved_job.id in self._moving_job_ids:
            if now_s - self._last_rebalance[1] > MOVE_TIMEOUT_S:
                self._moving_job_ids.discard(moved_job.id)  # its replacement did not come up and is now surplus
                self._requeue(moved_job.group.app_id, now_s)
            return
        self._last_move_s = {
            workload: time_s for workload, time_s in self._last_move_s.items() if now_s - time_s < MOVE_COOLDOWN_S
        }
        if len(stable_hosts) > 1 and (job := await self._job_to_rebalance(stable_hosts, now_s)):
            log.info("moving %s from %s to a less loaded node", job.id, job.host_id)
            self._moving_job_ids.add(job.id)
            self._last_rebalance, self._last_move_s[workload_of(job.group)] = (job.id, now_s), now_s
            self._requeue(job.group.app_id, now_s)
        else:
            self._next_rebalance_s = now_s + RESYNC_INTERVAL_S

    async def _job_to_rebalance(self, stable_hosts: Collection[str], now_s: float) -> ObservedJob | None:
        fleet, load = self._fleet, Counter[str]()
        jobs = [job for job in fleet.jobs.values() if job.group.type and job.state != "stopping"]
        for job in jobs:
            load[job.host_id] += job.claim.cpu_weight
        load_per_cpu = {id: load[id] / fleet.hosts[id].info.cpus for id in stable_hosts}
        lowest_load = min(load_per_cpu.values())
        busy_apps = {deployment.app_id for deployment in self._desired.active_deployments()}
        busy_apps |= {job.group.app_id for job in jobs if job.state != "up" or now_s - job.created_at < STABLE_AFTER_S}
        for job in sorted(jobs, key=lambda job: (-load_per_cpu.get(job.host_id, 0), job.id)):
            if load_per_cpu.get(job.host_id, 0) <= lowest_load:
                break
            is_unmovable = job.is_singleton or job.claim.is_pinned or workload_of(job.group) in self._last_move_s
            process = None if is_unmovable or job.group.app_id in busy_apps else await self._process_type(job.group)
            if process is None or process.is_global or job.id not in fleet.jobs:
                continue
            constraints = constraints_of(job.group, process, {}, self._hosts)
            target = fleet.hosts.get(place(constraints, fleet.hosts_by_load()) or "")
            is_eligible = target is not None and target.id in stable_hosts and not is_last_resort(constraints, target)
            if target and is_eligible and improves_balance(job, fleet.hosts[job.host_id], target, load):
                return job
        return None

    def _requeue(self, app_id: str, due_s: float) -> None:
        self._next_reconcile_s[app_id] = min(due_s, self._next_reconcile_s.get(app_id, due_s))

    async def _groups_backing_off(
        self, app_id: str, counts: Mapping[JobGroup, int], now_s: float
    ) -> dict[JobGroup, float]:
        """Return the groups of an app that must not start a job yet, each with its earliest start time."""
        crashes = self._crashes.get(app_id, {})
        for group in [group for group in crashes if group not in counts]:
            del crashes[group]
        backing_off: dict[JobGroup, float] = {}
        for group, history in crashes.items():
            next_start_s = backoff.next_start_s(history, counts[group])
            process = await self._process_type(group)
            if process is not None and process.restart == "always":
                next_start_s = max(next_start_s, history.last_exit_s + SELF_RESTART_TIMEOUT_S)
            if next_start_s > now_s:
                backing_off[group] = next_start_s
        return backing_off

    async def _process_type(self, group: JobGroup) -> ProcessType | None:
        try:
            return (await self._store.release(group.app_id, group.release_id)).processes.get(group.type)
        except NotFound:
            return None

    async def _global_hosts(self, counts: Mapping[JobGroup, int]) -> dict[JobGroup, list[str]]:
        """Return the global groups, each with the IDs of the hosts that must run it."""
        hosts_by_group = {}
        for group in counts:
            if group not in self._tags_if_global:  # releases are immutable
                process = await self._process_type(group)
                self._tags_if_global[group] = process.tags if process is not None and process.is_global else None
            if (tags := self._tags_if_global[group]) is not None:
                self._global_apps.add(group.app_id)
                hosts_by_group[group] = self._fleet.with_tags(tags)
        return hosts_by_group

    # Starting and stopping jobs

    async def _load_template(self, group: JobGroup) -> JobTemplate | None:
        """Load a group's job template. Return `None` if the app, release, process type or an artifact is missing."""
        if self._tcp_services is None:
            self._tcp_services = frozenset(route.service for route in await self._routes.list(kind="tcp"))
        try:
            release = await self._store.release(group.app_id, group.release_id)
            artifacts = await self._store.artifacts(release.artifact_ids)
            release = translate.with_resource_env(release, self._desired.resource_env.get(group.app_id, {}))
            return JobTemplate(self._desired.app_of(group), release, artifacts, release.processes[group.type])
        except (KeyError, NotFound) as error:
            log.error("cannot start %s: %s", "/".join(group), error)
            return None

    def _place_all(self, app_id: str, starts: list[tuple[StartAction, JobTemplate | None]]) -> None:
        """Start an app's missing jobs, and record the reason for each group that has to wait."""
        waiting = {
            start.group: reason for start, template in starts if template and (reason := self._place(start, template))
        }
        for group, reason in waiting.items():
            if group not in self.waiting_reasons.get(app_id, ()):
                log.warning("%s is waiting: %s", "/".join(group), reason)
        self.waiting_reasons.pop(app_id, None)
        if waiting:
            self.waiting_reasons[app_id] = waiting

    def _place(self, start: StartAction, template: JobTemplate) -> str:
        """Choose a host for each missing job and start it. Return why a job has to wait, or an empty string."""
        group, fleet, process = start.group, self._fleet, template.process
        names = [
            mount.name for mount in process.volumes if mount.name not in ownership.per_node_volumes(template.release)
        ]
        records = [self._desired.volumes[name] for name in names if name in self._desired.volumes]
        if problem := self._volumes.problem(records):
            return problem
        if process.is_singleton and (delay_s := self._hosts.singleton_delay_s()):
            self._requeue(group.app_id, clock.monotonic_s() + delay_s)
            return "it may still be running on a recently lost node"
        for _ in range(start.count):
            constraints = constraints_of(group, process, self._new_volume_hosts | volume_hosts_of(records), self._hosts)
            host_id = place(constraints, fleet.hosts_by_load(start.host_id))
            if host_id is None:
                return explain_unplaceable(constraints, fleet.hosts_by_load(start.host_id))
            self._new_volume_hosts.update(dict.fromkeys(names, host_id))
            spec = translate.job_spec(
                app=template.app,
                release=template.release,
                type=group.type,
                artifacts=template.artifacts,
                host=self._hosts.by_id[host_id].target,
                id=translate.job_id(template.app.name, group.type, secrets.token_hex(5)),
                tcp_services=self._tcp_services or (),
            )
            fleet.put(
                ObservedJob(
                    spec.id, group, host_id, "pending", clock.monotonic_s(), False, spec.is_singleton, constraints.claim
                )
            )
            self._start_tasks[spec.id] = self._tasks.create_task(self._start(host_id, spec, template.app, names))
        return ""

    async def _start(self, host_id: str, spec: JobSpec, app: App, volumes: Sequence[str]) -> None:
        """Start a job on a host, retrying with the same ID for as long as the job is in the fleet."""
        log.info("starting %s on %s", spec.id, host_id)
        attempt_count = 0
        attached_spec: JobSpec | None = None
        try:
            while spec.id in self._fleet.jobs:
                try:
                    if attached_spec is None:  # a retry must send the same spec
                        with_ports = await self._with_ports(app, host_id, spec)
                        attached_spec = await self._volumes.attach(app, host_id, with_ports, volumes)
                    await self._hosts.start(host_id, attached_spec)
                    return
                except StaleLeader:
                    return  # This is not a job failure. The next leader reconciles the app again.
                except VolumeUnavailable as error:
                    # Not a job failure. The job waits once the volume's record shows the problem.
                    log.warning("failed to start %s: %s", spec.id, error.message)
                    await asyncio.sleep(RETRY_DELAY_S)
                    self._fleet.remove(spec.id)
                    self._hosts.notifier.notify()
                except ServiceError as error:
                    attempt_count += 1
                    # A singleton has no attempt limit, because an unacknowledged attempt may have started it.
                    is_last_attempt = attempt_count >= START_ATTEMPTS_MAX and not spec.is_singleton
                    if spec.id in self._fleet.jobs and (
                        is_last_attempt or not error.retry or isinstance(error, HostFull)
                    ):
                        self._record_rejection(host_id, spec, error)
                        return
                    log.warning("failed to start %s: %s", spec.id, error.message)
                await asyncio.sleep(0.5 * min(attempt_count, START_ATTEMPTS_MAX))
        finally:
            self._start_tasks.pop(spec.id, None)
            for name in volumes:
                self._new_volume_hosts.pop(name, None)

    async def _with_ports(self, app: App, host_id: str, spec: JobSpec) -> JobSpec:
        """Confine an app's job to its reserved ports. The network policy protects only those.

        System apps other than databases are exempt, because they prove their identity and all jobs may reach them.
        """
        if not spec.ports or (validation.is_system(app) and APPLIANCE_META_KEY not in app.meta):
            return spec
        host = self._fleet.hosts.get(host_id)
        return await self._ports.assign(
            spec, host.jobs_by_workload.get((app.id, spec.labels["type"]), 1) if host else 1
        )

    def _record_rejection(self, host_id: str, spec: JobSpec, error: ServiceError) -> None:
        log.error("%s was rejected by its host: %s", spec.id, error.message)
        now_s = clock.now_s()
        self._fleet.remove(spec.id)
        self._hosts.record_rejection(
            Job(spec=spec, host_id=host_id, status="failed", created_at=now_s, ended_at=now_s, error=error.to_body())
        )

    def _request_stop(self, stop: StopAction) -> None:
        host = self._fleet.hosts.get(stop.host_id)
        if stop.job_id not in self._stopping_job_ids and host is not None and host.info.is_reachable:
            self._stopping_job_ids.add(stop.job_id)
            self._tasks.create_task(self._stop(stop))

    async def _stop(self, stop: StopAction) -> None:
        log.info("stopping %s on %s: %s", stop.job_id, stop.host_id, stop.reason)
        job = self._fleet.jobs.get(stop.job_id)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                if self._hosts.job(stop.job_id) is None:  # the host may have the job if only its response was lost
                    if start := self._start_tasks.get(stop.job_id):
                        start.cancel()
                    await self._hosts.by_id[stop.host_id].client.stop(stop.job_id)
                    self._fleet.remove(stop.job_id)
                else:
                    await self._hosts.stop(stop.job_id)
        except (NotFound, KeyError):
            self._fleet.remove(stop.job_id)
        except (ServiceError, TimeoutError) as error:
            log.warning("failed to stop %s: %s", stop.job_id, error)
            if job is not None:
                self._requeue(job.group.app_id, clock.monotonic_s() + RETRY_DELAY_S)
        finally:
            self._stopping_job_ids.discard(stop.job_id)
            self._hosts.notifier.notify()

    # Job events

    def _job_changed(self, before: Job | None, job: Job) -> None:
        is_change_observed = self._hosts.times(job).is_change_observed
        self._record_exit(before, job)
        if is_change_observed and (before is None or translate.state_of(before) != translate.state_of(job)):
            app_job = translate.app_job_of(job)
            if app_job.app_id and not self._events.full():
                self._events.put_nowait(event_put("job", app_job.app_id, app_job.id, app_job))
            has_failed = job.status in TERMINAL_JOB_STATUSES and job.exit_status != 0
            if has_failed and job.spec.labels.get("purpose") == "release" and not self._events.full():
                self._events.put_nowait(outcome_put(app_job.app_id, app_job.release_id, "the release command failed"))

    def _record_exit(self, before: Job | None, job: Job) -> None:
        """Add an unrequested exit to the group's crash history, once per job."""
        group = group_of(job)
        if (
            not group.type
            or job.status not in TERMINAL_JOB_STATUSES
            or (before is not None and before.status in TERMINAL_JOB_STATUSES)
        ):
            return
        # The stop may also have been requested by another controller or by an operator on the host.
        if job.is_stop_requested or self._hosts.was_stop_requested(job.spec.id):
            return
        uptime_s = job.ended_at - job.started_at if job.started_at else 0.0
        crashes = self._crashes[group.app_id]
        crashes[group] = backoff.record_exit(
            crashes.get(group, CrashHistory()),
            uptime_s=uptime_s,
            exit_time_s=self._hosts.times(job).changed_s,
            is_lost=job.end_reason == "lost",
        )

    async def _write_events(self) -> None:
        while True:
            events = [await self._events.get()]
            while len(events) < EVENT_BATCH_MAX and not self._events.empty():
                events.append(self._events.get_nowait())
            try:
                await self._store.add_events(events)
            except ServiceError as error:
                log.warning("failed to record %d job events: %s", len(events), error.message)

    # Periodic cleanup

    async def _sweep_loop(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_INTERVAL_S)
            try:
                await self.sweep()
            except ServiceError as error:
                log.warning("periodic cleanup failed: %s", error.message)

    async def sweep(self) -> None:
        """Remove old events and releases, unused slugs, and the routes and port reservations of deleted apps."""
        await self._store.prune_events()
        if not self._desired.is_current:
            return
        for group in [group for group in self._tags_if_global if group.app_id not in self._desired.apps]:
            del self._tags_if_global[group]
        await self._gc.sweep()
        desired, routes = self._desired, await self._routes.list()
        owners = {"", *desired.apps, *desired.route_moves}
        orphans = [route.id for route in routes if route.owner not in owners]
        for route_id in self._orphan_route_ages.older_than(SWEEP_INTERVAL_S, orphans):
            log.info("removing route %s because its app no longer exists", route_id)
            await self._routes.remove(route_id)
        addresses = [node.address for node in await NodeRecords(self._store.raw).list()]
        if self._desired.is_current:
            await self._ports.release_unused({*desired.apps, *desired.trashed_apps, *desired.deleted_apps}, addresses)


def constraints_of(
    group: JobGroup, process: ProcessType, volume_hosts: Mapping[str, str], hosts: HostTracker
) -> PlacementConstraints:
    """Return the placement constraints of a formation's job. `volume_hosts` maps volume names to host IDs."""
    return PlacementConstraints(
        workload_of(group),
        claim_of(process.ports, process.volumes, process.resources, is_platform=bool(process.grants)),
        process.tags,
        {volume.name: volume_hosts[volume.name] for volume in process.volumes if volume.name in volume_hosts},
        process.is_global,
        hosts.failures(workload_of(group)),
    )
