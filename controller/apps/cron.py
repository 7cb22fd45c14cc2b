"""Runs commands of apps at the times of their schedules, and remembers how each run went.

A run starts as soon as it is due and can: the run before has ended, and a node takes it. If it has not started when
the next one is due, it is missed. So after a power cut the last run that was due starts late, and no other.

A run is written down before its job starts, by compare-and-swap: whichever controller leads, none starts twice.
`api` calls `Schedules`; `daemon` runs `Cron` in the leading controller.

Source: crontab(5) of Debian, also for what happens when summer time begins and ends.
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

from controller.apps.jobs import HOSTS_KNOWN_S, Jobs
from controller.errors import ScheduleExists, ScheduleNotFound
from controller.scheduler.desired import Wanted
from controller.scheduler.hosts import Hosts
from controller.state import keyspace, validation
from controller.state.store import ControllerStore, encode, event_put
from controller.types import App, NewJob, NewSchedule, Run, Schedule
from discovery.client import compare_exists, compare_missing, compare_revision
from discovery.types import Delete, Put
from discovery.wire import clock
from discovery.wire.errors import Conflict, Invalid, ServiceError
from hostd.types import ENDED

log = logging.getLogger(__name__)
TURN_S = 1.0
LOST_S = 60.0
"""How long the job of a run may be on no node before it counts as lost; its node may only be restarting."""
REVIEW_S = 10.0
"""How often due times are checked for having been set by a clock that was ahead."""
JUMP_S, JUMP_PAUSE_S = 30.0, 15.0
"""After the clock jumps by `JUMP_S`, nothing starts for `JUMP_PAUSE_S`: if it is wrong, this leader steps down."""
NO_REPEAT_S = 3 * 3600.0
"""As in cron(8): after a smaller correction, a schedule with a fixed time of day does not repeat a run."""
SCHEDULES_MAX = 50
COMMAND_BYTES_MAX = 4096
RUNS_MAX = 10
_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")
_NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_TIMES_HINT = "minute, hour, day, month and weekday as in crontab(5), in quotes: '30 3 * * mon-fri'; or @hourly, @daily"


def _times(schedule: NewSchedule, from_s: float, *, is_backward: bool = False) -> Iterator[float]:
    moment = datetime.fromtimestamp(from_s, ZoneInfo(schedule.time_zone))
    return (each.timestamp() for each in CronSim(_NICKNAMES.get(schedule.times, schedule.times), moment, is_backward))


def next_due(schedule: NewSchedule, after_s: float) -> float:
    """Return the first of a schedule's times after a moment; both are seconds since 1970. Pure."""
    return next(at for at in _times(schedule, after_s) if at > after_s)  # see findings/cronsim-*


def corrected_due(schedule: Schedule, now_s: float) -> float:
    """Return `due_at`, or an earlier time if a clock that was ahead has skipped some that are still to come. Pure."""
    has_fixed_time = "*" not in "".join(_NICKNAMES.get(schedule.times, schedule.times).split()[:2])
    no_repeat_until_s = now_s + (NO_REPEAT_S if has_fixed_time else JUMP_S)
    due_s = next_due(schedule, now_s)
    while due_s < no_repeat_until_s and _has_run(schedule, due_s):
        due_s = next_due(schedule, due_s)
    return min(due_s, schedule.due_at)


def _has_run(schedule: Schedule, due_s: float) -> bool:
    return any(run.due_at == due_s and run.job_id for run in schedule.runs)


def checked(new: NewSchedule, app: App, now_s: float) -> Schedule:
    """Check a new schedule. Pure. Raises `Invalid`."""
    if not _NAME.fullmatch(new.name):
        raise Invalid(f"{new.name[:60]!r} is no name for a schedule", hint="1 to 32 lowercase letters, digits, - and _")
    validation.job(NewJob(args=new.args))
    if len(encode([new.times, *new.args])) > COMMAND_BYTES_MAX:
        raise Invalid(f"the command has more than {COMMAND_BYTES_MAX} bytes", hint="make it a script of the app")
    if not new.timeout_s >= 1:
        raise Invalid(f"a timeout of {new.timeout_s:g} s is too short", hint="1 s or more")
    try:
        ZoneInfo(new.time_zone)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise Invalid(f"there is no time zone {new.time_zone[:60]!r}", hint="such as UTC or Europe/Berlin") from error
    if new.times not in _NICKNAMES and len(new.times.split()) != 5:
        raise Invalid(f"times {new.times[:60]!r}: five fields are needed", hint=_TIMES_HINT)
    try:
        return Schedule(**msgspec.structs.asdict(new), app_id=app.id, due_at=next_due(new, now_s))
    except (CronSimError, StopIteration, ValueError) as error:
        raise Invalid(
            f"times {new.times[:60]!r}: {str(error).lower() or 'they never come'}", hint=_TIMES_HINT
        ) from error


