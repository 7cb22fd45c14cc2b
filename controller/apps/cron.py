"""Run the scheduled commands of apps, and record the outcome of each run.

A run starts once it is due, the previous run has ended, and a node is available. A run that has not started when the
next one is due counts as missed. After an outage, therefore, only the most recent due run starts.

A run is recorded with compare-and-swap before its job starts, so it never starts twice, even if the leader changes.

The syntax and the handling of daylight saving time follow Debian's crontab(5).
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from cronsim import CronSim, CronSimError
from msgspec.structs import replace

from controller.admission import specs
from controller.apps.jobs import HOSTS_TIMEOUT_S, AppJobs
from controller.errors import ScheduleExists, ScheduleNotFound
from controller.scheduler.desired import DesiredState
from controller.scheduler.hosts import HostTracker
from controller.state import keyspace, validation
from controller.state.store import ControllerStore, encode, event_put
from controller.types import App, NewJob, NewSchedule, Schedule, ScheduleRun
from discovery.client import compare_exists, compare_missing, compare_revision
from discovery.types import Delete, Put
from discovery.wire import clock
from discovery.wire.errors import Conflict, Invalid, ServiceError
from hostd.types import TERMINAL_JOB_STATUSES

log = logging.getLogger(__name__)
POLL_INTERVAL_S = 1.0
LOST_RUN_TIMEOUT_S = 60.0
"""The time after which a run counts as lost if no node reports its job. It allows for a node restart."""
RECHECK_INTERVAL_S = 10.0
"""How often to check for due times that were computed while the clock was ahead."""
CLOCK_JUMP_S, CLOCK_JUMP_PAUSE_S = 30.0, 15.0
"""The smallest clock jump that pauses cron, and the pause. It lets a leader with a wrong clock step down first."""
NO_REPEAT_WINDOW_S = 3 * 3600.0
"""As in cron(8), a schedule with a fixed time of day does not repeat a run after a clock change smaller than this."""
SCHEDULES_MAX = 50
COMMAND_MAX_BYTES = 4096
RUNS_MAX = 10
_SCHEDULE_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")
_CRON_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_CRON_EXPRESSION_HINT = "quote the five crontab(5) fields, as in '30 3 * * mon-fri', or use @hourly or @daily"


def _expanded_expression(schedule: NewSchedule) -> str:
    """Return the cron expression, with a nickname such as `@daily` expanded to its five fields."""
    return _CRON_NICKNAMES.get(schedule.cron_expression, schedule.cron_expression)


def _occurrences(schedule: NewSchedule, from_s: float, *, is_backward: bool = False) -> Iterator[float]:
    moment = datetime.fromtimestamp(from_s, ZoneInfo(schedule.time_zone))
    return (occurrence.timestamp() for occurrence in CronSim(_expanded_expression(schedule), moment, is_backward))


def next_due_at(schedule: NewSchedule, after_s: float) -> float:
    """Return the first scheduled time after `after_s`. All times are Unix timestamps."""
    return next(due_s for due_s in _occurrences(schedule, after_s) if due_s > after_s)  # see findings/cronsim-*


def corrected_due_at(schedule: Schedule, now_s: float) -> float:
    """Return the time of the next run, corrected for a clock that was ahead.

    Such a clock moves `due_at` too far into the future. The result is never later than `due_at`.
    """
    has_fixed_time = "*" not in "".join(_expanded_expression(schedule).split()[:2])
    no_repeat_until_s = now_s + (NO_REPEAT_WINDOW_S if has_fixed_time else CLOCK_JUMP_S)
    due_s = next_due_at(schedule, now_s)
    while due_s < no_repeat_until_s and _has_run(schedule, due_s):
        due_s = next_due_at(schedule, due_s)
    return min(due_s, schedule.due_at)


def _has_run(schedule: Schedule, due_s: float) -> bool:
    return any(run.due_at == due_s and run.job_id for run in schedule.runs)


def build_schedule(new: NewSchedule, app: App, now_s: float) -> Schedule:
    """Validate a new schedule and compute its first due time. Raises `Invalid`."""
    if not _SCHEDULE_NAME_PATTERN.fullmatch(new.name):
        raise Invalid(f"invalid schedule name {new.name[:60]!r}", hint="use 1 to 32 lowercase letters, digits, - and _")
    validation.check_job(NewJob(args=new.args), app)
    specs.check_one_off(app, None, NewJob(args=new.args))
    if len(encode([new.cron_expression, *new.args])) > COMMAND_MAX_BYTES:
        raise Invalid(f"the command has more than {COMMAND_MAX_BYTES} bytes", hint="move it into a script in the app")
    if not new.timeout_s >= 1:
        raise Invalid(f"a timeout of {new.timeout_s:g} s is too short", hint="use at least 1 s")
    try:
        ZoneInfo(new.time_zone)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise Invalid(
            f"unknown time zone {new.time_zone[:60]!r}", hint="use an IANA name such as UTC or Europe/Berlin"
        ) from error
    if new.cron_expression not in _CRON_NICKNAMES and len(new.cron_expression.split()) != 5:
        raise Invalid(
            f"invalid cron expression {new.cron_expression[:60]!r}: expected five fields", hint=_CRON_EXPRESSION_HINT
        )
    try:
        return Schedule(**msgspec.structs.asdict(new), app_id=app.id, due_at=next_due_at(new, now_s))
    except (CronSimError, StopIteration, ValueError) as error:
        raise Invalid(
            f"invalid cron expression {new.cron_expression[:60]!r}: {str(error).lower() or 'it never matches'}",
            hint="the fields are minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-7)",
        ) from error


def with_run(schedule: Schedule, run: ScheduleRun) -> Schedule:
    """Return the schedule with a run added or updated. Successful runs never evict failed or missed ones."""
    runs = [run if (entry.due_at, entry.state) == (run.due_at, "running") else entry for entry in schedule.runs]
    if run not in runs:  # Order by insertion, because a wrong clock can leave runs that are dated in the future.
        runs.insert(0, run)
    active_runs = [entry for entry in runs if entry.state == "running"]
    unsuccessful_runs = [entry for entry in runs if entry.state in ("failed", "missed")]
    retained_runs = {*runs[:RUNS_MAX], *unsuccessful_runs[:RUNS_MAX], *active_runs}
    return replace(schedule, runs=tuple(entry for entry in runs if entry in retained_runs))


class ScheduleStore:
    """Store the schedules of all apps."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store

    async def list_schedules(self, app: App) -> list[Schedule]:
        return await self._store.list_of(keyspace.schedules(app.id), Schedule)

    async def add(self, app: App, new: NewSchedule) -> Schedule:
        """Add a schedule. Raises `Invalid` or `ScheduleExists`."""
        schedule = build_schedule(new, app, clock.now_s())
        if len(await self.list_schedules(app)) >= SCHEDULES_MAX:
            raise Invalid(
                f"{app.name} already has {SCHEDULES_MAX} schedules", hint="remove one with `flynn cron remove NAME`"
            )
        key = keyspace.schedule(app.id, new.name)
        result = await self._store.raw.txn(
            [compare_missing(key), compare_exists(keyspace.app(app.id))],
            [Put(key, encode(schedule)), event_put("schedule", app.id, new.name)],
        )
        if not result.succeeded:
            await self._store.app(app.id)  # Raises AppNotFound if the app was deleted.
            raise ScheduleExists(
                f"{app.name} already has a schedule named {new.name}",
                hint=f"remove it first with `flynn cron remove {new.name}`",
            )
        return schedule

    async def remove(self, app: App, name: str) -> None:
        """Remove a schedule and its history, without stopping a running job. Raises `ScheduleNotFound`."""
        key = keyspace.schedule(app.id, name)
        event = event_put("schedule_deleted", app.id, name)
        if not (await self._store.raw.txn([compare_exists(key)], [Delete(key), event])).succeeded:
            raise ScheduleNotFound(f"{app.name} has no schedule {name[:60]!r}", hint="run `flynn cron` to list them")

    async def run_now(self, app: App, name: str, jobs: AppJobs) -> ScheduleRun:
        """Start an additional run, which `Cron` then tracks like any other. The next due time stays the same.

        Raises `ScheduleNotFound`, `Conflict` while another run is active, and the errors of `AppJobs.place`.
        """
        if (stored := await self._store.get(keyspace.schedule(app.id, name), Schedule)) is None:
            raise ScheduleNotFound(f"{app.name} has no schedule {name[:60]!r}", hint="run `flynn cron` to list them")
        schedule = stored[0]
        if active_run := _active_run(schedule):
            hint = f"wait for it, or stop it with `flynn kill {active_run.job_id}`"
            raise Conflict(f"the previous run of {name} has not ended", hint=hint)
        host_id, spec = await jobs.place(app, _new_job(schedule), name=name)
        run = ScheduleRun(due_at=clock.now_s(), state="running", job_id=spec.id, started_at=clock.now_s())
        schedule = await self.record(schedule, run)
        try:
            await jobs.start(host_id, spec)
        except ServiceError as error:
            if not error.retry:
                await self.record(schedule, replace(run, state="failed", reason=error.message))
            raise
        return run

    async def record(self, schedule: Schedule, run: ScheduleRun, **changes: float | str) -> Schedule:
        """Add or update a run, and set other fields. Raises `Conflict` if the stored schedule has changed."""
        after = replace(with_run(schedule, run), **changes)
        await self.compare_and_swap(schedule, after, event_put("run", schedule.app_id, schedule.name, run))
        if run.reason:
            log.warning("schedule %s/%s: run %s: %s", schedule.app_id, schedule.name, run.state, run.reason)
        return after

    async def compare_and_swap(self, before: Schedule, after: Schedule, *events: Put) -> None:
        """Replace a stored schedule. Raises `Conflict` if it no longer equals `before`."""
        key = keyspace.schedule(before.app_id, before.name)
        stored, revision = await self._store.get(key, Schedule) or (None, 0)
        writes = [Put(key, encode(after)), *events]
        if stored != before or not (await self._store.raw.txn([compare_revision(key, revision)], writes)).succeeded:
            raise Conflict("the schedule was modified concurrently", hint="try again")


