"""Validate and store the scheduled commands of apps."""

from __future__ import annotations

import logging
import re
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from cronsim import CronSimError
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.builds import BUILD_COMMAND, PULL_COMMAND
from controller.model.cron import SCHEDULES_MAX, NewSchedule, Schedule, ScheduleRun
from controller.model.errors import ScheduleExists, ScheduleNotFound
from controller.model.jobs import NewJob
from controller.state import validation
from controller.state.admission import specs
from controller.state.cron_times import CRON_NICKNAMES, expanded_expression, next_due_at
from controller.state.jobs.service import AppJobs
from controller.state.store import ControllerStore, event_put, require_app
from discovery import clock
from discovery.kit.table import Transaction, transact
from discovery.types import Put
from discovery.wire.errors import Conflict, Invalid, ServiceError

CLOCK_JUMP_S = 30.0
"""The smallest change of the wall clock that counts as a jump."""
NO_REPEAT_WINDOW_S = 3 * 3600.0
"""As in cron(8), a schedule with a fixed time of day does not repeat a run after a clock change smaller than this."""
COMMAND_MAX_BYTES = 4096
RUNS_MAX = 10
_SCHEDULE_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")
_CRON_EXPRESSION_HINT = "quote the five crontab(5) fields, as in '30 3 * * mon-fri', or use @hourly or @daily"

log = logging.getLogger(__name__)


def corrected_due_at(schedule: Schedule, now_s: float) -> float:
    """Return the time of the next run, corrected for a clock that was ahead.

    Such a clock moves `due_at` too far into the future. The result is never later than `due_at`.
    """
    has_fixed_time = "*" not in "".join(expanded_expression(schedule).split()[:2])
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
    if new.args in (BUILD_COMMAND, PULL_COMMAND):
        raise Invalid("this command is reserved for builds", hint="run a command of the app")
    validation.check_job(NewJob(args=new.args), app)
    specs.check_one_off(app, None, NewJob(args=new.args))
    if len(msgspec.json.encode([new.cron_expression, *new.args])) > COMMAND_MAX_BYTES:
        raise Invalid(f"the command has more than {COMMAND_MAX_BYTES} bytes", hint="move it into a script in the app")
    if not new.timeout_s >= 1:
        raise Invalid(f"a timeout of {new.timeout_s:g} s is too short", hint="use at least 1 s")
    try:
        ZoneInfo(new.time_zone)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise Invalid(
            f"unknown time zone {new.time_zone[:60]!r}", hint="use an IANA name such as UTC or Europe/Berlin"
        ) from error
    if new.cron_expression not in CRON_NICKNAMES and len(new.cron_expression.split()) != 5:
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
        """Return an app's schedules. Raises `RecordUnreadable`."""
        return list((await tables.SCHEDULES.list(self._store.raw, f"{app.id}/")).complete().values())

    async def add(self, app: App, new: NewSchedule) -> Schedule:
        """Add a schedule. Raises `Invalid` or `ScheduleExists`."""
        schedule = build_schedule(new, app, clock.now_s())
        if len(await self.list_schedules(app)) >= SCHEDULES_MAX:
            raise Invalid(
                f"{app.name} already has {SCHEDULES_MAX} schedules", hint="remove one with `flynn cron remove NAME`"
            )

        async def create(transaction: Transaction) -> None:
            await require_app(transaction, app.id)
            if await transaction.exists(tables.SCHEDULES, record_name(schedule)):
                raise ScheduleExists(
                    f"{app.name} already has a schedule named {new.name}",
                    hint=f"remove it first with `flynn cron remove {new.name}`",
                )
            await transaction.put(tables.SCHEDULES, record_name(schedule), schedule)
            transaction.add(event_put("schedule", app.id, new.name))

        await transact(self._store.raw, create)
        return schedule

    async def remove(self, app: App, name: str) -> None:
        """Remove a schedule and its history, without stopping a running job. Raises `ScheduleNotFound`."""

        async def delete(transaction: Transaction) -> None:
            if not await transaction.exists(tables.SCHEDULES, f"{app.id}/{name}"):
                raise _not_found(app, name)
            transaction.delete(tables.SCHEDULES, f"{app.id}/{name}")
            transaction.add(event_put("schedule_deleted", app.id, name))

        await transact(self._store.raw, delete)

    async def run_now(self, app: App, name: str, jobs: AppJobs) -> ScheduleRun:
        """Start an additional run, which `Cron` then tracks like any other. The next due time stays the same.

        Raises `ScheduleNotFound`, `Conflict` while another run is active, and the errors of `AppJobs.place`.
        """
        if (schedule := await tables.SCHEDULES.get(self._store.raw, f"{app.id}/{name}")) is None:
            raise _not_found(app, name)
        if running := active_run(schedule):
            hint = f"wait for it, or stop it with `flynn kill {running.job_id}`"
            raise Conflict(f"the previous run of {name} has not ended", hint=hint)
        host_id, spec = await jobs.place(app, new_job(schedule), name=name)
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

        async def swap(transaction: Transaction) -> None:
            if await transaction.get(tables.SCHEDULES, record_name(before)) != before:
                raise Conflict("the schedule was modified concurrently", hint="try again")
            await transaction.put(tables.SCHEDULES, record_name(before), after)
            transaction.add(*events)

        await transact(self._store.raw, swap)


def record_name(schedule: Schedule) -> str:
    return f"{schedule.app_id}/{schedule.name}"


def _not_found(app: App, name: str) -> ScheduleNotFound:
    return ScheduleNotFound(f"{app.name} has no schedule {name[:60]!r}", hint="run `flynn cron` to list them")


def new_job(schedule: Schedule) -> NewJob:
    return NewJob(args=schedule.args, is_detached=True, labels={"schedule": schedule.name})


def active_run(schedule: Schedule) -> ScheduleRun | None:
    return next((run for run in schedule.runs if run.state == "running"), None)
