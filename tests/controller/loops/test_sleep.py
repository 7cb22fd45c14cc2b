"""Putting apps to sleep, with a real controller and store. The tests write the routers' load reports themselves."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.loops import sleep
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App, AppChange, Link, NewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.sleep import GET_SLEEP, SET_SLEEP
from controller.model.errors import AppProtected
from controller.model.events import Event
from controller.model.formations import DEFAULT_SLEEP_AFTER_S, Scale, SleepSettings, SleepStatus
from controller.model.releases import ProcessType, Release
from controller.state.deployments import DeploymentStore
from controller.state.fleet.backoff import CrashHistory
from controller.state.fleet.diff import JobGroup
from controller.state.load import LoadTracker
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Services, Store
from discovery.kit.health import TaskHealth
from discovery.types import Instance
from discovery.wire.errors import Conflict, Invalid
from hostd.tables import SUSPENSIONS, VOLUMES
from router.routes import Routes
from router.settings import read_policy, update_policy
from router.tables import LOAD_REPORTS, POLICIES, ROUTES_PREFIX, SLEEP_STATES
from router.types import FAILING, AppPolicy, LoadReport, Route, ServiceLoad
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import leader_term, report_jobs, web_job
from tests.controller.state.support import APP, DEPLOYMENT, OTHER_APP
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import list_of
from tests.support.waiting import async_wait_until

LONGER_THAN_IDLE_S = 3.0


async def set_sleep(client: FullControllerClient, app: App, after_s: float) -> SleepStatus:
    return await client.send(SET_SLEEP(app.id, body=SleepSettings(after_s=after_s)))


async def report(store: Store, app: App, host_ip: str = "10.0.0.1", concurrent_requests: int = 0) -> None:
    load = ServiceLoad(app_id=app.id, concurrent_requests=concurrent_requests)
    await store.put(LOAD_REPORTS.key(host_ip), msgspec.json.encode(LoadReport(host_ip=host_ip, services={"web": load})))


async def phase(store: Store, app: App) -> str:
    item = await store.get(SLEEP_STATES.key(app.id))
    return msgspec.json.decode(item.value)["phase"] if item else "awake"


async def wait_for_phase(store: Store, app: App, expected: str) -> None:
    async def has_phase() -> bool:
        return await phase(store, app) == expected

    await async_wait_until(f"the app is {expected}", has_phase)


async def put_to_sleep(
    client: FullControllerClient, store: Store, host: FakeHost, app: App, remaining_count: int = 0
) -> None:
    await set_sleep(client, app, 1)
    await report(store, app)
    await wait_for_phase(store, app, "draining")
    await store.delete(LOAD_REPORTS.key("10.0.0.1"))
    await wait_for_phase(store, app, "asleep")
    await async_wait_until("the web jobs have stopped", lambda: len(host.running_jobs()) == remaining_count)


@asynccontextmanager
async def managing_sleep(
    store: ControllerStore, host: FakeHost, crashes: Callable[[JobGroup], CrashHistory]
) -> AsyncIterator[TaskHealth]:
    async with Services(host.discoverd) as services, leader_term(store, host) as term:
        manager = sleep.SleepManager(store, services, term.desired, term.hosts, LoadTracker(term.informers), crashes)
        manager.start(term.supervisor, term.informers)
        await asyncio.sleep(1)
        yield term.supervisor.health


async def deploy(client: FullControllerClient, app: App, release: Release) -> str:
    deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    return [event.status async for event in client.deployment_events(deployment.id)][-1]


async def test_only_web_jobs_sleep_and_they_return_with_their_scale(
    client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    app = await client.create_app(NewApp(name="example"))
    processes = {type: ProcessType(args=("serve",)) for type in ("web", "worker")}
    await deploy(client, app, await new_release(client, app, processes=processes))
    await client.scale(app.id, Scale(processes={"web": 2, "worker": 1}))
    await put_to_sleep(client, raw_store, host, app)
    assert await client.send(GET_SLEEP("example")) == SleepStatus(after_s=1, is_asleep=True)
    assert len(host.running_jobs("worker")) == 1
    await raw_store.delete(SLEEP_STATES.key(app.id))
    await async_wait_until("the web jobs are back", lambda: len(host.running_jobs()) == 2)
    assert [spec.labels["type"] for spec in host.starts].count("worker") == 1


async def test_app_sleeps_only_when_every_live_router_is_quiet_and_has_let_go(
    client: FullControllerClient, host: FakeHost, raw_store: Store, discovery: MemoryDiscovery
) -> None:
    app = await running_app(client, host, 1)
    async with Services(discovery.address) as services:
        await services.register(Instance(id="silent", service="router", host="10.0.0.2", port=80))
        await report(raw_store, app)
        await set_sleep(client, app, 1)
        await asyncio.sleep(LONGER_THAN_IDLE_S)
        assert await phase(raw_store, app) == "awake", "a router has not reported"
        await report(raw_store, app, concurrent_requests=1)
        await services.deregister("router", "silent")
    await asyncio.sleep(LONGER_THAN_IDLE_S)
    assert await phase(raw_store, app) == "awake", "a request is in progress"
    await report(raw_store, app)
    await wait_for_phase(raw_store, app, "draining")
    await asyncio.sleep(2 * sleep.RECHECK_INTERVAL_S)
    assert (await phase(raw_store, app), host.stops) == ("draining", []), "the router may still forward requests"


async def test_new_leader_does_not_start_a_sleeping_app(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store
) -> None:
    async with running_controller(discovery, "first") as first:
        async with FullControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client:
            await put_to_sleep(client, raw_store, host, await running_app(client, host, 1))
    async with running_controller(discovery, "second") as second:
        async with FullControllerClient(f"http://127.0.0.1:{second.port}", KEY) as client:
            await running_app(client, host, 1, "other")
    assert [spec.labels["app_name"] for spec in host.starts] == ["example", "other"]


async def test_deployment_of_a_sleeping_app_checks_the_new_release_without_starting_the_old_one(
    client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    app = await running_app(client, host, 1)
    await put_to_sleep(client, raw_store, host, app)
    async with asyncio.timeout(45):  # A rollback must not wait for the old release, which stays asleep.
        assert await deploy(client, app, await new_release(client, app, "crash", "1")) == "failed"
    assert await phase(raw_store, app) == "asleep"
    release = await new_release(client, app)
    assert await deploy(client, app, release) == "complete"
    assert await phase(raw_store, app) == "awake"
    assert [job.spec.labels["release"] for job in host.up_jobs()] == [release.id]
    assert [spec.labels["release"] for spec in host.starts].count(app.release_id) == 1


@pytest.mark.parametrize("action", ["scale", "disable", "add TCP route", "link", "remove the last route"])
async def test_changes_that_need_running_jobs_wake_an_app(
    client: FullControllerClient, host: FakeHost, raw_store: Store, action: str
) -> None:
    app = await running_app(client, host, 1)
    await put_to_sleep(client, raw_store, host, app)
    if action == "scale":
        await client.scale(app.id, Scale(processes={"web": 2}))
    elif action == "disable":
        await set_sleep(client, app, 0)
    elif action == "link":
        other = await client.create_app(NewApp(name="other"))
        await client.change_app(other.id, AppChange(links=(Link(hostname="api", port=80, service="example-web"),)))
        with pytest.raises(Conflict, match="cannot sleep: another app links to it"):
            await set_sleep(client, app, 60)
    elif action == "remove the last route":
        (route,) = await Routes(raw_store).list(app.id)
        await Routes(raw_store).remove(route.id)
    else:
        await Routes(raw_store).add(Route(id="1", kind="tcp", owner=app.id, service="example-web"))
        with pytest.raises(Conflict, match="cannot sleep: it has a route on TCP port 3000"):
            await set_sleep(client, app, 60)
    await async_wait_until("a web job is up", host.up_jobs)
    assert await phase(raw_store, app) == "awake"


async def test_disabling_ends_the_drain_before_the_routers_stop_holding_requests(
    client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    app = await running_app(client, host, 1)
    await report(raw_store, app)
    await set_sleep(client, app, 1)
    await wait_for_phase(raw_store, app, "draining")
    await set_sleep(client, app, 0)  # No virtual time passes, so the leader does not poll.
    assert await phase(raw_store, app) == "awake"


async def test_job_that_hangs_while_starting_keeps_its_app_awake_only_for_a_while(
    client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    app = await client.create_app(NewApp(name="example"))
    await deploy(client, app, await new_release(client, app, "never-up"))
    await client.scale(app.id, Scale(processes={"web": 1}))
    await async_wait_until("the job runs", host.running_jobs)
    await report(raw_store, app)
    await set_sleep(client, app, 1)
    await asyncio.sleep(LONGER_THAN_IDLE_S)
    assert await phase(raw_store, app) == "awake"
    await asyncio.sleep(sleep.START_GRACE_S - LONGER_THAN_IDLE_S)
    await wait_for_phase(raw_store, app, "draining")


async def test_policy_that_is_removed_during_another_apps_write_does_not_stop_the_leader(
    client: FullControllerClient, host: FakeHost, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = [await running_app(client, host, 1, name) for name in ("first", "second")]
    await set_sleep(client, second, 60)
    replace_state = sleep.SleepManager._replace

    async def slow_replace(manager: sleep.SleepManager, *args: Any) -> bool:
        await update_policy(raw_store, second.id, lambda _: AppPolicy())
        await async_wait_until("the leader sees the removal", lambda: second.id not in manager._policies.readable)
        monkeypatch.setattr(sleep.SleepManager, "_replace", replace_state)
        return await replace_state(manager, *args)

    await asyncio.sleep(0.5)  # Let the leader load the policy.
    monkeypatch.setattr(sleep.SleepManager, "_replace", slow_replace)
    await raw_store.put(SLEEP_STATES.key(first.id), msgspec.json.encode(FAILING))
    await wait_for_phase(raw_store, first, "awake")
    await put_to_sleep(client, raw_store, host, first, remaining_count=1)


async def test_crash_loop_and_missing_web_process_are_published_until_they_end(
    client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    app = await client.create_app(NewApp(name="example"))
    await deploy(client, app, await new_release(client, app, "crash", "1"))
    await set_sleep(client, app, 60)
    await wait_for_phase(raw_store, app, "failing")
    await client.scale(app.id, Scale(processes={"web": 1}))
    await wait_for_phase(raw_store, app, "failing")
    assert len(host.starts) >= sleep.FAILING_CRASHES_MIN
    assert await deploy(client, app, await new_release(client, app)) == "complete"
    await wait_for_phase(raw_store, app, "awake")


async def test_review_apps_sleep_by_default_and_deletion_removes_the_state(
    client: FullControllerClient, raw_store: Store
) -> None:
    await client.create_app(NewApp(name="example", meta={REVIEW_TEMPLATE_META_KEY: ""}))
    review = await client.ensure_review_app("example", "feature")
    assert (await read_policy(raw_store, review.id)).sleep_after_s == DEFAULT_SLEEP_AFTER_S
    await wait_for_phase(raw_store, review, "failing")
    await client.delete_app(review.id)
    assert await raw_store.get(SLEEP_STATES.key(review.id)) is None


async def test_system_apps_and_invalid_idle_times_are_refused(
    client: FullControllerClient, store: ControllerStore
) -> None:
    with pytest.raises(AppProtected):
        await set_sleep(client, await store.create_app(App(id="a" * 32, name="router", meta={"system": "true"})), 60)
    app = await client.create_app(NewApp(name="example"))
    for after_s in (-1, 0.1, 1e9):
        with pytest.raises(Invalid, match="out of range"):
            await set_sleep(client, app, after_s)


async def test_app_fails_only_in_a_recent_crash_loop_and_short_requests_keep_it_awake(
    store: ControllerStore, host: FakeHost
) -> None:
    await store.create_app(APP)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 2, "worker": 9})
    await Routes(store.raw).add(Route(id="1", kind="http", owner=APP.id, service="shop-web", domain="a.test"))
    await update_policy(store.raw, APP.id, lambda _: AppPolicy(sleep_after_s=3))
    await report_jobs(host, web_job("worker", {"type": "worker"}, is_up=True), web_job("unhealthy"))
    crashes = CrashHistory()
    async with managing_sleep(store, host, lambda _: crashes):
        for count, age_s, is_up, expected in (
            (5, 0, False, "awake"),
            (6, 0, False, "failing"),
            (6, 61, False, "awake"),
            (6, 0, True, "awake"),
        ):
            crashes = CrashHistory(count, clock.monotonic_s() - age_s)
            await report_jobs(host, web_job(f"web-{count}-{age_s}", is_up=is_up))
            await asyncio.sleep(1)
            assert await phase(store.raw, APP) == expected
        for count in range(3):
            loads = {"web": ServiceLoad(app_id=APP.id, request_count=count)}
            await store.raw.put(LOAD_REPORTS.key("a"), encode(LoadReport(host_ip="10.0.0.1", services=loads)))
            await asyncio.sleep(2)
            assert await phase(store.raw, APP) == "awake"
        await wait_for_phase(store.raw, APP, "draining")


def test_one_busy_router_or_no_report_is_not_quiet() -> None:
    idle = {("a", "10.0.0.1", "web"): ServiceLoad(app_id="a")}
    busy = {("b", "10.0.0.2", "web"): ServiceLoad(app_id="a", concurrent_requests=1)}
    assert sleep.is_quiet(idle, {"10.0.0.1"})
    assert not sleep.is_quiet(idle | busy, {"10.0.0.1"})
    assert not sleep.is_quiet({}, set())


async def test_idle_time_restarts_after_a_deployment_and_after_scaling(store: ControllerStore, host: FakeHost) -> None:
    async def phase_after(delay_s: float) -> str:
        await asyncio.sleep(delay_s)
        return await phase(store.raw, APP)

    app, deployments = await store.create_app(APP), DeploymentStore(store)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1, "admin-web": 1})
    await Routes(store.raw).add(Route(id="1", kind="http", owner=APP.id, service="shop-web", domain="a.test"))
    await update_policy(store.raw, APP.id, lambda _: AppPolicy(sleep_after_s=6))
    for prefix in (POLICIES.prefix, ROUTES_PREFIX):
        await store.raw.put(prefix + "other", b"malformed")
    await report(store.raw, APP)
    await deployments.begin(app, DEPLOYMENT, [])
    await deployments.begin(await store.create_app(OTHER_APP), replace(DEPLOYMENT, id="other", app_id=OTHER_APP.id), [])
    crashes = {"web": CrashHistory(), "admin-web": CrashHistory(9, clock.monotonic_s())}
    async with managing_sleep(store, host, lambda group: crashes[group.type]):
        await asyncio.sleep(3)
        await deployments.finish(DEPLOYMENT, error=Conflict("crashed"))
        assert await phase_after(4) == "awake"
        await store.set_formation(APP.id, "r1", lambda counts: {**counts, "web": 2})
        await report_jobs(host, web_job("crashing", {"type": "admin-web"}, created_at=clock.now_s()))
        assert [await phase_after(4), await phase_after(4)] == ["awake", "draining"]
        await store.raw.delete(LOAD_REPORTS.key("10.0.0.1"))
        assert await phase_after(2) == "asleep"
    assert [event.data for event in await list_of(store.raw, tables.EVENTS.prefix, Event) if event.kind == "sleep"] == [
        {"phase": "asleep"}
    ]


@pytest.mark.parametrize(
    "key",
    [
        tables.FORMATIONS.key(f"{APP.id}/r2"),
        SUSPENSIONS.key(APP.id),
        tables.APPS.key("may-link-to-it"),
        ROUTES_PREFIX + "tcp/3000",
        LOAD_REPORTS.key("other-router"),
    ],
)
async def test_app_stays_awake_while_it_is_held_or_may_have_unknown_clients(
    store: ControllerStore, host: FakeHost, key: str
) -> None:
    await store.create_app(APP)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1})
    await Routes(store.raw).add(Route(id="1", kind="http", owner=APP.id, service="shop-web", domain="a.test"))
    await update_policy(store.raw, APP.id, lambda _: AppPolicy(sleep_after_s=3))
    await report(store.raw, APP)
    await store.raw.put(key, b"{")
    await report_jobs(host, web_job("web", is_up=True))
    async with managing_sleep(store, host, lambda _: CrashHistory()) as health:
        await asyncio.sleep(30)
        assert await phase(store.raw, APP) == "awake"
        await store.raw.delete(key)
        await wait_for_phase(store.raw, APP, "draining")
        await asyncio.sleep(1)
        pass_count = health.pass_counts["sleep"]
        await store.create_app(OTHER_APP)
        await asyncio.sleep(60)
        assert health.pass_counts["sleep"] == pass_count, "neither time nor another app causes work"


@pytest.mark.parametrize(
    ("key", "can_wake"),
    [
        (SLEEP_STATES.key("{app.id}"), True),
        (POLICIES.key("{app.id}"), True),
        (tables.DEPLOYMENT_LOCKS.key("{app.id}"), True),
        (tables.FORMATIONS.key("{app.id}/other"), True),
        (tables.FORMATIONS.key("{app.id}/{app.release_id}"), False),
        (tables.APPS.key("{app.id}"), False),
        (tables.RELEASES.key("{app.id}/{app.release_id}"), False),
        (tables.ARTIFACTS.key("{artifact_id}"), False),
        (tables.RESOURCE_ENV.key("{app.id}"), False),
        (tables.TRASH.key("{app.id}"), False),
        (VOLUMES.key("{app.id}.data"), False),
        (SUSPENSIONS.key("{app.id}"), False),
    ],
)
async def test_held_app_wakes_or_refuses_requests_at_once(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store, key: str, can_wake: bool
) -> None:
    async with running_controller(discovery, "first") as first:
        async with FullControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client:
            app = await running_app(client, host, 2)
            await put_to_sleep(client, raw_store, host, app)
            key = key.format(app=app, artifact_id=(await client.release(app.id, app.release_id)).artifact_ids[0])
    original = await raw_store.get(key)
    await raw_store.put(key, b"{")
    async with running_controller(discovery, "second"):
        await asyncio.sleep(30)
        if key != SLEEP_STATES.key(app.id):
            assert (await phase(raw_store, app), len(host.starts)) == ("asleep", 2)
            await SLEEP_STATES.delete(raw_store, app.id)  # as a router with a request does
            await asyncio.sleep(0.1)
            assert await phase(raw_store, app) == ("awake" if can_wake else "failing")
        await asyncio.sleep(10)
        assert len(host.up_jobs()) == (2 if can_wake else 0)
        if not can_wake:
            await (raw_store.put(key, original.value) if original else raw_store.delete(key))
            await asyncio.sleep(60)
            assert (await phase(raw_store, app), len(host.up_jobs())) == ("awake", 2)