class Cron:
    """Start runs when they are due, and track them until they end."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._schedules = ScheduleStore(store)
        self._desired = desired
        self._hosts = hosts
        self._jobs = jobs
        self._reconciling_ids: set[str] = set()
        self._missing_since_s: dict[str, float] = {}
        self._running_since_s: dict[str, float] = {}

    async def run(self) -> None:
        """Check the schedules every second until cancelled. Each has its own task, so a slow node blocks no others."""
        clock_offset_s, paused_until_s, next_recheck_s = clock.now_s() - clock.monotonic_s(), 0.0, 0.0
        async with asyncio.TaskGroup() as group:
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                now_s = clock.monotonic_s()
                previous_clock_offset_s, clock_offset_s = clock_offset_s, clock.now_s() - now_s
                if abs(clock_offset_s - previous_clock_offset_s) > CLOCK_JUMP_S:
                    paused_until_s = now_s + CLOCK_JUMP_PAUSE_S
                if now_s < paused_until_s:
                    continue
                if not (self._desired.is_current and self._hosts.have_all_hosts_reported(HOSTS_TIMEOUT_S)):
                    continue
                if is_recheck := now_s >= next_recheck_s:
                    next_recheck_s = now_s + RECHECK_INTERVAL_S
                for id, schedule in self._desired.schedules.items():
                    if schedule.app_id in self._desired.trashed_apps:
                        continue
                    if id not in self._reconciling_ids and (
                        is_recheck or schedule.due_at <= clock.now_s() or _active_run(schedule)
                    ):
                        self._reconciling_ids.add(id)
                        group.create_task(self._reconcile(id, schedule), name="cron")

    async def _reconcile(self, id: str, schedule: Schedule) -> None:
        try:
            if (run := _active_run(schedule)) and (ended_run := await self._check_run(run, schedule.timeout_s)):
                schedule = await self._schedules.record(
                    schedule, ended_run, due_at=self._due_at_after_run(schedule, ended_run)
                )
                self._running_since_s.pop(run.job_id, None)
            if (due_s := corrected_due_at(schedule, clock.now_s())) < schedule.due_at:
                await self._schedules.compare_and_swap(schedule, replace(schedule, due_at=due_s))
            elif schedule.due_at <= clock.now_s():
                await self._start(await self._skip_missed(schedule))
        except ServiceError as error:
            log.warning("failed to process schedule %s, will retry: %s", id, error.message)
        except Exception:
            log.exception("unexpected error while processing schedule %s", id)
        finally:
            self._reconciling_ids.discard(id)

    def _due_at_after_run(self, schedule: Schedule, run: ScheduleRun) -> float:
        """Return the next due time, which is the run's own time if a failed start can be retried on another node."""
        job, failures = self._hosts.job(run.job_id), self._hosts.failures((schedule.app_id, ""))
        attempt_count = sum(entry.due_at == run.due_at for entry in schedule.runs)
        should_retry = job is not None and job.status == "failed" and self._hosts.by_id.keys() - failures.keys()
        return run.due_at if should_retry and attempt_count < len(self._hosts.by_id) else schedule.due_at

    async def _check_run(self, run: ScheduleRun, timeout_s: float) -> ScheduleRun | None:
        """Return the finished run, or `None` while its job is still active. Stop a job that exceeds the timeout."""
        job = self._hosts.job(run.job_id)
        missing_since_s = self._missing_since_s.pop(run.job_id, clock.monotonic_s())
        if job is None:
            if clock.monotonic_s() - missing_since_s > LOST_RUN_TIMEOUT_S:
                return replace(run, state="failed", reason="no node reports its job; it may have run partially")
            self._missing_since_s[run.job_id] = missing_since_s
            return None
        # A new leader restarts the timeout, because `started_at` comes from another node's clock.
        is_overdue = clock.monotonic_s() - self._running_since_s.setdefault(run.job_id, clock.monotonic_s()) > timeout_s
        if job.status not in TERMINAL_JOB_STATUSES:
            if is_overdue and job.status != "stopping":
                await self._hosts.stop(run.job_id)
            return None
        if job.is_stop_requested:
            reason = f"stopped after its timeout of {timeout_s:g} s" if is_overdue else "it was stopped"
        elif job.error is not None:
            reason = job.error.message
        elif job.exit_status is None:
            reason = "its node went down"
        else:
            reason = f"exit status {job.exit_status}" if job.exit_status else ""
        return replace(run, state="failed" if reason else "done", ended_at=job.ended_at, reason=reason)

    async def _skip_missed(self, schedule: Schedule) -> Schedule:
        """Advance to the most recent due time, and record all earlier ones as a single missed run."""
        now_s, second_due_s = clock.now_s(), next_due_at(schedule, schedule.due_at)
        if second_due_s > now_s:
            return schedule
        last_due_s = max(second_due_s, next(_occurrences(schedule, now_s, is_backward=True)))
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
            if _active_run(schedule):
                raise Conflict("the previous run has not ended")
            new = _new_job(schedule)
            host_id, spec = await self._jobs.place(await self._store.app(schedule.app_id), new, name=schedule.name)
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
            # After a retryable error the job may have started anyway. `_check_run` resolves that case.
            if not error.retry:
                await self._schedules.record(schedule, replace(run, state="failed", reason=error.message))


def _new_job(schedule: Schedule) -> NewJob:
    return NewJob(args=schedule.args, is_detached=True, labels={"schedule": schedule.name})


def _active_run(schedule: Schedule) -> ScheduleRun | None:
    return next((run for run in schedule.runs if run.state == "running"), None)
