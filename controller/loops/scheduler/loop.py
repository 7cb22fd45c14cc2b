"""The scheduler, which runs in the controller leader and reconciles each app on a work queue.

The decisions are pure functions in `diff`, `placement` and `backoff`. Passes of different apps overlap only while they
read from the store. A pass then plans, places and counts its jobs against their hosts without an await, so two passes
cannot claim the same capacity.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import UNSET

from controller import tables
from controller.loops.scheduler.balance import Balancer, constraints_of
from controller.loops.scheduler.commands import JobCommands, JobStart
from controller.loops.scheduler.events import JobEventWriter
from controller.loops.scheduler.healing import Healer
from controller.loops.scheduler.volume_manager import VolumeManager
from controller.model.apps import is_system
from controller.model.errors import GrantMissing
from controller.model.jobs import ROOT_TRANSFER_PURPOSE
from controller.model.names import is_web
from controller.model.releases import Artifact, ProcessType, Release
from controller.state import grants, ownership
from controller.state.desired import DesiredState
from controller.state.fleet import backoff, translate
from controller.state.fleet.backoff import CrashHistory
from controller.state.fleet.diff import JobGroup, ObservedJob, ReconcilePlan, StartAction, StopAction, diff
from controller.state.fleet.hosts import HostTracker, group_of
from controller.state.fleet.placement import explain_unplaceable, place
from controller.state.fleet.ports import PortReservations
from controller.state.fleet.volumes import AppVolumes
from controller.state.leader import fencing_token
from controller.state.store import ControllerStore, startable_artifacts
from discovery import clock
from discovery.kit.informer import Informers
from discovery.kit.notifier import Subscribers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Invalid, NotFound
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job

log = logging.getLogger(__name__)
RESYNC_INTERVAL_S = 300.0
SELF_RESTART_TIMEOUT_S = 15.0
"""How long hostd has to restart a job with `restart="always"` before the scheduler replaces it."""
COMMANDS_PER_APP_MAX = 16
"""The number of starts, and of stops, that one app may have in flight."""
START_BURST, START_INTERVAL_S = 50, 0.1
"""An app may start this many jobs without a delay, and then one per interval."""
SPARE_STOPPING_JOBS = 4
QUOTA_RECHECK_DELAY_S = 60.0
RECHECK_DELAY_S = 0.25
MISSING_RECORD_DELAY_S = 10.0
"""When to look for a missing release or artifact again, because they are not watched."""


class JobTemplate(NamedTuple):
    """The records from which the job specs of a release are built."""

    release: Release
    artifacts_by_type: Mapping[str, Sequence[Artifact]]
    per_node_volumes: Collection[str]


@dataclass
class AppSchedule:
    """What the scheduler remembers about an app between passes."""

    processes: dict[JobGroup, ProcessType] = field(default_factory=dict)
    crashes: dict[JobGroup, CrashHistory] = field(default_factory=dict)
    budget_refilled_s: float = 0.0
    """The monotonic time at which the app can start `START_BURST` jobs again."""


def _safe_router_stops(stops: Sequence[StopAction], jobs: Collection[ObservedJob]) -> tuple[StopAction, ...]:
    """Postpone the stop of each router that is up, until its replacement on the same node is up."""
    stopped_ids = {stop.job_id for stop in stops}
    up_hosts_by_job = {job.id: job.host_id for job in jobs if job.state == "up"}
    served_host_ids = {host_id for id, host_id in up_hosts_by_job.items() if id not in stopped_ids}
    return tuple(stop for stop in stops if stop.job_id not in up_hosts_by_job or stop.host_id in served_host_ids)


class Scheduler:
    """Start and stop jobs until the observed state matches the desired state."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._fleet = hosts.fleet
        self._volumes = AppVolumes(store, hosts)
        self._apps: dict[str, AppSchedule] = {}
        self._global_app_ids: set[str] = set()
        self._replaced_job_ids: set[str] = set()
        self.ports = PortReservations(store.raw, desired.apps)
        self.waiting_reasons: dict[str, dict[JobGroup, str]] = {}
        """By app ID, the groups whose missing jobs cannot start, with the reason."""
        self.waiting_changes: Subscribers[[str]] = Subscribers()

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        self._quotas = informers.of(tables.QUOTAS)
        self._queue = supervisor.queue("scheduler", self._reconcile)
        volumes = VolumeManager(self._store, self._desired, self._hosts)
        volumes.start(supervisor)
        self._commands = JobCommands(supervisor, informers, self._store, self._hosts, self.ports, volumes.check_soon)
        self._balancer = Balancer(self._desired, self._hosts, self._process_of, self._queue.add)
        self._balancer.start(supervisor)
        Healer(self._desired, self._hosts, self._process_of).start(supervisor)
        JobEventWriter(self._store, self._hosts).start(supervisor)
        self.waiting_changes.add(supervisor, supervisor.queue("waiting reasons", self._publish_waiting_reasons).add)
        for job in self._hosts.jobs():
            self._record_exit(None, job)
        self._hosts.subscribe_jobs(supervisor, self._record_exit)
        self._hosts.subscribe_apps(supervisor, self._queue.add)
        self._hosts.subscribe_hosts(supervisor, self._host_changed)
        self._fleet.capacity_changes.add(supervisor, self._retry_waiting_apps)
        self._desired.subscribe(self._queue.add)
        supervisor.every("scheduler resync", RESYNC_INTERVAL_S, self._resync)

    def crash_history(self, group: JobGroup) -> CrashHistory:
        """Return a group's crashes since it was last scaled up or woken."""
        return self._apps.get(group.app_id, AppSchedule()).crashes.get(group, CrashHistory())

    def reset_backoff(self, group: JobGroup) -> None:
        """Forget a group's crashes, so that its missing jobs start immediately."""
        if group.app_id in self._apps:
            self._apps[group.app_id].crashes.pop(group, None)
            self._queue.add(group.app_id)

    @contextmanager
    def replacing(self, job: Job) -> Iterator[None]:
        """Neither count nor stop a job during the block, so that a replacement starts beside it.

        If the job is still up afterwards, the replacement is surplus and is stopped.
        """
        self._replaced_job_ids.add(job.spec.id)
        self._fleet.app_changes.notify(group_of(job).app_id)
        try:
            yield
        finally:
            self._replaced_job_ids.discard(job.spec.id)
            self._fleet.app_changes.notify(group_of(job).app_id)

    def is_asleep(self, app_id: str, type: str) -> bool:
        """Return whether a process type is stopped because its app is asleep."""
        return is_web(type) and app_id in self._desired.asleep_app_ids

    def is_held(self, app_id: str) -> bool:
        """Return whether an app's jobs are left as they are, because it is frozen or suspended."""
        return self._desired.is_held(app_id)

    # Triggers

    async def _resync(self) -> None:
        for app_id in sorted(self._desired.running_app_ids | self._fleet.app_ids() | self._apps.keys()):
            self._queue.add(app_id)

    def _host_changed(self, _: str) -> None:
        for app_id in sorted(self._global_app_ids | self.waiting_reasons.keys()):
            self._queue.add(app_id)

    def _retry_waiting_apps(self) -> None:
        for app_id in self.waiting_reasons:
            self._queue.add_after(app_id, RECHECK_DELAY_S)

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
        crashes = self._apps.setdefault(group.app_id, AppSchedule()).crashes
        crashes[group] = backoff.record_exit(
            crashes.get(group, CrashHistory()),
            uptime_s=uptime_s,
            exit_time_s=self._hosts.times(job).changed_s,
            end_reason=job.end_reason,
        )

    # Reconciliation

    async def _reconcile(self, app_id: str) -> None:
        """Start and stop the jobs of one app. Raises `RecordUnreadable` before it changes anything."""
        await self._hosts.wait_reported()
        await self._desired.wait_synced()
        if self._desired.must_stop(app_id):
            self._apps.pop(app_id, None)
            self._global_app_ids.discard(app_id)
            self._set_waiting_reasons(app_id, {})
            self._stop(app_id, diff({}, self._jobs_to_stop(app_id), deleted_apps=[app_id]).stops)
        elif self._desired.is_held(app_id) and not self._desired.startable_while_held(app_id):
            self._commands.withdraw(app_id)
            self._set_waiting_reasons(app_id, {})
        else:
            await self._converge(app_id)

    def _jobs_to_stop(self, app_id: str) -> list[ObservedJob]:
        """Return all jobs of a deleted app. A suspended app keeps those that back up or restore its databases."""
        jobs = list(self._fleet.jobs_of(app_id))
        if app_id in self._desired.deleted_apps or app_id in self._desired.trashed_apps:
            return jobs
        purposes = {job.spec.id: job.spec.labels.get("purpose") for job in self._hosts.jobs_of(app_id)}
        return [job for job in jobs if purposes.get(job.id) != ROOT_TRANSFER_PURPOSE]

    async def _converge(self, app_id: str) -> None:
        counts, schedule = self._desired.counts(app_id), self._apps.setdefault(app_id, AppSchedule())
        if self._desired.is_held(app_id):
            self._commands.set_stops(app_id, ())
        await self._load_processes(app_id, counts)
        plan = self._plan(app_id, counts)
        templates: dict[str, JobTemplate | str] = {}
        if plan.starts or plan.stops:
            # Stops need the templates too. A job that moves or goes to sleep must be able to start again.
            templates = await self._load_templates(app_id)
            is_cache_behind = app_id not in self._desired.apps and await tables.APPS.get(self._store.raw, app_id)
            if is_cache_behind or self._desired.counts(app_id) != counts or not self._desired.is_current:
                self._queue.add_after(app_id, RECHECK_DELAY_S)
                return
            plan = self._plan(app_id, counts)
        if plan.starts and self._has_too_many_stopping_jobs(app_id, counts):
            reason = "too many of the app's jobs are still stopping, and its team has a quota"
            self._set_waiting_reasons(app_id, {start.group: reason for start in plan.starts})
            self._queue.add_after(app_id, QUOTA_RECHECK_DELAY_S)
        else:
            self._start_all(app_id, plan.starts, templates)
        self._stop(app_id, plan.stops)
        if not counts and schedule.budget_refilled_s <= clock.monotonic_s():
            del self._apps[app_id]

    def _has_too_many_stopping_jobs(self, app_id: str, counts: Mapping[JobGroup, int]) -> bool:
        """Replacing a job needs no quota, so jobs that ignore their stop signal could otherwise fill the nodes."""
        app = self._desired.apps.get(app_id)
        if app is None or app.team_id not in self._quotas.revisions:
            return False
        desired_count = sum(counts.values()) * (len(self._fleet.hosts) if app_id in self._global_app_ids else 1)
        stopping_count = sum(job.state == "stopping" for job in self._fleet.jobs_of(app_id) if job.group.type)
        return stopping_count > 2 * desired_count + SPARE_STOPPING_JOBS

    def _process_of(self, group: JobGroup) -> ProcessType | None:
        return self._apps[group.app_id].processes.get(group) if group.app_id in self._apps else None

    async def _load_processes(self, app_id: str, groups: Collection[JobGroup]) -> None:
        """Remember the process types of the desired groups, which are immutable. Forget the other groups."""
        schedule = self._apps[app_id]
        schedule.crashes = {group: history for group, history in schedule.crashes.items() if group in groups}
        schedule.processes = {group: process for group, process in schedule.processes.items() if group in groups}
        for group in groups:
            if group not in schedule.processes:
                with suppress(NotFound):
                    release = await self._store.release(app_id, group.release_id)
                    if group.type in release.processes:
                        schedule.processes[group] = release.processes[group.type]
        self._global_app_ids.discard(app_id)
        if any(process.is_global for process in schedule.processes.values()):
            self._global_app_ids.add(app_id)

    async def _load_templates(self, app_id: str) -> dict[str, JobTemplate | str]:
        """Return, by ID, the template of each release that is scaled up, or the reason why it cannot start."""
        templates: dict[str, JobTemplate | str] = {}
        for formation in self._desired.formations_of(app_id):
            if not formation.processes:
                continue
            try:
                release = await self._store.release(app_id, formation.release_id)
                if (app := self._desired.apps.get(app_id)) and app.grants is not UNSET:
                    await grants.check_release(self._store, app, release)
                artifacts = await startable_artifacts(self._store, release)
                templates[formation.release_id] = JobTemplate(release, artifacts, ownership.per_node_volumes(release))
            except (NotFound, Invalid, GrantMissing) as error:
                templates[formation.release_id] = error.message
                if isinstance(error, NotFound):
                    self._queue.add_after(app_id, MISSING_RECORD_DELAY_S)
        return templates

    def _plan(self, app_id: str, counts: Mapping[JobGroup, int]) -> ReconcilePlan:
        """Plan the actions for now, and queue the app for the end of its first backoff."""
        schedule, delays_s = self._apps[app_id], self._backoff_delays_s(app_id, counts)
        # Without its process type, a global group would appear to have surplus jobs.
        unknown_groups = counts.keys() - schedule.processes.keys()
        jobs = [
            job
            for job in self._fleet.jobs_of(app_id)
            if job.id not in self._replaced_job_ids and job.group not in unknown_groups
        ]
        plan = diff(
            counts,
            jobs,
            backing_off=delays_s,
            evicted=self._fleet.evicted_job_ids(jobs) | self._balancer.moving_job_ids,
            global_hosts={
                group: self._global_hosts(group, process, jobs)
                for group, process in schedule.processes.items()
                if process.is_global
            },
        )
        for group in plan.missing.keys() & delays_s.keys():
            self._queue.add_after(app_id, delays_s[group])
        if self._desired.is_held(app_id):
            startable = self._desired.startable_while_held(app_id)
            return ReconcilePlan(tuple(start for start in plan.starts if start.group in startable), (), plan.missing)
        app = self._desired.apps.get(app_id)
        if counts and app is not None and app.name == "router" and is_system(app):
            return ReconcilePlan(plan.starts, _safe_router_stops(plan.stops, jobs), plan.missing)
        return plan

    def _backoff_delays_s(self, app_id: str, counts: Mapping[JobGroup, int]) -> dict[JobGroup, float]:
        """Return the groups of an app that must not start a job yet, each with the remaining time."""
        now_s, delays_s = clock.monotonic_s(), {}
        for group, history in self._apps[app_id].crashes.items():
            next_start_s, process = backoff.next_start_s(history, counts.get(group, 0)), self._process_of(group)
            if process is not None and process.restart == "always":
                next_start_s = max(next_start_s, history.last_exit_s + SELF_RESTART_TIMEOUT_S)
            if next_start_s > now_s:
                delays_s[group] = next_start_s - now_s
        return delays_s

    def _global_hosts(self, group: JobGroup, process: ProcessType, jobs: Sequence[ObservedJob]) -> set[str]:
        """Return the hosts that must run a global group. A host whose tags are unknown keeps its job."""
        current_hosts = [self._fleet.hosts[job.host_id] for job in jobs if job.group == group]
        return {
            *self._fleet.with_tags(process.tags),
            *(host.id for host in current_hosts if host.info.has_unknown_tags),
        }

    # Starting and stopping jobs

    def _start_all(
        self, app_id: str, actions: Sequence[StartAction], templates: Mapping[str, JobTemplate | str]
    ) -> None:
        """Start an app's missing jobs, and record the reason for each group that has to wait."""
        starts, reasons = self._commands.starts_of(app_id), {}
        for action in actions:
            template = templates.get(action.group.release_id, "its release is being loaded")
            if isinstance(template, str):
                reasons[action.group] = template
            elif action.group.type not in template.release.processes:
                reasons[action.group] = f"release v{template.release.number} has no such process type"
            elif reason := self._place(action, template, starts):
                reasons[action.group] = reason
        self._set_waiting_reasons(app_id, reasons)

    def _place(self, action: StartAction, template: JobTemplate, starts: list[JobStart]) -> str:
        """Start as many jobs as the app's budget allows, and add them to its `starts`. Return why one has to wait."""
        group, fleet, app = action.group, self._fleet, self._desired.app_of(action.group)
        process = template.release.processes[group.type]
        names = [mount.name for mount in process.volumes if mount.name not in template.per_node_volumes]
        records = [self._desired.volumes[name] for name in names if name in self._desired.volumes]
        if problem := self._volumes.problem(records, is_fork=bool(app.fork)):
            return problem
        if process.is_singleton and (delay_s := self._hosts.singleton_delay_s()):
            self._queue.add_after(group.app_id, delay_s)
            return "it may still be running on a recently lost node"
        if any(job.is_singleton and job.group.type == group.type for job in fleet.jobs_of(group.app_id)):
            return "it is a singleton, and its job of another release has not ended"
        volume_hosts = self._volumes.required_hosts(template.release, names, self._desired.volumes)
        for _ in range(action.count):
            # All jobs of a volume that is being created must go to the same host.
            new_volume_hosts = {name: start.job.host_id for start in starts for name in start.volume_names}
            constraints = constraints_of(group, process, new_volume_hosts | volume_hosts, self._hosts)
            host_id = place(constraints, fleet.hosts_by_load(action.host_id))
            if host_id is None:
                return explain_unplaceable(constraints, fleet.hosts_by_load(action.host_id))
            if len(starts) >= COMMANDS_PER_APP_MAX or not self._take_from_budget(group.app_id):
                self._queue.add_after(group.app_id, RECHECK_DELAY_S)
                break
            job = ObservedJob(
                translate.job_id(app.name, group.type, secrets.token_hex(5)),
                group,
                host_id,
                "pending",
                clock.monotonic_s(),
                is_singleton=process.is_singleton,
                claim=constraints.claim,
            )
            start = JobStart(
                job=job,
                host=self._hosts.by_id[host_id].target,
                app=app,
                release=template.release,
                artifacts=template.artifacts_by_type[group.type],
                resource_env=self._desired.resource_env.get(group.app_id, {}),
                volume_names=names,
            )
            self._commands.start(start)
            starts.append(start)
        return ""

    def _take_from_budget(self, app_id: str) -> bool:
        """Take one start from the app's token bucket. Return `False` if it is empty."""
        schedule, now_s = self._apps[app_id], clock.monotonic_s()
        if schedule.budget_refilled_s - now_s >= START_BURST * START_INTERVAL_S:
            return False
        schedule.budget_refilled_s = max(schedule.budget_refilled_s, now_s) + START_INTERVAL_S
        return True

    def _stop(self, app_id: str, stops: Sequence[StopAction]) -> None:
        reachable_stops = [stop for stop in stops if self._fleet.hosts[stop.host_id].info.is_reachable]
        self._commands.set_stops(app_id, reachable_stops[:COMMANDS_PER_APP_MAX])
        if reachable_stops:
            self._queue.add_after(app_id, RECHECK_DELAY_S)

    def _set_waiting_reasons(self, app_id: str, reasons: dict[JobGroup, str]) -> None:
        before = self.waiting_reasons.pop(app_id, {})
        if reasons:
            self.waiting_reasons[app_id] = reasons
        for group in reasons.keys() - before.keys():
            log.warning("%s is waiting: %s", "/".join(group), reasons[group])
        if reasons != before:
            self.waiting_changes.notify(app_id)

    async def _publish_waiting_reasons(self, app_id: str) -> None:
        if reasons := {group.type: reason for group, reason in self.waiting_reasons.get(app_id, {}).items()}:
            await tables.WAITING_REASONS.put(self._store.raw, app_id, reasons, lease=fencing_token())
        else:
            await tables.WAITING_REASONS.delete(self._store.raw, app_id)