def with_run(schedule: Schedule, run: Run) -> Schedule:
    """Return the schedule with a new or changed run. Good runs do not push out those that went wrong. Pure."""
    runs = [run if (each.due_at, each.state) == (run.due_at, "running") else each for each in schedule.runs]
    if run not in runs:  # in the order of recording, because a wrong clock leaves runs dated in the future
        runs.insert(0, run)
    running = [each for each in runs if each.state == "running"]
    wrong = [each for each in runs if each.state in ("failed", "missed")]
    kept = {*runs[:RUNS_MAX], *wrong[:RUNS_MAX], *running}
    return replace(schedule, runs=tuple(each for each in runs if each in kept))


class Schedules:
    """The schedules of all apps, in the store."""

    def __init__(self, store: ControllerStore) -> None:
        self._store = store

    async def of_app(self, app: App) -> list[Schedule]:
        return await self._store.list_of(keyspace.schedules(app.id), Schedule)

    async def add(self, app: App, new: NewSchedule) -> Schedule:
        """Add a schedule. Raises `Invalid`, `ScheduleExists`."""
        schedule = checked(new, app, clock.now_s())
        if len(await self.of_app(app)) >= SCHEDULES_MAX:
            raise Invalid(f"{app.name} has {SCHEDULES_MAX} schedules already", hint="flynn cron remove NAME")
        key = keyspace.schedule(app.id, new.name)
        done = await self._store.raw.txn(
            [compare_missing(key), compare_exists(keyspace.app(app.id))],
            [Put(key, encode(schedule)), event_put("schedule", app.id, new.name)],
        )
        if not done.succeeded:
            await self._store.app(app.id)
            raise ScheduleExists(f"{app.name} has a schedule {new.name}", hint=f"flynn cron remove {new.name}")
        return schedule

    async def remove(self, app: App, name: str) -> None:
        """Remove a schedule and its history; a job that runs goes on. Raises `ScheduleNotFound`."""
        key = keyspace.schedule(app.id, name)
        event = event_put("schedule_deleted", app.id, name)
        if not (await self._store.raw.txn([compare_exists(key)], [Delete(key), event])).succeeded:
            raise ScheduleNotFound(f"{app.name} has no schedule {name[:60]!r}", hint="flynn cron lists them")


