"""Autoscaling in a real controller: the API, the leader's task, and how they treat deployments and manual scaling."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.loops.autoscaling.loop import Autoscaler
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.autoscaling import LIST_AUTOSCALE_RULES, REMOVE_AUTOSCALE_RULE, SET_AUTOSCALE_RULE
from controller.model.endpoints.sleep import SET_SLEEP
from controller.model.errors import AppNotFound, AutoscaleRuleNotFound, NoRelease, UnknownProcessType
from controller.model.formations import (
    AutoscaleRule,
    AutoscaleStatus,
    Formation,
    NewAutoscaleRule,
    Scale,
    SleepSettings,
)
from controller.model.releases import ProcessType
from controller.state.autoscaling import records
from controller.state.autoscaling.records import AutoscaleRules
from controller.state.autoscaling.sampling import AutoscaledType, pause_reason
from controller.state.load import LoadTracker
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.types import Put
from discovery.wire.errors import Invalid
from hostd.tables import SUSPENSIONS
from hostd.types.volumes import VolumeMount
from router.routes import Routes
from router.settings import read_policy
from router.tables import LOAD_REPORTS, POLICIES, SLEEP_STATES
from router.types import AppPolicy, LoadReport, Route, ServiceLoad, SleepState
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import leader_term
from tests.controller.state.support import APP, RELEASE
from tests.support.waiting import async_wait_until


@pytest.fixture
async def http(controller: ControllerDaemon) -> AsyncIterator[ControllerClient]:
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        yield http


@pytest.fixture
async def app(client: FullControllerClient, host: FakeHost) -> App:
    return await running_app(client, host, count=1)


async def autoscale(http: ControllerClient, type: str = "web", **fields: Any) -> AutoscaleRule:
    body: dict[str, Any] = {"min_count": 1, "max_count": 4, "down_after_s": records.DOWN_AFTER_MIN_S} | fields
    return await http.send(SET_AUTOSCALE_RULE("example", type, body=NewAutoscaleRule(**body)))


async def web_status(http: ControllerClient) -> AutoscaleStatus:
    return (await http.send(LIST_AUTOSCALE_RULES("example")))[0]


async def report_requests(store: Store, app: App, count: int) -> None:
    services = {"example-web": ServiceLoad(app_id=app.id, concurrent_requests=count)}
    await store.put(LOAD_REPORTS.key("one"), msgspec.json.encode(LoadReport(host_ip="127.0.0.1", services=services)))


async def wait_for_jobs(host: FakeHost, count: int) -> None:
    await async_wait_until(f"{count} jobs are up", lambda: len(host.up_jobs()) == count, 120)


async def test_count_follows_requests_and_each_change_has_a_reason(
    http: ControllerClient, host: FakeHost, app: App, raw_store: Store
) -> None:
    await report_requests(raw_store, app, 30)
    await autoscale(http, metric="requests", target=10)
    await wait_for_jobs(host, 3)
    assert (await read_policy(raw_store, app.id)).reports_load
    assert (await web_status(http)).load_per_job == 10
    await report_requests(raw_store, app, 0)
    await wait_for_jobs(host, 1)
    changes = (await web_status(http)).changes
    assert (changes[-1].old_count, changes[-1].new_count, changes[0].new_count) == (1, 3, 1)
    assert changes[-1].reason == "30 concurrent requests per job; the target is 10 concurrent requests per job"

    await http.send(REMOVE_AUTOSCALE_RULE("example", "web"))

    async def has_no_policy() -> bool:
        return await raw_store.get(POLICIES.key(app.id)) is None

    await async_wait_until("the routers stop reporting", has_no_policy)
    with pytest.raises(AutoscaleRuleNotFound):
        await http.send(REMOVE_AUTOSCALE_RULE("example", "web"))


async def test_count_follows_cpu_use_relative_to_a_quota_below_one_core(
    http: ControllerClient, client: FullControllerClient, host: FakeHost, app: App
) -> None:
    process = msgspec.convert({"args": ["serve"], "resources": {"cpu_quota_millicores": 100}}, ProcessType)
    await deploy(client, app, process)
    host.cpu_cores_per_job = 0.1
    await autoscale(http)
    await wait_for_jobs(host, 4)
    host.cpu_cores_per_job = 0
    await wait_for_jobs(host, 1)


async def deploy(client: FullControllerClient, app: App, process: ProcessType) -> None:
    release = await new_release(client, app, processes={"web": process})
    deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    assert [event async for event in client.deployment_events(deployment.id)][-1].status == "complete"


async def test_rule_pauses_during_a_deployment_and_applies_to_the_new_release(
    http: ControllerClient, client: FullControllerClient, host: FakeHost, app: App
) -> None:
    release = await new_release(client, app, "never-up")
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await autoscale(http, min_count=3)
    status = await web_status(http)
    assert (status.pause_reason, status.count) == ("a deployment is in progress", 1)
    await async_wait_until("the new job runs", lambda: len(host.running_jobs()) == 2)
    host.end(host.running_jobs()[1].spec.id)
    await wait_for_jobs(host, 3)

    await deploy(client, app, ProcessType(args=("serve",)))
    await autoscale(http, max_count=2, down_after_s=3600)
    await wait_for_jobs(host, 2)
    assert {job.spec.labels["release"] for job in host.up_jobs()} == {(await client.app(app.id)).release_id}

    await deploy(client, app, ProcessType(args=("serve",), is_global=True))
    assert (await web_status(http)).pause_reason == "it runs once on each node"


async def test_manual_scale_is_limited_to_the_range_and_zero_pauses(
    http: ControllerClient, client: FullControllerClient, host: FakeHost, app: App
) -> None:
    await autoscale(http, min_count=2, down_after_s=3600)
    with pytest.raises(Invalid, match=r"web=5 is outside its autoscaling range 2\.\.4"):
        await client.scale(app.id, Scale(processes={"web": 5}))
    await client.scale(app.id, Scale(processes={"web": 4}))
    await wait_for_jobs(host, 4)
    await client.scale(app.id, Scale(processes={"web": 0}))
    await wait_for_jobs(host, 0)
    assert "scaled to 0" in (await web_status(http)).pause_reason
    await autoscale(http, min_count=2)
    await wait_for_jobs(host, 2)


async def test_range_does_not_limit_a_type_that_has_become_a_singleton(
    http: ControllerClient, client: FullControllerClient, app: App
) -> None:
    await autoscale(http, min_count=2)
    await client.scale(app.id, Scale(processes={"web": 0}))
    await deploy(client, app, ProcessType(args=("serve",), is_singleton=True))
    assert (await client.scale(app.id, Scale(processes={"web": 1}))).processes == {"web": 1}


async def test_requests_rule_needs_a_route_that_counts_requests(
    http: ControllerClient, app: App, raw_store: Store
) -> None:
    await autoscale(http, metric="requests", target=10)
    routes = Routes(raw_store)
    (http_route,) = await routes.list(app.id)
    await routes.add(Route(id="udp", kind="udp", owner=app.id, service="example-web"))
    await routes.remove(http_route.id)
    assert (await web_status(http)).pause_reason == "no route leads to it over HTTP or TCP"
    with pytest.raises(Invalid, match="no route leads to it"):
        await autoscale(http, metric="requests", target=10)


async def test_sleeping_app_returns_to_its_minimum_without_being_woken(
    http: ControllerClient, client: FullControllerClient, host: FakeHost, app: App, store: ControllerStore
) -> None:
    await autoscale(http, min_count=2, down_after_s=3600)
    await client.scale(app.id, Scale(processes={"web": 4}))
    await wait_for_jobs(host, 4)
    await http.send(SET_SLEEP("example", body=SleepSettings(after_s=3600)))
    await store.raw.put(SLEEP_STATES.key(app.id), msgspec.json.encode(SleepState(phase="asleep")))

    async def is_at_minimum() -> bool:
        return (await web_status(http)).count == 2

    await async_wait_until("the count is at the minimum", is_at_minimum)
    await wait_for_jobs(host, 0)
    status = await web_status(http)
    assert status.pause_reason == status.changes[0].reason == "the app is asleep"
    await store.wake(app.id)
    await wait_for_jobs(host, 2)


async def test_decision_is_not_applied_after_a_concurrent_change(
    http: ControllerClient, app: App, store: ControllerStore
) -> None:
    rules, rule = AutoscaleRules(store), await autoscale(http, down_after_s=3600)
    assert not await rules.apply(rule, app.release_id, 2, 3, "the count is outdated")
    assert not await rules.apply(msgspec.structs.replace(rule, max_count=9), app.release_id, 1, 9, "outdated rule")
    await store.raw.put(tables.DEPLOYMENT_LOCKS.key(app.id), b"id")
    assert not await rules.apply(rule, app.release_id, 1, 2, "a deployment has begun")
    await store.raw.delete(tables.DEPLOYMENT_LOCKS.key(app.id))
    assert await rules.apply(rule, app.release_id, 1, 2, "nothing has changed")
    assert [change.reason for change in await rules.changes(rule)] == ["nothing has changed"]


async def test_deleting_the_app_removes_its_rules(
    http: ControllerClient, client: FullControllerClient, app: App, raw_store: Store
) -> None:
    await autoscale(http, metric="requests", target=5)
    await client.delete_app(app.id, purges=True)
    assert not (await raw_store.range(tables.AUTOSCALE_RULES.prefix)).items


async def test_invalid_rules_are_refused(http: ControllerClient, client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    with pytest.raises(NoRelease):
        await autoscale(http)
    processes = {
        "web": ProcessType(args=("serve",)),
        "worker": ProcessType(args=("serve",)),
        "clock": ProcessType(args=("serve",), is_singleton=True),
        "db": ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data", is_exclusive=True),)),
    }
    await client.set_release(app.id, (await new_release(client, app, processes=processes)).id)
    with pytest.raises(UnknownProcessType):
        await autoscale(http, "wbe")
    invalid_rules: list[tuple[str, dict[str, Any], str]] = [
        ("clock", {}, "it runs once in the cluster"),
        ("db", {}, "only one job can mount"),
        ("worker", {"metric": "requests"}, "no route leads to it"),
        ("web", {"min_count": 0}, "invalid range"),
        ("web", {"min_count": 5}, "invalid range"),
        ("web", {"max_count": 501}, "invalid range"),
        ("web", {"target": 0}, "invalid cpu target"),
        ("web", {"down_after_s": 1e9}, "invalid scale-down delay"),
    ]
    for type, fields, message in invalid_rules:
        with pytest.raises(Invalid, match=message):
            await autoscale(http, type, **fields)
    assert await http.send(LIST_AUTOSCALE_RULES("example")) == []


async def test_unusable_records_do_not_stop_autoscaling_and_policies_are_repaired(
    store: ControllerStore, host: FakeHost
) -> None:
    async def reporting_ids() -> list[str]:
        return [id for id in ("system", "unruled", "working") if (await read_policy(store.raw, id)).reports_load]

    ids = ("no-app", "no-formation", "no-release", "system", "working")
    for id in ids:
        rule = AutoscaleRule(
            app_id=id, type="web", min_count=2, max_count=4, metric="cpu" if id == "system" else "requests"
        )
        values = {
            "app": (tables.APPS.key(id), App(id=id, name=id, release_id=id, meta={id: "true"})),
            "formation": (
                tables.FORMATIONS.key(f"{id}/{id}"),
                Formation(app_id=id, release_id=id, processes={"web": 1, "clock": 1}),
            ),
            "release": (
                tables.RELEASES.key(f"{id}/{id}"),
                replace(RELEASE, id=id, app_id=id, processes={"web": ProcessType()}),
            ),
            "rule": (tables.AUTOSCALE_RULES.key(f"{id}/web"), rule),
        }
        await store.raw.txn(
            [], [Put(key, encode(value)) for kind, (key, value) in values.items() if id != f"no-{kind}"]
        )
    for id in ("no-app", "other"):
        await store.raw.put(POLICIES.key(id), b"malformed")
    await store.raw.put(POLICIES.key("unruled"), encode(AppPolicy(reports_load=True)))
    async with leader_term(store, host) as term:
        Autoscaler(store, term.desired, term.hosts, LoadTracker(term.informers)).start(term.supervisor, term.informers)
        await asyncio.sleep(1)
        assert await reporting_ids() == ["working"]
        await store.raw.delete(POLICIES.key("working"))
        await asyncio.sleep(15)
        assert await reporting_ids() == ["working"]
    assert [(await store.formations(id))[0].processes for id in ids[-2:]] == [
        {"web": 1, "clock": 1},
        {"web": 2, "clock": 1},
    ]


def test_workers_of_a_sleeping_app_are_still_autoscaled() -> None:
    rule = AutoscaleRule(app_id=APP.id, type="worker", min_count=1, max_count=4)
    formation = Formation(app_id=APP.id, release_id="r1", processes={"worker": 1})
    for type, reason in (("worker", ""), ("web", "release v0 has no such process type")):
        target = AutoscaledType(rule, APP, replace(RELEASE, processes={type: ProcessType()}), formation)
        assert pause_reason(target, is_deploying=False, is_asleep=True) == reason


async def test_rule_needs_its_app_allows_its_minimum_and_lists_only_its_changes(store: ControllerStore) -> None:
    rules, new = AutoscaleRules(store), NewAutoscaleRule(min_count=2, max_count=20)
    release = replace(RELEASE, artifact_ids=("a",), processes=dict.fromkeys(("web", "worker"), ProcessType()))
    with pytest.raises(AppNotFound):
        await rules.put(APP, release, "web", new)
    await store.create_app(APP)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 2})
    web, worker = [await rules.put(APP, release, type, new) for type in release.processes]
    await rules.check_manual_scale(APP, release, {"web": 2})
    with pytest.raises(Invalid):
        await rules.check_manual_scale(APP, release, {"worker": 1})
    for count in range(2, 13):
        assert await rules.apply(web, "r1", count, count + 1, "")
    assert [change.new_count for change in await rules.changes(web)] == list(range(13, 3, -1))
    assert await rules.changes(worker) == await rules.changes(replace(web, app_id="other")) == ()


async def test_status_has_the_load_of_each_measurable_type_and_why_jobs_wait(
    http: ControllerClient, client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app = await client.create_app(NewApp(name="example"))
    serve = ProcessType(args=("serve",))
    processes = {
        "web": serve,
        "worker": serve,
        "stuck": ProcessType(args=("serve",), tags={"gpu": "true"}),
        "paused": serve,
    }
    await client.set_release(app.id, (await new_release(client, app, processes=processes)).id)
    host.cpu_cores_per_job = 0.5
    await autoscale(http, metric="requests", target=10)
    for type in ("worker", "stuck", "paused"):
        await autoscale(http, type, min_count=2)
    await client.scale(app.id, Scale(processes={"paused": 0}))
    await asyncio.sleep(5)
    statuses = await http.send(LIST_AUTOSCALE_RULES("example"))
    assert {item.rule.type: (item.count, item.load_per_job, item.wait_reason) for item in statuses} == {
        "web": (1, None, ""),  # No router has reported.
        "worker": (2, pytest.approx(50, abs=5), ""),
        "stuck": (2, None, (await store.waiting_reasons(app.id))["stuck"]),
        "paused": (0, None, ""),
    }


async def test_new_rule_keeps_the_count_and_starts_nothing_during_a_deployment(
    http: ControllerClient, client: FullControllerClient, app: App, store: ControllerStore
) -> None:
    await client.scale(app.id, Scale(processes={"web": 3}))
    await autoscale(http)
    assert (await web_status(http)).count == 3
    await client.scale(app.id, Scale(processes={"web": 0}))
    await store.raw.put(tables.DEPLOYMENT_LOCKS.key(app.id), b"id")
    await autoscale(http)
    assert (await web_status(http)).count == 0


async def test_app_that_fails_to_wake_is_not_reported_as_asleep(
    http: ControllerClient, app: App, raw_store: Store
) -> None:
    await autoscale(http)
    await http.send(SET_SLEEP("example", body=SleepSettings(after_s=3600)))
    await raw_store.put(SLEEP_STATES.key(app.id), msgspec.json.encode(SleepState(phase="failing")))
    assert not (await web_status(http)).pause_reason


@pytest.mark.parametrize("key", [tables.FORMATIONS.key(f"{APP.id}/other"), SUSPENSIONS.key(APP.id)])
async def test_frozen_or_suspended_app_is_not_scaled(store: ControllerStore, host: FakeHost, key: str) -> None:
    async def count_after(delay_s: float) -> int:
        await asyncio.sleep(delay_s)
        return term.desired.formations[f"{APP.id}/r1"].processes["web"]

    release = replace(RELEASE, id="r1", app_id=APP.id, processes={"web": ProcessType()})
    await store.create_app(replace(APP, release_id="r1"))
    await tables.RELEASES.put(store.raw, f"{APP.id}/r1", release)
    await store.set_formation(APP.id, "r1", lambda _: {"web": 1})
    rule = AutoscaleRule(app_id=APP.id, type="web", min_count=2, max_count=3)
    await tables.AUTOSCALE_RULES.put(store.raw, f"{APP.id}/web", rule)
    await store.raw.put(key, b"{")
    async with leader_term(store, host) as term:
        Autoscaler(store, term.desired, term.hosts, LoadTracker(term.informers)).start(term.supervisor, term.informers)
        assert await count_after(30) == 1
        await store.raw.delete(key)
        assert await count_after(10) == 2
