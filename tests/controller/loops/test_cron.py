"""Schedules, tested with a real store and controller and a simulated wall clock."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.loops import cron
from controller.loops.cron import Cron
from controller.model.apps import App, NewApp
from controller.model.cron import SCHEDULES_MAX, ScheduleRun
from controller.model.deployments import NewDeployment
from controller.model.errors import ScheduleExists, ScheduleNotFound
from controller.model.resources import MemberReport, NewResource
from controller.state.cron import (
    ScheduleStore,
    build_schedule,
    corrected_due_at,
    with_run,
)
from controller.state.cron_times import next_due_at
from controller.state.jobs.service import AppJobs
from controller.state.jobs.tasks import LOST_JOB_TIMEOUT_S, start_task_runner
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.stored_task import RESYNC_INTERVAL_S
from discovery.wire.errors import Conflict, Invalid
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.loops.support import HOURLY_SCHEDULE, wait_for_runs
from tests.controller.state.fleet.support import leader_term, report_jobs, tracking
from tests.controller.state.jobs.support import app_with_code
from tests.support.memory_store import MemoryDiscovery
from tests.support.virtual_time import step_wall_clock
from tests.support.waiting import async_wait_until

APP = App(id="1", name="example")
AdvanceClock = Callable[[float], None]


def timestamp(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


@pytest.fixture
async def advance_hours() -> AdvanceClock:
    """Set the clock to ten past the hour, and return a function that advances it by a number of hours."""
    step_wall_clock(4200 - clock.now_s() % 3600)
    return lambda hours: step_wall_clock(hours * 3600)


@asynccontextmanager
async def running_cron(store: ControllerStore, host: FakeHost) -> AsyncIterator[None]:
    async with leader_term(store, host) as term:
        tasks = start_task_runner(term.supervisor, store.raw, term.informers, term.desired, term.hosts)
        Cron(store, term.desired, term.hosts, AppJobs(store, term.hosts), tasks).start(term.supervisor, term.informers)
        yield


@pytest.mark.parametrize(
    ("start_time", "due_time"),
    [
        ("2027-01-10T02:30+01:00", "2027-01-11T02:30+01:00"),
        ("2027-03-27T02:30+01:00", "2027-03-28T03:00+02:00"),  # 2:30 does not occur that night
        ("2027-10-31T02:30+02:00", "2027-11-01T02:30+01:00"),  # 2:30 occurs twice that night
        ("2027-10-31T02:15+01:00", "2027-11-01T02:30+01:00"),
    ],
)
def test_nightly_run_happens_once_across_daylight_saving_changes(start_time: str, due_time: str) -> None:
    assert next_due_at(
        replace(HOURLY_SCHEDULE, cron_expression="30 2 * * *", time_zone="Europe/Berlin"), timestamp(start_time)
    ) == timestamp(due_time)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "a/b"}, "invalid schedule name"),
        ({"cron_expression": "* * * * * *"}, "five fields"),
        ({"cron_expression": "@reboot"}, "five fields"),
        ({"cron_expression": "61 * * * *"}, "bad minute"),
        ({"cron_expression": "0 0 30 2 *"}, "bad day"),
        ({"time_zone": "Mars/Olympus"}, "unknown time zone"),
        ({"time_zone": "Europe"}, "unknown time zone"),
        ({"time_zone": ""}, "unknown time zone"),
        ({"args": ()}, "needs a command"),
        ({"args": ("x" * 5000,)}, "more than 4096"),
        ({"timeout_s": 0}, "too short"),
    ],
)
def test_invalid_schedule_is_rejected_with_the_reason(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(Invalid, match=message):
        build_schedule(replace(HOURLY_SCHEDULE, **fields), APP, timestamp("2027-01-01T00:00Z"))


def test_history_is_bounded_but_keeps_unsuccessful_and_active_runs() -> None:
    schedule = with_run(build_schedule(HOURLY_SCHEDULE, APP, 0), ScheduleRun(due_at=0, state="running"))
    for number in range(1, 100):
        schedule = with_run(schedule, ScheduleRun(due_at=number, state="missed" if number < 50 else "done"))
    assert [run.due_at for run in schedule.runs] == [*range(99, 89, -1), *range(49, 39, -1), 0]


async def test_each_run_starts_once_even_with_two_leaders(
    advance_hours: AdvanceClock, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    await ScheduleStore(controller.store).add(await running_app(client, host, 0), HOURLY_SCHEDULE)
    async with running_cron(controller.store, host):
        for count in range(1, 9):
            advance_hours(1)
            schedule = await wait_for_runs(controller, *["done"] * count)
    assert {run.job_id for run in schedule.runs} == host.jobs.keys()


async def test_after_an_outage_only_the_latest_run_starts(
    advance_hours: AdvanceClock, discovery: MemoryDiscovery, host: FakeHost
) -> None:
    async with (
        running_controller(discovery) as first_controller,
        FullControllerClient(f"http://127.0.0.1:{first_controller.port}", KEY) as client,
    ):
        schedule = await ScheduleStore(first_controller.store).add(await running_app(client, host, 0), HOURLY_SCHEDULE)
    advance_hours(50)
    async with running_controller(discovery) as second_controller:
        late_run, missed_run = (await wait_for_runs(second_controller, "done", "missed")).runs
    assert (missed_run.due_at, late_run.due_at) == (schedule.due_at, schedule.due_at + 49 * 3600)
    assert "the cluster was down" in missed_run.reason
    assert len(host.jobs) == 1


async def test_runs_do_not_overlap_and_a_hung_run_is_stopped(
    advance_hours: AdvanceClock, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    hanging_schedule = replace(HOURLY_SCHEDULE, args=("serve",), timeout_s=90)
    await ScheduleStore(controller.store).add(await running_app(client, host, 0), hanging_schedule)
    advance_hours(1)
    await wait_for_runs(controller, "running")
    advance_hours(1)
    await wait_for_runs(controller, "running", wait_reason="has not ended")
    advance_hours(1)
    assert (await wait_for_runs(controller, "missed", "running")).runs[0].reason == "the previous run has not ended"
    assert len(host.jobs) == 1
    assert "timeout" in (await wait_for_runs(controller, "running", "missed", "failed")).runs[2].reason


async def test_run_waits_for_the_database_of_its_app(
    advance_hours: AdvanceClock, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app, resources = await running_app(client, host, 0), controller.backend.resources
    resource = await resources.add(app, NewResource(provider="redis"))
    await ScheduleStore(controller.store).add(app, HOURLY_SCHEDULE)
    advance_hours(1)
    await wait_for_runs(controller, wait_reason=f"database {resource.name} is not ready")
    appliance = (await resources.inventory.read()).appliances[resource.appliance]
    report = MemberReport(job_id="member", role="primary")
    await tables.MEMBER_REPORTS.put(controller.store.raw, f"{appliance.id}/members/1", report)
    await wait_for_runs(controller, "done")


async def test_run_waits_for_the_first_release_and_records_its_failure(
    advance_hours: AdvanceClock, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    app = await client.create_app(NewApp(name="example"))
    await ScheduleStore(controller.store).add(app, replace(HOURLY_SCHEDULE, args=("crash", "7")))
    advance_hours(1)
    await wait_for_runs(controller, wait_reason="no release")
    await client.create_deployment(app.id, NewDeployment(release_id=(await new_release(client, app)).id))
    schedule = await wait_for_runs(controller, "failed")
    assert (schedule.runs[0].reason, schedule.wait_reason) == ("exit status 7", "")


async def test_run_whose_job_is_lost_fails_and_is_not_repeated(
    advance_hours: AdvanceClock, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    await ScheduleStore(controller.store).add(
        await running_app(client, host, 0), replace(HOURLY_SCHEDULE, args=("serve",))
    )
    advance_hours(1)
    await async_wait_until("the job is up", host.up_jobs)
    host.emit("removed", host.up_jobs()[0])
    await asyncio.sleep(RESYNC_INTERVAL_S + LOST_JOB_TIMEOUT_S)
    assert "no node reports" in (await wait_for_runs(controller, "failed")).runs[0].reason
    assert len(host.jobs) == 1


async def test_schedule_names_are_unique_and_schedules_are_deleted_with_their_app(
    client: FullControllerClient, store: ControllerStore
) -> None:
    app, schedules = await client.create_app(NewApp(name="example")), ScheduleStore(store)
    await schedules.add(app, HOURLY_SCHEDULE)
    with pytest.raises(ScheduleExists):
        await schedules.add(app, HOURLY_SCHEDULE)
    with pytest.raises(ScheduleNotFound):
        await schedules.remove(app, "other")
    await client.delete_app(app.id, purges=True)
    assert not (await store.raw.range(tables.SCHEDULES.prefix)).items


@pytest.mark.parametrize(("error_hours", "expected_states"), [(48, ("done", "missed", "done")), (-48, ("done",))])
async def test_runs_resume_after_a_wrong_clock_is_corrected(
    advance_hours: AdvanceClock,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    error_hours: int,
    expected_states: tuple[str, ...],
) -> None:
    await ScheduleStore(controller.store).add(await running_app(client, host, 0), HOURLY_SCHEDULE)
    advance_hours(1)
    await wait_for_runs(controller, "done")
    for hours in (error_hours, -error_hours):
        advance_hours(hours)
        await async_wait_until(
            "the next run is due within the hour",
            lambda: all(
                0 < schedule.due_at - clock.now_s() < 3600 for schedule in controller.desired.schedules.values()
            ),
        )
        if hours == error_hours:
            await wait_for_runs(controller, *expected_states)
    assert len(host.jobs) == expected_states.count("done")
    advance_hours(1)
    await async_wait_until("the next run starts on time", lambda: len(host.jobs) == expected_states.count("done") + 1)


async def test_manual_run_overlaps_no_other_run_and_keeps_the_due_time(
    advance_hours: AdvanceClock, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app, schedules = await running_app(client, host, 0), ScheduleStore(controller.store)
    schedule = await schedules.add(app, replace(HOURLY_SCHEDULE, args=("serve",)))
    await schedules.run_now(app, schedule.name, controller.jobs)
    with pytest.raises(Conflict, match="has not ended"):
        await schedules.run_now(app, schedule.name, controller.jobs)
    advance_hours(1)
    assert (await wait_for_runs(controller, "running", wait_reason="has not ended")).due_at == schedule.due_at


@pytest.mark.parametrize(
    ("expression", "job_id", "now_s", "due_s"),
    [
        ("0 4 * * *", "j", 7200, 100800),
        ("0 4 * * *", "j", 3600, 14400),
        ("0 4 * * *", "", 7200, 14400),
        ("@hourly", "j", 14000, 14400),
        ("@hourly", "j", 14390, 18000),
    ],
)
def test_small_step_back_of_the_clock_does_not_repeat_a_run(
    expression: str, job_id: str, now_s: float, due_s: float
) -> None:
    schedule = build_schedule(replace(HOURLY_SCHEDULE, cron_expression=expression), APP, 1e6)
    assert corrected_due_at(with_run(schedule, ScheduleRun(due_at=14400, state="done", job_id=job_id)), now_s) == due_s


async def test_schedules_are_limited_and_not_overwritten_from_a_stale_copy(store: ControllerStore) -> None:
    app, schedules = await store.create_app(APP), ScheduleStore(store)
    for index in range(SCHEDULES_MAX):
        schedule = await schedules.add(app, replace(HOURLY_SCHEDULE, name=str(index), timeout_s=1))
    with pytest.raises(Invalid, match="already has"):
        await schedules.add(app, HOURLY_SCHEDULE)
    await schedules.remove(app, schedule.name)
    with pytest.raises(Conflict):
        await schedules.record(schedule, ScheduleRun(due_at=0, state="done"))


@pytest.mark.parametrize(
    ("command", "end", "reasons"),
    [
        ("launch-error", {}, ["no layer"] * 2),
        ("invalid-spec", {}, ["the job spec is invalid"]),
        ("serve", {"status": "crashed"}, ["its node went down"]),
        ("serve", {"status": "done", "exit_status": 0, "is_stop_requested": True}, ["it was stopped"]),
    ],
)
async def test_only_a_failed_launch_is_repeated_on_another_node(
    advance_hours: AdvanceClock,
    store: ControllerStore,
    host: FakeHost,
    command: str,
    end: dict[str, Any],
    reasons: list[str],
) -> None:
    app, schedules = await app_with_code(store), ScheduleStore(store)
    await schedules.add(app, replace(HOURLY_SCHEDULE, args=(command,)))
    advance_hours(1)
    other_host = FakeHost("two", host.run_dir / "two", host.discoverd)
    async with other_host.serve(), other_host.register(), running_cron(store, host):
        await asyncio.sleep(2)
        await report_jobs(host, *(replace(job, **end) for job in host.up_jobs()))
        await asyncio.sleep(5)
    (schedule,) = await schedules.list_schedules(app)
    assert [(run.state, run.reason) for run in schedule.runs] == [("failed", reason) for reason in reasons]


async def test_cron_pauses_after_a_clock_jump(
    advance_hours: AdvanceClock, store: ControllerStore, host: FakeHost
) -> None:
    await ScheduleStore(store).add(await app_with_code(store), HOURLY_SCHEDULE)
    async with running_cron(store, host):
        advance_hours(1)
        await asyncio.sleep(cron.CLOCK_JUMP_PAUSE_S - 2)
        assert not host.starts
        await asyncio.sleep(5)
    assert [(spec.has_stdin, spec.labels["schedule"]) for spec in host.starts] == [(False, "cleanup")]


async def test_refused_manual_run_is_recorded_as_failed(store: ControllerStore, host: FakeHost) -> None:
    app, schedules = await app_with_code(store), ScheduleStore(store)
    await schedules.add(app, replace(HOURLY_SCHEDULE, args=("invalid-spec",)))
    async with tracking(store, host) as (_, hosts):
        with pytest.raises(Invalid):
            await schedules.run_now(app, "cleanup", AppJobs(store, hosts))
    assert [run.state for run in (await schedules.list_schedules(app))[0].runs] == ["failed"]


async def test_run_without_a_task_keeps_its_deadline_across_leaders(
    advance_hours: AdvanceClock, discovery: MemoryDiscovery, store: ControllerStore, host: FakeHost
) -> None:
    """A manual run without a leader leaves the same records as a run that version 0.3.0 started."""
    app, schedules = await app_with_code(store), ScheduleStore(store)
    await schedules.add(app, replace(HOURLY_SCHEDULE, args=("serve",), timeout_s=100))
    async with tracking(store, host) as (_, hosts):
        await schedules.run_now(app, "cleanup", AppJobs(store, hosts))
    for number in range(3):
        assert not host.stops
        async with running_controller(discovery, f"leader-{number}"):
            await asyncio.sleep(40)
    (schedule,) = await schedules.list_schedules(app)
    assert [run.reason for run in schedule.runs] == ["stopped after its timeout of 100 s"]
    assert (len(host.starts), (await tables.TASKS.list(store.raw)).complete()) == (1, {})


async def test_run_starts_on_time_unless_its_app_is_held(
    advance_hours: AdvanceClock, store: ControllerStore, host: FakeHost
) -> None:
    app = await app_with_code(store)
    schedule = await ScheduleStore(store).add(app, replace(HOURLY_SCHEDULE, cron_expression="*/4 * * * *"))
    async with running_cron(store, host):
        await asyncio.sleep(schedule.due_at - clock.now_s() + 0.5)
        assert [job.created_at >= schedule.due_at for job in host.jobs.values()] == [True]
        await store.raw.put(tables.FORMATIONS.key(f"{app.id}/broken"), b"{")
        await asyncio.sleep(300)
        assert len(host.starts) == 1
        await tables.FORMATIONS.delete(store.raw, f"{app.id}/broken")
        await asyncio.sleep(1)
        assert len(host.starts) == 2
