"""When an app that does not run as desired is reported."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from controller.loops.scheduler.problems import FAILURE_HOLD_S, FAILURE_WINDOW_S, AppProblems
from controller.model.releases import ProcessType
from controller.state.alerts.problems import from_condition
from controller.state.deployments import DeploymentStore
from controller.state.fleet.diff import JobGroup
from controller.state.store import ControllerStore
from hostd.tables import PROBLEMS
from hostd.types.health import HealthCheck
from hostd.types.network import Port
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import report_jobs, started, tracking, web_job
from tests.controller.state.support import APP, DEPLOYMENT, RELEASE
from tests.support.line_count import counting_lines


async def problems_after(store: ControllerStore, delay_s: float) -> dict[str, str]:
    """Return the messages by process type."""
    await asyncio.sleep(delay_s)
    conditions = await PROBLEMS.get(store.raw, f"controller/{APP.id}") or []
    return {item.subject: item.message.partition("app shop ")[2] for item in conditions}


async def test_missing_jobs_are_reported_after_their_start_timeout(store: ControllerStore, host: FakeHost) -> None:
    slow = ProcessType(ports=(Port(), Port(check=HealthCheck(start_timeout_s=90))))
    await store.create_app(APP)
    await store.create_release(replace(RELEASE, processes={"web": ProcessType(is_global=True), "slow": slow}))
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1, "slow": 3})
    await report_jobs(host, web_job("a", is_up=True), web_job("b"), web_job("c", {"release": "old"}, is_up=True))
    async with tracking(store, host) as state, started(AppProblems(store, *state, dict).start):
        assert await problems_after(store, 50) == {}
        assert await problems_after(store, 20) == {"web": "has only 1 of 2 jobs up."}
        await report_jobs(host, web_job("b", is_up=True))
        assert await problems_after(store, 30) == {"slow": "has only 0 of 3 jobs up."}
        await DeploymentStore(store).begin(APP, DEPLOYMENT, [])
        assert await problems_after(store, 6) == {}


async def test_app_that_serves_nothing_is_critical_also_while_it_waits(store: ControllerStore, host: FakeHost) -> None:
    await store.create_app(APP)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1, "worker": 1})
    waiting = {APP.id: {JobGroup(APP.id, "r1", type): "no node" for type in ("web", "worker")}}
    async with tracking(store, host) as state, started(AppProblems(store, *state, lambda: waiting).start):
        await asyncio.sleep(10)
        conditions = await PROBLEMS.get(store.raw, f"controller/{APP.id}") or []
    assert {item.subject: from_condition(item).severity for item in conditions} == {
        "web": "critical",
        "worker": "warning",
    }


async def test_starting_app_is_not_polled_during_its_grace_period(store: ControllerStore, host: FakeHost) -> None:
    await store.create_app(APP)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1})
    async with tracking(store, host) as state, started(AppProblems(store, *state, dict).start):
        await asyncio.sleep(5)
        with counting_lines("scheduler/problems.py") as lines:
            await asyncio.sleep(50)
            assert lines.count == 0
            assert await problems_after(store, 15) == {"web": "has only 0 of 1 jobs up."}
        assert lines.count > 0


async def test_three_recent_unrequested_exits_are_a_crash_loop(store: ControllerStore, host: FakeHost) -> None:
    await store.create_app(APP)
    await store.create_release(RELEASE)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1})
    async with tracking(store, host) as state, started(AppProblems(store, *state, dict).start):
        await report_jobs(host, web_job("up", is_up=True), *(web_job(id, status="crashed") for id in "ab"))
        await report_jobs(
            host, web_job("c", status="done", is_stop_requested=True), web_job("d", status="crashed", end_reason="lost")
        )
        assert await problems_after(store, 11) == {}
        await report_jobs(host, web_job("e", status="crashed", end_reason="oom", exit_status=137))
        failing = {"web": "keeps failing, most recently on node one: it ran out of memory."}
        assert await problems_after(store, 6) == failing
        assert await problems_after(store, FAILURE_HOLD_S) == {}
        await report_jobs(host, web_job("up"))
        assert await problems_after(store, 6) == failing
        assert await problems_after(store, FAILURE_WINDOW_S) == {"web": "has only 0 of 1 jobs up."}


async def test_global_type_that_waits_for_one_node_is_reported(store: ControllerStore, host: FakeHost) -> None:
    await store.create_app(APP)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1})
    await report_jobs(host, web_job("up", is_up=True))
    waiting = {APP.id: {JobGroup(APP.id, "r1", "web"): "no memory"}}
    async with tracking(store, host) as state, started(AppProblems(store, *state, lambda: waiting).start):
        assert await problems_after(store, 0) == {}
        assert await problems_after(store, 11) == {"web": "is waiting: no memory."}
