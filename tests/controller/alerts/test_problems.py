"""The list of current problems, the node endpoints, and the debouncing of alerts."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from controller.alerts.debounce import ProblemDebouncer
from controller.alerts.problems import failed_deploys, from_condition, merge_by_id
from controller.alerts.types import NodeList, Problem
from controller.ci.types import Delivery
from controller.state import keyspace
from controller.state.store import ControllerStore
from controller.types import App, Deployment, Event, NewDeployment, NewSchedule, Scale
from discovery.wire.errors import Conflict, NotFound
from discovery.wire.http.client import HttpClient
from hostd.client import NodeRecords
from hostd.types import Condition, Node
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until


async def wait_for_kinds(api: HttpClient, *kinds: str) -> list[Problem]:
    found: list[Problem] = []

    async def has_kinds() -> bool:
        found[:] = await api.request("GET", "/problems", into=list[Problem])
        return tuple(problem.kind for problem in found) == kinds

    await async_wait_until(f"the problems are {kinds}", has_kinds, 120)
    return found


async def test_node_problems_keep_their_identity_and_are_announced(
    api: HttpClient, host: FakeHost, store: ControllerStore
) -> None:
    host.conditions = (Condition("disk", "86 % full", "Free some."),)
    (before,) = await wait_for_kinds(api, "disk")
    host.lost_nodes, host.conditions = (Node(id="two", address="10.0.0.2"),), (Condition("disk", "99 %", "", True),)
    _, after = await wait_for_kinds(api, "node-unreachable", "disk")
    assert after == replace(before, severity="critical", message="99 %", hint="")
    host.lost_nodes, host.conditions = (), ()
    await wait_for_kinds(api)
    kinds = [event.kind for event in await store.list_of(keyspace.EVENTS_PREFIX, Event) if event.object_id == before.id]
    assert kinds == ["problem", "problem", "problem_deleted"]


async def test_app_problems_name_their_job_and_end(
    api: HttpClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    broken = await new_release(client, app, "crash", "7")
    await client.create_deployment(app.id, NewDeployment(release_id=broken.id))
    (problem,) = await wait_for_kinds(api, "deploy-failed")
    assert (problem.app_id, host.jobs[problem.job_id].exit_status) == (app.id, 7)
    await client.restart(app.id)
    await wait_for_kinds(api)

    schedule = NewSchedule(name="nightly", cron_expression="0 0 1 1 *", args=("crash", "3"))
    await api.request("POST", "/apps/example/schedules", body=schedule)
    await api.request("POST", "/apps/example/schedules/nightly/runs")
    (problem,) = await wait_for_kinds(api, "cron-failed")
    assert host.jobs[problem.job_id].ended_at == problem.log_at

    await client.set_release(app.id, broken.id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    problem, _ = await wait_for_kinds(api, "app-failing", "cron-failed")
    assert (problem.severity, host.jobs[problem.job_id].exit_status) == ("critical", 7)
    await api.request("DELETE", "/apps/example")
    await wait_for_kinds(api)


async def test_drain_spares_the_last_node(api: HttpClient, host: FakeHost, store: ControllerStore) -> None:
    host.lost_nodes = (Node(id="two", address="10.0.0.2"),)
    await NodeRecords(store.raw).add(host.lost_nodes[0])
    await wait_for_kinds(api, "node-unreachable")
    with pytest.raises(Conflict, match="only node"):
        await api.request("PUT", "/nodes/one/drain")
    with pytest.raises(NotFound):
        await api.request("PUT", "/nodes/three/drain")
    for method, is_draining in (("PUT", True), ("DELETE", False)):
        await api.request(method, "/nodes/two/drain")
        nodes = (await api.request("GET", "/nodes", into=NodeList)).nodes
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
