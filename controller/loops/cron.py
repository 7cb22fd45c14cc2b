"""Run the scheduled commands of apps, and record the outcome of each run.

A run starts once it is due, the previous run has ended, and a node and the app's databases are available. A run that
has not started when the next one is due counts as missed. After an outage, only the most recent due run starts.

A run is recorded with compare-and-swap before its job starts, so it never starts twice, even if the leader changes.
A stored task then enforces its timeout and determines its outcome.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from weakref import WeakValueDictionary

from msgspec.structs import replace

from controller import tables
from controller.model.apps import is_allowed_to
from controller.model.cron import SCHEDULES_MAX, Schedule, ScheduleRun
from controller.model.errors import BudgetExceeded, LimitExceeded
from controller.model.forks import ForkAllowance
from controller.state.cron import (
    CLOCK_JUMP_S,
    ScheduleStore,
    active_run,
    corrected_due_at,
    new_job,
    record_name,
)
from controller.state.cron_times import next_due_at, occurrences
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import AppJobs
from controller.state.jobs.tasks import JobExecutor, JobResult
from controller.state.resources.inventory import INVENTORY_TABLES, cached_inventory
from controller.state.resources.service import ResourceService
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.informer import Informers
from discovery.kit.stored_task import Attempt, StoredTask, TaskRunner
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict, ServiceError
from hostd.errors import InvalidSpec

TASK_KIND = "cron"
START_RETRY_DELAY_S = 5.0
CLOCK_CHECK_INTERVAL_S, CLOCK_TOLERANCE_S = 10.0, 1.0
"""Timers use the monotonic clock. They are set again when the wall clock has moved against it by the tolerance."""
CLOCK_JUMP_PAUSE_S = 15.0
"""The pause after a clock jump. It lets a leader with a wrong clock step down first."""
_FORK_REASON = "the fork is not allowed to run schedules"


class Cron:
    """Start runs when they are due, and record their outcomes, for one leader term."""

    def __init__(
        self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, jobs: AppJobs, tasks: TaskRunner
    ) -> None:
        self._store = store
        self._schedules = ScheduleStore(store)
        self._desired = desired
        self._hosts = hosts
        self._jobs = jobs
        self._resources = ResourceService(store, hosts, jobs)
        self._tasks = tasks
        self._clock_offset_s = clock.now_s() - clock.monotonic_s()
        self._paused_until_s = 0.0
        self._skipped_app_ids: set[str] = set()
        self._slots = asyncio.Semaphore(4 * SCHEDULES_MAX)
        self._tenant_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Start a queue of schedules. It has many workers, so that a slow node or one team blocks no others."""
        self._informers = informers
        self._informer = informers.of(tables.SCHEDULES)
        self._queue = supervisor.queue("cron", self._reconcile_in_turn, concurrency=sys.maxsize)
        self._informer.subscribe(self._queue.add)
        self._desired.subscribe(self._resume_app)
        self._informer.subscribe(supervisor.loop("cron clock", self._check_clock).wake)
        self._tasks.register(TASK_KIND, JobExecutor(self._hosts), lambda task: self._queue.add(task.inputs["schedule"]))

    def _resume_app(self, app_id: str) -> None:
        if app_id in self._skipped_app_ids:
            self._skipped_app_ids.remove(app_id)
            for name in self._informer.names_of(app_id):
                self._queue.add(name)

    async def _check_clock(self) -> float | None:
        offset_s = clock.now_s() - clock.monotonic_s()
        step_s = abs(offset_s - self._clock_offset_s)
        if step_s > CLOCK_JUMP_S:
            self._paused_until_s = clock.monotonic_s() + CLOCK_JUMP_PAUSE_S
        if step_s > CLOCK_TOLERANCE_S:
            self._clock_offset_s = offset_s
            for name in self._informer.readable:
                self._queue.add(name)
        return clock.until_tick_s(CLOCK_CHECK_INTERVAL_S) if self._informer.readable else None

    async def _reconcile_in_turn(self, name: str) -> float | None:
        """Give a team at most a quarter of the workers. Under a quota, its runs wait for each other's admission."""
        await self._desired.wait_synced()
        app_id = tables.SCHEDULES.owner_id(name)
        app = self._desired.apps.get(app_id)
        tenant_slots = self._tenant_slots.setdefault((app and app.team_id) or app_id, asyncio.Semaphore(SCHEDULES_MAX))
        async with tenant_slots, self._slots:
            return await self._reconcile(name)

    async def _reconcile(self, name: str) -> float | None:
        await self._hosts.wait_reported()
        await self._desired.wait_synced()
        await self._check_clock()
        schedule = self._informer.get(name)
        if schedule is None:
            return None
        if schedule.app_id in self._desired.trashed_apps or self._desired.is_held(schedule.app_id):
            self._skipped_app_ids.add(schedule.app_id)
            return None
        if (pause_s := self._paused_until_s - clock.monotonic_s()) > 0:
            return max(pause_s, 0.01)
        with suppress(Conflict):  # The cache was behind the store, and its next change causes another pass.
            if run := active_run(schedule):
                schedule = await self._record_outcome(schedule, run)
            now_s = clock.now_s()
            app = self._desired.apps.get(schedule.app_id)
            if app and not is_allowed_to(app, ForkAllowance.CRON):
                self._skipped_app_ids.add(app.id)
                if schedule.wait_reason != _FORK_REASON:
                    await self._schedules.compare_and_swap(schedule, replace(schedule, wait_reason=_FORK_REASON))
                return None
            if (due_s := corrected_due_at(schedule, now_s)) < schedule.due_at:
                await self._schedules.compare_and_swap(schedule, replace(schedule, due_at=due_s))
            elif schedule.due_at > now_s:
                if schedule.wait_reason == _FORK_REASON:
                    await self._schedules.compare_and_swap(schedule, replace(schedule, wait_reason=""))
                return max(schedule.due_at - now_s, 0.01)
            else:
                await self._start(await self._skip_missed(schedule))
                if active_run(schedule):
                    return next_due_at(schedule, now_s) - now_s
        return START_RETRY_DELAY_S

    async def _record_outcome(self, schedule: Schedule, run: ScheduleRun) -> Schedule:
        """Have a task track the run, whichever controller started it. Record the outcome if the task has ended."""
        name = f"{TASK_KIND}/{run.job_id}"
        new = StoredTask(
            inputs={"schedule": record_name(schedule)},
            owner=schedule.app_id,
            timeout_s=schedule.timeout_s,
            state="running",
            attempt=Attempt(run.job_id),
        )
        task = await self._tasks.submit(name, new)
        if not task.has_ended:
            return schedule
        result = task.result_as(JobResult)
        reason = f"stopped after its timeout of {task.timeout_s:g} s" if task.state == "timed_out" else task.error
        run = replace(
            run, state="done" if task.state == "succeeded" else "failed", ended_at=result.ended_at, reason=reason
        )
        due_at = run.due_at if result.has_failed_launch and self._has_other_node(schedule, run) else schedule.due_at
        schedule = await self._schedules.record(schedule, run, due_at=due_at)
        await self._tasks.remove(name)
        return schedule

    def _has_other_node(self, schedule: Schedule, run: ScheduleRun) -> bool:
        """Return whether a run that failed to launch can be repeated. Each attempt is a run in the history."""
        untried_ids = self._hosts.by_id.keys() - self._hosts.failures((schedule.app_id, "")).keys()
        attempt_count = sum(entry.due_at == run.due_at for entry in schedule.runs)
        return bool(untried_ids) and attempt_count < len(self._hosts.by_id)

    async def _skip_missed(self, schedule: Schedule) -> Schedule:
        """Advance to the most recent due time, and record all earlier ones as a single missed run."""
        now_s, second_due_s = clock.now_s(), next_due_at(schedule, schedule.due_at)
        if second_due_s > now_s:
            return schedule
        last_due_s = max(second_due_s, next(occurrences(schedule, now_s, is_backward=True)))
        reason = schedule.wait_reason or "the cluster was down"
        if last_due_s > second_due_s:
            reason += "; later runs were also missed"
        return await self._schedules.record(
            schedule, ScheduleRun(due_at=schedule.due_at, state="missed", reason=reason), due_at=last_due_s
        )

    async def _start(self, schedule: Schedule) -> None:
        is_done = any(run.due_at == schedule.due_at and run.state == "done" for run in schedule.runs)
        # A clock that was behind can make a completed run due again.
        if is_done and clock.now_s() - schedule.due_at > CLOCK_JUMP_S:
            await self._schedules.compare_and_swap(
                schedule, replace(schedule, due_at=next_due_at(schedule, schedule.due_at))
            )
            return
        try:
            if active_run(schedule):
                raise Conflict("the previous run has not ended")
            await self._informers.wait_synced(*INVENTORY_TABLES)
            await self._resources.require_running(cached_inventory(self._informers), schedule.app_id)
            app = await self._store.app(schedule.app_id)
            if not is_allowed_to(app, ForkAllowance.CRON):  # The cache was behind the store.
                raise Conflict(_FORK_REASON)
            host_id, spec = await self._jobs.place(app, new_job(schedule), name=schedule.name)
        except (BudgetExceeded, LimitExceeded, InvalidSpec) as error:  # Waiting would repeat a costly check.
            run = ScheduleRun(due_at=schedule.due_at, state="failed", reason=error.message)
            await self._schedules.record(schedule, run, due_at=next_due_at(schedule, schedule.due_at), wait_reason="")
            return
        except ServiceError as error:
            if schedule.wait_reason != error.message:
                await self._schedules.compare_and_swap(schedule, replace(schedule, wait_reason=error.message))
            return
        run = ScheduleRun(due_at=schedule.due_at, state="running", job_id=spec.id, started_at=clock.now_s())
        schedule = await self._schedules.record(
            schedule, run, due_at=next_due_at(schedule, schedule.due_at), wait_reason=""
        )
        try:
            await self._jobs.start(host_id, spec)
        except ServiceError as error:
            # After a retryable error the job may have started anyway. Its task resolves that case.
            if not error.retry:
                await self._schedules.record(schedule, replace(run, state="failed", reason=error.message))
