"""The list of current problems, the node endpoints, and the debouncing of alerts."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.loops.alerts.debounce import ProblemDebouncer
from controller.loops.alerts.monitor import ProblemMonitor
from controller.loops.alerts.nodes import NodeChecker
from controller.model.alerts import NodeJob, NodeUsage
from controller.model.apps import App
from controller.model.ci import Delivery, DeliveryQueue
from controller.model.cron import NewSchedule, Schedule, ScheduleRun
from controller.model.deployments import Deployment, NewDeployment, RestartPlan
from controller.model.endpoints.cron import ADD_SCHEDULE, RUN_SCHEDULE
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.nodes import DRAIN_NODE, LIST_NODES, UNDRAIN_NODE
from controller.model.events import Event
from controller.model.formations import Scale
from controller.server.cluster_status import current_problems, describe_nodes, set_draining
from controller.state.alerts.problems import failed_deploys, failed_runs, from_condition, from_conditions, merge_by_id
from controller.state.store import ControllerStore
from discovery.client import Services
from discovery.kit.supervisor import supervise
from discovery.types import Delete
from discovery.wire.errors import Conflict, NotFound
from discovery.wire.http.server import RequestContext
from hostd.client import NodeRecords
from hostd.tables import PROBLEMS
from hostd.types.cluster import Node, NodeReport
from hostd.types.conditions import Condition
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.loops.alerts.support import wait_for_kinds
from tests.controller.state.fleet.support import leader_term, report_jobs, web_job
from tests.controller.state.support import APP, DEPLOYMENT
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import list_of


async def test_node_problems_keep_their_identity_and_are_announced(
    api: ControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    host.conditions = (Condition("disk", "86 % full", "Free some."),)
    (before,) = await wait_for_kinds(api, "disk")
    host.lost_nodes, host.conditions = (Node(id="two", address="10.0.0.2"),), (Condition("disk", "99 %", "", True),)
    _, after = await wait_for_kinds(api, "node-unreachable", "disk")
    assert after == replace(before, severity="critical", message="99 %", hint="")
    host.lost_nodes, host.conditions = (), ()
    await wait_for_kinds(api)
    kinds = [
        event.kind for event in await list_of(store.raw, tables.EVENTS.prefix, Event) if event.object_id == before.id
    ]
    assert kinds == ["problem", "problem", "problem_deleted"]


async def test_app_problems_name_their_job_and_end(
    api: ControllerClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    broken = await new_release(client, app, "crash", "7")
    await client.create_deployment(app.id, NewDeployment(release_id=broken.id))
    (problem,) = await wait_for_kinds(api, "deploy-failed")
    assert (problem.app_id, host.jobs[problem.job_id].exit_status) == (app.id, 7)
    await client.restart(app.id)
    await wait_for_kinds(api)

    schedule = NewSchedule(name="nightly", cron_expression="0 0 1 1 *", args=("crash", "3"))
    await api.send(ADD_SCHEDULE("example", body=schedule))
    await api.send(RUN_SCHEDULE("example", "nightly"))
    (problem,) = await wait_for_kinds(api, "cron-failed")
    assert host.jobs[problem.job_id].ended_at == problem.log_at

    await client.set_release(app.id, broken.id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    problem, _ = await wait_for_kinds(api, "app-failing", "cron-failed")
    assert (problem.severity, host.jobs[problem.job_id].exit_status) == ("critical", 7)
    await api.send(DELETE_APP("example"))
    await wait_for_kinds(api)


async def test_drain_spares_the_last_node(api: ControllerClient, host: FakeHost, store: ControllerStore) -> None:
    host.lost_nodes = (Node(id="two", address="10.0.0.2"),)
    await NodeRecords(store.raw).add(host.lost_nodes[0])
    await wait_for_kinds(api, "node-unreachable")
    with pytest.raises(Conflict, match="only node"):
        await api.send(DRAIN_NODE("one"))
    with pytest.raises(NotFound):
        await api.send(DRAIN_NODE("three"))
    for endpoint, is_draining in ((DRAIN_NODE, True), (UNDRAIN_NODE, False)):
        await api.send(endpoint("two"))
        nodes = (await api.send(LIST_NODES())).nodes
        assert [(node.state, node.is_draining) for node in nodes] == [("up", False), ("unreachable", is_draining)]


def test_failed_deploy_omits_output_and_includes_webhook_builds() -> None:
    apps = {"a": App(id="a", name="shop", release_id="1")}
    error = "web exited; its last lines:\n  SECRET"
    failed = Deployment(
        id="d",
        app_id="a",
        old_release_id="1",
        new_release_id="2",
        status="failed",
        timeout_s=1,
        error=error,
        created_at=10,
        finished_at=11,
    )
    deliveries = {"a": Delivery(number=4, event="push", state="failed", received_at=5, message="SECRET")}
    (rollout,) = failed_deploys(apps, [failed], deliveries, [])
    (build,) = failed_deploys(apps, [], deliveries, [])
    assert rollout.id == build.id
    (overtaken,) = failed_deploys(apps, [], deliveries, [], has_newer_attempt=True)
    assert "retry 4" in repr(build)
    assert "retry 4" not in repr(overtaken)
    assert "SECRET" not in repr((rollout, build))
    assert not list(failed_deploys(apps, [replace(failed, status="complete")], deliveries, []))


def test_no_finding_is_lost_to_a_shared_id() -> None:
    conditions = [Condition("network", "A."), Condition("network", "B."), Condition("network", "C.", subject="c")]
    assert [item.message for item in merge_by_id(map(from_condition, conditions)).values()] == ["A. B.", "C."]


@pytest.mark.parametrize(
    ("kind", "is_inherited", "present_s", "expected_s"),
    [
        ("disk", False, range(20), []),
        ("disk", False, range(100), [30, 160]),
        ("disk", False, range(0, 401, 40), [40, 461]),
        ("app-failing", False, range(0, 500, 140), [140, 601]),
        ("deploy-failed", False, range(1), [0, 61]),
        ("database-down", True, range(0), [180]),
        ("database-down", True, range(120, 300), [360]),
    ],
)
def test_debouncing(kind: str, is_inherited: bool, present_s: range, expected_s: list[int]) -> None:
    problem, debouncer = from_condition(Condition(kind, "")), ProblemDebouncer()
    is_reported, message_times_s = is_inherited, []
    for now_s in range(1000):
        debouncer.observe({problem.id: problem} if now_s in present_s else {}, now_s)
        if debouncer.has_ended(problem.id) if is_reported else problem.id in debouncer.started:
            is_reported = not is_reported
            message_times_s.append(now_s)
    assert message_times_s == expected_s


def test_id_identifies_the_incident_and_the_worst_severity_wins() -> None:
    base = Condition("app-waiting", "A.", app="shop")
    first, later = from_condition(base, "1"), from_condition(Condition("app-failing", "B.", app="renamed"), "1")
    for order, message in (((first, later, first), "A. B."), ((later, first), "B. A.")):
        assert merge_by_id(order) == {first.id: replace(later, message=message)}
    assert (
        len(
            {
                from_condition(replace(base, **{field: "x"})).id
                for field in ("kind", "node", "app", "subject", "message")
            }
        )
        == 5
    )
    assert from_condition(replace(base, hint="a\nb")).hint == "a b"


def test_failed_deploy_lasts_until_another_one_finishes_and_names_its_last_job() -> None:
    apps = {APP.id: replace(APP, release_id="r1")}
    failed = replace(DEPLOYMENT, status="failed", error="crashed.", created_at=2, finished_at=3)
    others = [replace(failed, status="complete", created_at=1), replace(DEPLOYMENT, created_at=4)]
    jobs = [
        web_job(id, {"release": release}, ended_at=index)
        for index, (id, release) in enumerate((("a", "r2"), ("b", "r2"), ("c", "r1")))
    ]
    (problem,) = failed_deploys(
        apps, [failed, *others], {APP.id: Delivery(event="push", state="deployed", received_at=9)}, jobs
    )
    assert (problem.message, problem.job_id, problem.log_at) == ("The last deploy of app shop failed: crashed.", "b", 3)
    assert "restart" not in problem.hint
    restart = replace(failed, old_processes={"web": 1}, restart=RestartPlan(job_ids=()))
    for meta, advice in (({}, "`flynn -a shop restart`."), ({"system": "true"}, "run the update again.")):
        (problem,) = failed_deploys({APP.id: replace(apps[APP.id], meta=meta)}, [restart], {}, [])
        assert problem.message.startswith("The last restart")
        assert problem.hint.endswith(advice)
    assert not list(failed_deploys(apps, [replace(failed, old_release_id="r0")], {}, []))


@pytest.mark.parametrize(
    ("states", "outcomes"),
    [
        (["running"], []),
        (["done", "failed"], []),
        (["running", "failed"], ["failed: x."]),
        (["missed", "done"], ["was missed: x."]),
    ],
)
def test_last_finished_run_decides_whether_a_schedule_fails(states: list[Any], outcomes: list[str]) -> None:
    runs = tuple(ScheduleRun(due_at=0, state=state, reason="x") for state in states)
    schedule = Schedule(name="a", cron_expression="", args=(), app_id=APP.id, due_at=0, runs=runs)
    assert [item.message.partition("shop ")[2] for item in failed_runs({APP.id: APP}, [schedule])] == outcomes


async def test_monitor_follows_stored_conditions_and_finished_webhook_deploys(
    store: ControllerStore, host: FakeHost
) -> None:
    async def kinds() -> list[str]:
        await asyncio.sleep(2)
        return [problem.kind for problem in await current_problems(store)]

    await store.create_app(APP)
    failed = Delivery(event="push", action="deploy", state="failed")
    deliveries = failed, replace(failed, action="review", state="deployed"), replace(failed, state="running")
    await store.raw.put(tables.WEBHOOK_QUEUES.key(APP.id), encode(DeliveryQueue(deliveries=deliveries)))
    async with leader_term(store, host) as term:
        ProblemMonitor(store, term.informers, term.hosts, "").start(term.supervisor)
        assert await kinds() == ["leader", "deploy-failed"]
        await store.raw.put(PROBLEMS.key("a"), encode([Condition("disk", "")]))
        assert await kinds() == ["leader", "disk", "deploy-failed"]
        await store.raw.txn([], [Delete(PROBLEMS.key("a")), Delete(tables.WEBHOOK_QUEUES.key(APP.id))])
        assert await kinds() == ["leader"]


async def test_node_list_has_usage_and_active_jobs_and_a_failing_check_is_reported(
    store: ControllerStore, host: FakeHost
) -> None:
    await report_jobs(host, web_job("a", started_at=5), web_job("b", status="done"))
    async with leader_term(store, host) as term, Services(host.discoverd) as services:
        checker = NodeChecker(store, term.hosts, "")
        async with supervise() as supervisor:
            checker.start(supervisor, lambda: None)
            await asyncio.sleep(1)
            await set_draining(store, "one", True)
            (node,) = (await describe_nodes(store, term.hosts)).nodes
            assert node.usage
            assert (node.state, node.usage.disk_bytes, node.usage.disk_percent) == ("draining", 2**40, 0)
            assert node.jobs == (
                NodeJob(id="a", app="shop", type="web", state="starting", started_at=5, pin_reason=""),
            )
            host.conditions = (Condition("disk", "full"),)
            await asyncio.sleep(11)
            await services.deregister("hostd", "one")
            for tasks in ([], ["node checks"]):
                await asyncio.sleep(45)
                assert [finding.kind for finding in checker.findings] == ["disk"]
                assert [failure.task for failure in supervisor.health.problems()] == tasks


def test_only_a_crash_loop_names_the_last_failed_job_of_its_type() -> None:
    jobs = [
        web_job("a", ended_at=1),
        web_job("b", {"type": "worker"}, ended_at=2),
        web_job("c", {"app": "other"}, ended_at=3),
    ]
    conditions = [Condition(kind, "", app="shop", node="one", subject="web") for kind in ("app-failing", "app-waiting")]
    assert [(item.node, item.job_id, item.log_at) for item in from_conditions(conditions, {APP.id: APP}, jobs)] == [
        ("one", "a", 1),
        ("one", "", 0),
    ]


async def test_new_finding_is_rechecked_soon_and_usage_alone_causes_no_event(
    store: ControllerStore, discovery: MemoryDiscovery
) -> None:
    report = NodeReport(
        host_id="one", version="1", disk_bytes=200, disk_free_bytes=150, memory_bytes=10, memory_available_bytes=4
    )

    class ReportingHost(FakeHost):
        async def report(self, _: RequestContext) -> NodeReport:
            return report

    host = ReportingHost("one", discovery.directory, discovery.address)
    host.lost_nodes = (Node(id="two", address="10.0.0.2"),)
    async with host.serve(), host.register(), leader_term(store, host) as term:
        checker = NodeChecker(store, term.hosts, "")
        async with supervise() as supervisor:
            checker.start(supervisor, lambda: None)
            await asyncio.sleep(1)
            assert [finding.kind for finding in checker.findings or ()] == ["node-unreachable"]
            host.lost_nodes = ()
            await asyncio.sleep(8)
            assert checker.findings == []
            report = replace(report, disk_free_bytes=100)
            for delay_s, percent in ((45, 25), (20, 50)):
                await asyncio.sleep(delay_s)
                (node,) = (await describe_nodes(store, term.hosts)).nodes
                assert (node.version, node.address) == ("1", "127.0.0.1")
                assert node.usage == NodeUsage(disk_bytes=200, disk_percent=percent, memory_bytes=10, memory_percent=60)
    await set_draining(store, "one", True)
    assert [event.object_id for event in await list_of(store.raw, tables.EVENTS.prefix, Event)] == ["", "", "one"]
