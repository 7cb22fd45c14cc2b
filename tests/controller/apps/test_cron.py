"""Schedules, with a real store and controller. Time passes by moving the wall clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import datetime
from typing import Any

import pytest
from msgspec.structs import replace

from controller.apps import cron
from controller.apps.cron import Cron, Schedules, build_schedule, next_due, with_run
from controller.daemon import Controller
from controller.errors import ScheduleExists, ScheduleNotFound
from controller.state import keyspace
from controller.state.store import ControllerStore
from controller.types import App, NewApp, NewDeployment, NewSchedule, Schedule, ScheduleRun
from discovery.wire import clock
from discovery.wire.errors import Invalid
from tests.controller.client import ControllerClient
from tests.controller.conftest import KEY, DiscoveryDaemon, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until

APP = App(id="1", name="example")
HOURLY = NewSchedule(name="tidy", times="@hourly", args=("exit",))
Pass = Callable[[float], None]


def at(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


@pytest.fixture
def pass_hours(monkeypatch: pytest.MonkeyPatch) -> Pass:
    """Make it ten past an hour; the function lets more hours pass."""
    real = clock.now_s
    offsets_s = [4200 - real() % 3600]
    monkeypatch.setattr(clock, "now_s", lambda: real() + sum(offsets_s))
    monkeypatch.setattr(cron, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(cron, "CLOCK_JUMP_PAUSE_S", 0.0)
    monkeypatch.setattr(cron, "RECHECK_INTERVAL_S", 0.1)
    return lambda hours: offsets_s.append(hours * 3600)


async def until(controller: Controller, *states: str, waiting: str = "") -> Schedule:
    """Wait until the runs of the one schedule, newest first, have these states."""
    found = controller.desired.schedules.values()
    await async_wait_until(
        f"runs are {states}",
        lambda: any(tuple(run.state for run in each.runs) == states and waiting in each.waiting for each in found),
    )
    return next(iter(found))


@pytest.mark.parametrize(
    ("after", "due"),
    [
        ("2027-01-10T02:30+01:00", "2027-01-11T02:30+01:00"),
        ("2027-03-27T02:30+01:00", "2027-03-28T03:00+02:00"),  # there is no 2:30 that night
        ("2027-10-31T02:30+02:00", "2027-11-01T02:30+01:00"),  # there are two
        ("2027-10-31T02:15+01:00", "2027-11-01T02:30+01:00"),
    ],
)
def test_a_nightly_run_comes_once_when_the_clocks_change(after: str, due: str) -> None:
    assert next_due(replace(HOURLY, times="30 2 * * *", time_zone="Europe/Berlin"), at(after)) == at(due)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"name": "a/b"}, "invalid schedule name"),
        ({"times": "* * * * * *"}, "five fields"),
        ({"times": "@reboot"}, "five fields"),
        ({"times": "61 * * * *"}, "bad minute"),
        ({"times": "0 0 30 2 *"}, "bad day"),
        ({"time_zone": "Mars/Olympus"}, "unknown time zone"),
        ({"time_zone": "Europe"}, "unknown time zone"),
        ({"time_zone": ""}, "unknown time zone"),
        ({"args": ()}, "needs a command"),
        ({"args": ("x" * 5000,)}, "more than 4096"),
        ({"timeout_s": 0}, "too short"),
    ],
)
def test_what_is_wrong_is_named(fields: dict[str, Any], words: str) -> None:
    with pytest.raises(Invalid, match=words):
        build_schedule(replace(HOURLY, **fields), APP, at("2027-01-01T00:00Z"))


def test_the_history_is_bounded_and_keeps_what_went_wrong_or_still_runs() -> None:
    schedule = with_run(build_schedule(HOURLY, APP, 0), ScheduleRun(due_at=0, state="running"))
    for number in range(1, 100):
        schedule = with_run(schedule, ScheduleRun(due_at=number, state="missed" if number < 50 else "done"))
    assert [run.due_at for run in schedule.runs] == [*range(99, 89, -1), *range(49, 39, -1), 0]


async def test_each_time_runs_once_also_with_two_leaders(
    pass_hours: Pass, controller: Controller, client: ControllerClient, host: FakeHost
) -> None:
    await Schedules(controller.store).add(await running_app(client, host, 0), HOURLY)
    async with asyncio.TaskGroup() as group:
        rival = group.create_task(Cron(controller.store, controller.desired, controller.hosts, controller.jobs).run())
        for count in range(1, 9):
            pass_hours(1)
            schedule = await until(controller, *["done"] * count)
        rival.cancel()
    assert {run.job_id for run in schedule.runs} == host.jobs.keys()


async def test_after_an_outage_the_last_time_runs_late_and_the_others_are_missed(
    pass_hours: Pass, discovery: DiscoveryDaemon, host: FakeHost
) -> None:
    async with (
        running_controller(discovery) as first,
        ControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client,
    ):
        added = await Schedules(first.store).add(await running_app(client, host, 0), HOURLY)
    pass_hours(50)
    async with running_controller(discovery) as second:
        late, missed = (await until(second, "done", "missed")).runs
    assert (missed.due_at, late.due_at) == (added.due_at, added.due_at + 49 * 3600)
    assert "the cluster was down" in missed.reason
    assert len(host.jobs) == 1


async def test_runs_do_not_overlap_and_one_that_hangs_is_stopped(
    pass_hours: Pass, controller: Controller, client: ControllerClient, host: FakeHost
) -> None:
    hanging = replace(HOURLY, args=("serve",), timeout_s=4)
    await Schedules(controller.store).add(await running_app(client, host, 0), hanging)
    pass_hours(1)
    await until(controller, "running")
    pass_hours(1)
    await until(controller, "running", waiting="has not ended")
    pass_hours(1)
    assert (await until(controller, "missed", "running")).runs[0].reason == "the previous run has not ended"
    assert len(host.jobs) == 1
    assert "timeout" in (await until(controller, "running", "missed", "failed")).runs[2].reason


async def test_it_waits_for_the_first_push_and_tells_how_it_failed(
    pass_hours: Pass, controller: Controller, client: ControllerClient
) -> None:
    app = await client.create_app(NewApp(name="example"))
    await Schedules(controller.store).add(app, replace(HOURLY, args=("crash", "7")))
    pass_hours(1)
    await until(controller, waiting="no release")
    await client.create_deployment(app.id, NewDeployment(release_id=(await new_release(client, app)).id))
    schedule = await until(controller, "failed")
    assert (schedule.runs[0].reason, schedule.waiting) == ("exit status 7", "")


async def test_a_run_whose_job_is_nowhere_fails_and_is_not_repeated(
    pass_hours: Pass, controller: Controller, client: ControllerClient, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    await Schedules(controller.store).add(await running_app(client, host, 0), replace(HOURLY, args=("serve",)))
    pass_hours(1)
    await async_wait_until("it runs", host.up)
    monkeypatch.setattr(cron, "LOST_TIMEOUT_S", 0.2)
    host.emit("removed", host.up()[0])
    assert "no node reports" in (await until(controller, "failed")).runs[0].reason
    assert len(host.jobs) == 1


async def test_schedules_have_one_name_and_go_with_their_app(client: ControllerClient, store: ControllerStore) -> None:
    app, schedules = await client.create_app(NewApp(name="example")), Schedules(store)
    await schedules.add(app, HOURLY)
    with pytest.raises(ScheduleExists):
        await schedules.add(app, HOURLY)
    with pytest.raises(ScheduleNotFound):
        await schedules.remove(app, "other")
    await client.delete_app(app.id)
    assert not (await store.raw.range(keyspace.SCHEDULES)).items


@pytest.mark.parametrize(("error_hours", "before"), [(48, ("done", "missed", "done")), (-48, ("done",))])
async def test_runs_resume_after_a_wrong_clock_is_corrected(
    pass_hours: Pass,
    controller: Controller,
    client: ControllerClient,
    host: FakeHost,
    error_hours: int,
    before: tuple[str, ...],
) -> None:
    await Schedules(controller.store).add(await running_app(client, host, 0), HOURLY)
    pass_hours(1)
    await until(controller, "done")
    for hours in (error_hours, -error_hours):
        pass_hours(hours)
        await async_wait_until(
            "the next run is due within the hour",
            lambda: all(0 < each.due_at - clock.now_s() < 3600 for each in controller.desired.schedules.values()),
        )
        if hours == error_hours:
            await until(controller, *before)
    assert len(host.jobs) == before.count("done")
    pass_hours(1)
    await async_wait_until("it runs on time", lambda: len(host.jobs) == before.count("done") + 1)
