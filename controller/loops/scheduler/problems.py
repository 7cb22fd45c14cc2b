"""Publish the apps that are not running as desired, for `hostd doctor`. Runs in the controller leader.

A rollout or a change of scale is not a problem. A process type is reported if its jobs cannot be placed, keep failing,
or stay below the desired count for longer than their start timeout. A job that fails its visitors does not count. All
durations are on the monotonic clock.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping

from msgspec import UNSET

from controller.model.apps import APPLIANCE_META_KEY, App, is_system
from controller.model.config_patch import ConfigPatch, LimitsEdit
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.formations import SCALE_APP
from controller.model.endpoints.nodes import UNDRAIN_NODE
from controller.model.formations import Scale
from controller.model.jobs import FAILURE_CAUSES
from controller.model.names import is_web
from controller.model.release_history import rollback_target
from controller.model.releases import Release
from controller.model.remedies import remedy_with_call, restart_remedy, rollback_remedy
from controller.state.desired import DesiredState
from controller.state.fleet.diff import JobGroup, ObservedJob
from controller.state.fleet.hosts import HostTracker, group_of
from controller.state.fleet.volumes import problem_of
from controller.state.leader import fencing_token
from controller.state.store import ControllerStore
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import NotFound, Remedy
from hostd.problems import publish_problems
from hostd.types.conditions import Condition
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from hostd.types.limits import MIB

PROBLEMS_SOURCE = "controller"
"""An app's conditions are stored as `controller/APP_ID`, under the leader's lease."""
CHECK_DELAY_S = 1.0
RECHECK_INTERVAL_S = 5.0
"""How often an app is checked while it has a problem, or lacks jobs after the grace period."""
WAITING_GRACE_S = 5.0
START_GRACE_S = 60.0
UNHEALTHY_GRACE_S = 15.0
"""The grace period instead of the start timeout, if a job fails that has been up."""
CRASH_LOOP_FAILURES_MIN = 3
FAILURE_WINDOW_S = 300.0
FAILURE_HOLD_S = 15.0
"""How long a crash loop is still reported while all jobs are up, because they are up between the crashes."""


class AppProblems:
    """Publish app problems. `waiting` returns the scheduler's reasons for not starting jobs, by app ID and group."""

    def __init__(
        self,
        store: ControllerStore,
        desired: DesiredState,
        hosts: HostTracker,
        waiting: Callable[[], Mapping[str, Mapping[JobGroup, str]]],
    ) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._waiting_reasons = waiting
        self._degraded_since_s: dict[str, dict[JobGroup, float]] = {}
        self._published: dict[str, list[Condition] | None] = {}
        """The conditions of the apps that have any. It is `None` while the outcome of a write is unknown."""
        self._rollback_targets: dict[str, tuple[str, Release | None]] = {}
        """By app ID, the ID of the current release and the result of `_rollback_target`."""

    def start(self, supervisor: Supervisor) -> None:
        self._queue = supervisor.queue("app problems", self._publish)
        self._desired.subscribe(self.check)
        self._hosts.subscribe_apps(supervisor, self.check)

    def check(self, app_id: str) -> None:
        """Check an app, once a burst of changes has ended."""
        self._queue.add_after(app_id, CHECK_DELAY_S)

    async def _publish(self, app_id: str) -> float | None:
        await self._desired.wait_synced()
        app, problems = self._desired.apps.get(app_id), []
        # The resource manager reports an appliance's problems, under the names of the apps that use it.
        if app is None or self._desired.is_suspended(app_id) or (is_system(app) and APPLIANCE_META_KEY in app.meta):
            self._degraded_since_s.pop(app_id, None)
        else:
            problems = await self._process_problems(app)
            if all(problem.kind != "app-waiting" for problem in problems):
                problems += self._missing_volumes(app)
        if not problems:
            self._rollback_targets.pop(app_id, None)
        if problems != self._published.get(app_id, []):
            self._published[app_id] = None
            await publish_problems(self._store.raw, f"{PROBLEMS_SOURCE}/{app_id}", problems, lease=fencing_token())
            self._published[app_id] = problems
            if not problems:
                del self._published[app_id]
        return RECHECK_INTERVAL_S if problems else self._grace_delay_s(app_id)

    def _grace_delay_s(self, app_id: str) -> float | None:
        """Return when time alone may give an app a problem. Polling would make a start of all apps quadratic."""
        if app_id not in self._degraded_since_s:
            return None
        is_failing = any(job.health_problem for job in self._hosts.fleet.jobs_of(app_id))
        grace_s = WAITING_GRACE_S if self._waiting_reasons().get(app_id) or is_failing else START_GRACE_S
        return max(RECHECK_INTERVAL_S, min(self._degraded_since_s[app_id].values()) + grace_s - clock.monotonic_s())

    async def _process_problems(self, app: App) -> list[Condition]:
        now_s, problems, degraded_since_s = clock.monotonic_s(), [], {}
        failures_by_group = self._recent_failures(app.id, now_s)
        jobs_by_group: defaultdict[JobGroup, list[ObservedJob]] = defaultdict(list)
        for job in self._hosts.fleet.jobs_of(app.id):
            jobs_by_group[job.group].append(job)
        serving_types = {job.group.type for job in self._hosts.fleet.jobs_of(app.id) if job.is_serving}
        for group, count in self._desired.counts(app.id).items():
            jobs, failures = jobs_by_group[group], failures_by_group[group]
            up_count = sum(job.is_serving for job in jobs)
            is_outage = is_web(group.type) and group.type not in serving_types and not is_system(app)
            waiting = self._waiting_reasons().get(app.id, {}).get(group, "")
            desired_count = max(count, len(jobs))  # a global process has count 1, and a job on each node
            is_degraded = up_count < desired_count or bool(waiting)
            if is_degraded:
                degraded_since_s[group] = self._degraded_since_s.get(app.id, {}).get(group, now_s)
            degraded_s = now_s - degraded_since_s.get(group, now_s)
            if len(failures) >= CRASH_LOOP_FAILURES_MIN and (
                is_degraded or now_s - self._hosts.times(failures[-1]).changed_s < FAILURE_HOLD_S
            ):
                kind, reason = "app-failing", f"keeps failing, most recently {_describe_failure(failures[-1])}"
            elif waiting and degraded_s >= WAITING_GRACE_S:
                kind, reason = "app-waiting", f"is waiting: {waiting}"
            elif await self._is_overdue(group, jobs, degraded_s, is_outage=is_outage):
                kind = "app-down" if is_outage else "app-degraded"
                reason = _describe_shortfall(jobs, up_count, desired_count)
            else:
                continue
            message = f"Process {group.type} of app {app.name} {reason}."
            hint = f"See `flynn -a {app.name} ps --all` and `flynn -a {app.name} log -t {group.type}`."
            remedies = await self._process_remedies(app, group, kind, up_count)
            if kind == "app-failing" and failures[-1].end_reason == "oom" and not is_system(app):
                remedies.append(_memory_remedy(app, group.type, failures[-1].spec.resources.memory_bytes))
            condition = Condition(kind, message, hint, app=app.name, subject=group.type, is_outage=is_outage or UNSET)
            problems.append(condition.offering(*remedies))
        self._degraded_since_s.pop(app.id, None)
        if degraded_since_s:
            self._degraded_since_s[app.id] = degraded_since_s
        return problems

    async def _is_overdue(
        self, group: JobGroup, jobs: list[ObservedJob], degraded_s: float, *, is_outage: bool
    ) -> bool:
        """Return whether missing jobs are more than a start or a rollout explains."""
        is_deploying = self._desired.active_deployment(group.app_id) and not self._desired.is_frozen(group.app_id)
        if any(job.health_problem for job in jobs) and (is_outage or not is_deploying):
            return degraded_s > UNHEALTHY_GRACE_S
        return not is_deploying and degraded_s > START_GRACE_S and degraded_s > await self._start_timeout_s(group)

    async def _process_remedies(self, app: App, group: JobGroup, kind: str, up_count: int) -> list[Remedy]:
        volumes = self._desired.volumes_of(app.id).values()
        if is_system(app) or any(problem_of(volume, self._hosts.node_state(volume.host_id)) for volume in volumes):
            return []  # The message has the remedy for a volume.
        remedies = []
        if kind == "app-waiting":
            if drained := self._hosts.draining_nodes():
                node = drained[0]
                remedies.append(remedy_with_call(f"use node {node} again", f"hostd undrain {node}", UNDRAIN_NODE(node)))
            return [*remedies, _scale_remedy(app, group.type, up_count)]
        if kind != "app-failing":
            remedies.append(restart_remedy(f"restart {group.type}", app, group.type))
        # The jobs of another release belong to a deploy, which returns to the current release by itself if they fail.
        if group.release_id == app.release_id and (target := await self._rollback_target(app)):
            remedies.append(rollback_remedy(app, target, app.release_id))
        return remedies

    async def _rollback_target(self, app: App) -> Release | None:
        """Return the release to which a rollback would return. It is remembered while the app has a problem."""
        base_id, target = self._rollback_targets.get(app.id, ("", None))
        if base_id != app.release_id:
            releases = await self._store.history(app.id, skips_unreadable=True)
            current = next((release for release in releases if release.id == app.release_id), None)
            target = rollback_target(releases, current) if current else None
            self._rollback_targets[app.id] = (app.release_id, target)
        return target

    def _missing_volumes(self, app: App) -> list[Condition]:
        """Report missing volumes that no job waits for, such as one that was deleted while a job was using it."""
        problems = []
        for volume in self._desired.volumes_of(app.id).values():
            if volume.state != "missing":
                continue
            if problem := problem_of(volume, self._hosts.node_state(volume.host_id), is_fork=bool(app.fork)):
                hint = "A job that is still running may hold the only copy. Save its data before that job ends."
                hint += f" To start with an empty one, run `flynn -a {volume.app_name} volume reset {volume.name}`."
                problems.append(
                    Condition("volume-missing", f"The {problem}.", hint, app=volume.app_name, subject=volume.name)
                )
        return problems

    async def _start_timeout_s(self, group: JobGroup) -> float:
        """Return how long the group's health checks allow for a start."""
        try:
            process = (await self._store.release(group.app_id, group.release_id)).processes.get(group.type)
        except (NotFound, RecordUnreadable):
            return 0.0
        return max((port.check.effective_start_timeout_s for port in process.ports), default=0.0) if process else 0.0

    def _recent_failures(self, app_id: str, now_s: float) -> defaultdict[JobGroup, list[Job]]:
        """Return the unrequested exits within `FAILURE_WINDOW_S`, oldest first."""
        failures = defaultdict(list)
        for job in sorted(self._hosts.jobs_of(app_id), key=lambda job: self._hosts.times(job).changed_s):
            has_failed = job.status in TERMINAL_JOB_STATUSES and not job.is_stop_requested and job.end_reason != "lost"
            if has_failed and now_s - self._hosts.times(job).changed_s < FAILURE_WINDOW_S:
                failures[group_of(job)].append(job)
        return failures