class Cron:
    """Starts what is due, and follows it to its end."""

    def __init__(self, store: ControllerStore, wanted: Wanted, hosts: Hosts, jobs: Jobs) -> None:
        self._store = store
        self._wanted = wanted
        self._hosts = hosts
        self._jobs = jobs
        self._busy: set[str] = set()
        self._missing_since_s: dict[str, float] = {}
        self._running_since_s: dict[str, float] = {}

    async def run(self) -> None:
        """Look at all schedules each second, until cancelled; one whose node is slow holds up no other."""
        offset_s, paused_until_s, review_s = clock.now_s() - clock.monotonic_s(), 0.0, 0.0
        async with asyncio.TaskGroup() as group:
            while True:
                await asyncio.sleep(TURN_S)
                now_s = clock.monotonic_s()
                before_s, offset_s = offset_s, clock.now_s() - now_s
                if abs(offset_s - before_s) > JUMP_S:
                    paused_until_s = now_s + JUMP_PAUSE_S
                if now_s < paused_until_s:
                    continue
                if not (self._wanted.is_current and self._hosts.is_known(HOSTS_KNOWN_S)):
                    continue
                if is_review := now_s >= review_s:
                    review_s = now_s + REVIEW_S
                for id, schedule in self._wanted.schedules.items():
                    if id not in self._busy and (is_review or schedule.due_at <= clock.now_s() or _running(schedule)):
                        self._busy.add(id)
                        group.create_task(self._turn(id, schedule), name="cron")

    async def _turn(self, id: str, schedule: Schedule) -> None:
        try:
            if (run := _running(schedule)) and (ended := await self._follow(run, schedule.timeout_s)):
                schedule = await self._record(schedule, ended, due_at=self._due_after(schedule, ended))
                self._running_since_s.pop(run.job_id, None)
            if (due_s := corrected_due(schedule, clock.now_s())) < schedule.due_at:
                await self._swap(schedule, replace(schedule, due_at=due_s))
            elif schedule.due_at <= clock.now_s():
                await self._start(await self._skip_missed(schedule))
        except ServiceError as error:
            log.warning("schedule %s is tried again: %s", id, error.message)
        except Exception:
            log.exception("schedule %s broke", id)
        finally:
            self._busy.discard(id)

    def _due_after(self, schedule: Schedule, run: Run) -> float:
        """Return the run's own time again if its job never started and another node is left to try."""
        job, failures = self._hosts.job(run.job_id), self._hosts.failures((schedule.app_id, ""))
        attempts = sum(each.due_at == run.due_at for each in schedule.runs)
        is_retried = job is not None and job.status == "failed" and self._hosts.all.keys() - failures.keys()
        return run.due_at if is_retried and attempts < len(self._hosts.all) else schedule.due_at

    async def _follow(self, run: Run, timeout_s: float) -> Run | None:
        """Return how a run ended, if it has; stop one that takes too long."""
        job = self._hosts.job(run.job_id)
        missing_since_s = self._missing_since_s.pop(run.job_id, clock.monotonic_s())
        if job is None:
            if clock.monotonic_s() - missing_since_s > LOST_S:
                return replace(run, state="failed", reason="no node knows its job; it may have run in part")
            self._missing_since_s[run.job_id] = missing_since_s
            return None
        # A new leader starts the timeout again, because `started_at` is on another node's clock.
        is_overdue = clock.monotonic_s() - self._running_since_s.setdefault(run.job_id, clock.monotonic_s()) > timeout_s
        if job.status not in ENDED:
            if is_overdue and job.status != "stopping":
                await self._hosts.stop(run.job_id)
            return None
        if job.is_stop_asked:
            reason = f"stopped after its timeout of {timeout_s:g} s" if is_overdue else "it was stopped"
        elif job.error is not None:
            reason = job.error.message
        elif job.exit_status is None:
            reason = "it went down with its node"
        else:
            reason = f"exit status {job.exit_status}" if job.exit_status else ""
        return replace(run, state="failed" if reason else "done", ended_at=job.ended_at, reason=reason)

    async def _skip_missed(self, schedule: Schedule) -> Schedule:
        """Make the last time that has come the one that is due; all before it are one missed run."""
        now_s, second_s = clock.now_s(), next_due(schedule, schedule.due_at)
        if second_s > now_s:
            return schedule
        last_s = max(second_s, next(_times(schedule, now_s, is_backward=True)))
        reason = schedule.waiting or "the cluster was down"
        if last_s > second_s:
            reason += "; further times were missed, too"
        return await self._record(schedule, Run(due_at=schedule.due_at, state="missed", reason=reason), due_at=last_s)

    async def _start(self, schedule: Schedule) -> None:
        is_done = any(run.due_at == schedule.due_at and run.state == "done" for run in schedule.runs)
        if is_done and clock.now_s() - schedule.due_at > JUMP_S:  # a clock that was behind made it due again
            await self._swap(schedule, replace(schedule, due_at=next_due(schedule, schedule.due_at)))
            return
        try:
            if _running(schedule):
                raise Conflict("the run before has not ended")
            new = NewJob(args=schedule.args, is_detached=True, labels={"schedule": schedule.name})
            host_id, spec = await self._jobs.place(await self._store.app(schedule.app_id), new, name=schedule.name)
        except ServiceError as error:
            if schedule.waiting != error.message:
                await self._swap(schedule, replace(schedule, waiting=error.message))
            return
        run = Run(due_at=schedule.due_at, state="running", job_id=spec.id, started_at=clock.now_s())
        schedule = await self._record(schedule, run, due_at=next_due(schedule, schedule.due_at), waiting="")
        try:
            await self._jobs.start(host_id, spec)
        except ServiceError as error:
            if not error.retry:  # else it may have started, and `_follow` finds out
                await self._record(schedule, replace(run, state="failed", reason=error.message))

    async def _record(self, schedule: Schedule, run: Run, **changes: float | str) -> Schedule:
        after = replace(with_run(schedule, run), **changes)
        await self._swap(schedule, after, event_put("run", schedule.app_id, schedule.name, run))
        if run.reason:
            log.warning("a run of %s/%s: %s: %s", schedule.app_id, schedule.name, run.state, run.reason)
        return after

    async def _swap(self, before: Schedule, after: Schedule, *events: Put) -> None:
        """Write a schedule. Raises `Conflict`: the store has something else than `before`."""
        key = keyspace.schedule(before.app_id, before.name)
        stored, revision = await self._store.get(key, Schedule) or (None, 0)
        writes = [Put(key, encode(after)), *events]
        if stored != before or not (await self._store.raw.txn([compare_revision(key, revision)], writes)).succeeded:
            raise Conflict("it was changed meanwhile")


def _running(schedule: Schedule) -> Run | None:
    return next((run for run in schedule.runs if run.state == "running"), None)
