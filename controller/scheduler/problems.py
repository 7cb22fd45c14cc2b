"""Publish the apps that are not running as desired, for `hostd doctor`. Runs in the controller leader.

A rollout or a change of scale is not a problem. A process type is reported if its jobs cannot be placed, keep failing,
or stay below the desired count for longer than their start timeout. All durations are on the monotonic clock.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping

import msgspec

from controller.scheduler.desired import DesiredState
from controller.scheduler.diff import JobGroup
from controller.scheduler.hosts import HostTracker, group_of
from controller.scheduler.volumes import problem_of
from controller.state.store import ControllerStore
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.types import PROBLEMS_PREFIX, TERMINAL_JOB_STATUSES, Condition, Job

log = logging.getLogger(__name__)

PROBLEMS_KEY = PROBLEMS_PREFIX + "controller"
PUBLISH_INTERVAL_S = 5.0
WAITING_GRACE_S = 5.0
START_GRACE_S = 60.0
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
        self._ended_job_ids: set[str] = set()
        self._failures: defaultdict[JobGroup, list[tuple[float, Job]]] = defaultdict(list)
        self._degraded_since_s: dict[JobGroup, float] = {}

    async def run(self) -> None:
        """Publish every change until cancelled."""
        published: list[Condition] | None = None
        while True:
            try:
                if (
                    self._desired.is_current
                    and (problems := await self._find_problems(clock.monotonic_s())) != published
                ):
                    await self._store.raw.put(PROBLEMS_KEY, msgspec.json.encode(problems))
                    published = problems
            except ServiceError as error:
                log.warning("failed to publish app problems: %s", error.message)
                published = None
            await asyncio.sleep(PUBLISH_INTERVAL_S)

    async def _find_problems(self, now_s: float) -> list[Condition]:
        self._count_failures(now_s)
        problems, degraded_since_s = [], {}
        deploying_app_ids = {deployment.app_id for deployment in self._desired.active_deployments()}
        for app in [self._desired.apps[id] for id in sorted(self._desired.running_app_ids)]:
            for group, count in self._desired.counts(app.id).items():
                jobs = [job for job in self._hosts.fleet.jobs_of(app.id) if job.group == group]
                up_count = sum(job.state == "up" for job in jobs)
                waiting = self._waiting_reasons().get(app.id, {}).get(group, "")
                desired_count = max(count, len(jobs))  # a global process has count 1, and a job on each node
                is_degraded = up_count < desired_count or bool(waiting)
                if is_degraded:
                    degraded_since_s[group] = self._degraded_since_s.get(group, now_s)
                degraded_s = now_s - degraded_since_s.get(group, now_s)
                failures = self._failures.get(group, [])
                if len(failures) >= CRASH_LOOP_FAILURES_MIN and (
                    is_degraded or now_s - failures[-1][0] < FAILURE_HOLD_S
                ):
                    kind, reason = "app-failing", f"keeps failing, most recently {_describe_failure(failures[-1][1])}"
                elif waiting and degraded_s >= WAITING_GRACE_S:
                    kind, reason = "app-waiting", f"is waiting: {waiting}"
                elif (
                    app.id not in deploying_app_ids
                    and degraded_s > START_GRACE_S
                    and degraded_s > await self._start_timeout_s(group)
                ):
                    kind, reason = "app-degraded", f"has only {up_count} of {desired_count} jobs up"
                else:
                    continue
                hint = f"See `flynn -a {app.name} ps --all` and `flynn -a {app.name} log -t {group.type}`."
                problems.append(
                    Condition(
                        kind,
                        f"Process {group.type} of app {app.name} {reason}.",
                        hint,
                        app=app.name,
                        subject=group.type,
                    )
                )
        self._degraded_since_s = degraded_since_s
        return problems + self._missing_volumes({problem.app for problem in problems if problem.kind == "app-waiting"})

    def _missing_volumes(self, waiting_apps: Collection[str]) -> list[Condition]:
        """Report missing volumes that no job waits for, such as one that was deleted while a job was using it."""
        problems = []
        for volume in self._desired.volumes.values():
            if volume.state != "missing" or volume.app_id not in self._desired.apps or volume.app_name in waiting_apps:
                continue
            if problem := problem_of(volume, self._hosts.node_state(volume.host_id)):
                hint = "A job that is still running may hold the only copy. Save its data before that job ends."
                problems.append(
                    Condition("volume-missing", f"The {problem}.", hint, app=volume.app_name, subject=volume.name)
                )
        return problems

    async def _start_timeout_s(self, group: JobGroup) -> float:
        """Return how long the group's health checks allow for a start."""
        process = (await self._store.release(group.app_id, group.release_id)).processes.get(group.type)
        return max((port.check.effective_start_timeout_s for port in process.ports), default=0.0) if process else 0.0

    def _count_failures(self, now_s: float) -> None:
        """Record the unrequested exits since the last call. The first call includes those before this term."""
        ended = {job.spec.id: job for job in self._hosts.jobs() if job.status in TERMINAL_JOB_STATUSES}
        newly_ended = (ended[id] for id in ended.keys() - self._ended_job_ids)
        for job in sorted(newly_ended, key=lambda job: self._hosts.times(job).changed_s):
            if not job.is_stop_requested and job.end_reason != "lost":
                self._failures[group_of(job)].append((self._hosts.times(job).changed_s, job))
        self._ended_job_ids = set(ended)
        for group, failures in list(self._failures.items()):
            failures[:] = [
                failure for failure in failures[-CRASH_LOOP_FAILURES_MIN:] if now_s - failure[0] < FAILURE_WINDOW_S
            ]
            if not failures:
                del self._failures[group]


def _describe_failure(job: Job) -> str:
    if job.error:
        return f"on node {job.host_id}: {job.error.message}"
    return f"on node {job.host_id}: {job.end_reason or 'exited'} with status {job.exit_status}"