def _scale_remedy(app: App, type: str, count: int) -> Remedy:
    purpose = f"scale {type} to {count}, without the waiting jobs"
    call = SCALE_APP(app.id, body=Scale(processes={type: count}))
    return remedy_with_call(purpose, f"flynn -a {app.name} scale {type}={count}", call)


def _memory_remedy(app: App, type: str, limit_bytes: int) -> Remedy:
    doubled_mib = 2 * limit_bytes // MIB
    command = f"flynn -a {app.name} limit set {type} memory={doubled_mib}M"
    patch = ConfigPatch(limits=LimitsEdit(process_type=type, memory_bytes=doubled_mib * MIB))
    return remedy_with_call(f"double its memory limit to {doubled_mib}M", command, PATCH_CONFIG(app.id, body=patch))


def _describe_shortfall(jobs: list[ObservedJob], serving_count: int, desired_count: int) -> str:
    if failing := next((job for job in jobs if job.health_problem), None):
        return f"has only {serving_count} of {desired_count} jobs that work: {failing.health_problem}"
    return f"has only {serving_count} of {desired_count} jobs up"


def _describe_failure(job: Job) -> str:
    if job.error:
        return f"on node {job.host_id}: {job.error.message}"
    if job.end_reason in FAILURE_CAUSES:
        return f"on node {job.host_id}: it {FAILURE_CAUSES[job.end_reason]}"
    return f"on node {job.host_id}: {job.end_reason or 'exited'} with status {job.exit_status}"
