"""A bug in any background task of the controller stays in that task, and causes an alert."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from controller import daemon, tables
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.loops.missing_blobs import MissingBlobs
from controller.model.apps import App, NewApp
from controller.model.auth import RoleGrant
from controller.model.ci import Delivery, DeliveryQueue, ForgeProgress
from controller.model.endpoints.alerts import LIST_PROBLEMS
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.meta import PING
from controller.model.endpoints.metrics import SCRAPE_METRICS
from controller.model.forks import StoredFork
from controller.model.formations import Scale
from controller.model.releases import ProcessType
from controller.state.audit import storage
from discovery.client import Services
from discovery.kit.health import TaskHealth
from discovery.kit.supervisor import Supervisor, supervise
from discovery.kit.workqueue import WorkQueue
from discovery.wire.errors import Unavailable
from discovery.wire.tls.services import TlsFiles
from hostd.problems import FALLBACK_REPORT_TASK, REPORT_TASK, report_task_failures, task_condition, task_conditions
from hostd.tables import CONTROLLER_LEADER, PROBLEMS
from hostd.types.jobs import Job
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.discovery.wire.tls.support import ensure_tls_dir
from tests.support.alert_receivers import HookReceiver
from tests.support.memory_store import MemoryDiscovery
from tests.support.task_faults import TaskFaults, task_faults
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

SHARD_COUNT = 4
NEEDED_FOR_SCALING = {"host events", "job start", "leader election", "scheduler", "watch /controller/desired/"}
ON_DEMAND_TASKS = ("job stop", "rollout", "volume move")
"""Tasks that exist only while they have work."""
CHANGE_TASKS = ("change", "change output")
"""These end with their change, whose submitter gets the failure. The tests of changes inject their faults."""
ALERT_TIMEOUT_S = 300


@pytest.fixture(autouse=True)
def faults() -> Iterator[TaskFaults]:
    with task_faults() as injected:
        yield injected


@pytest.fixture(autouse=True)
def queues(monkeypatch: pytest.MonkeyPatch) -> dict[str, WorkQueue]:
    """Collect the latest work queue of each name."""
    by_name, create = dict[str, WorkQueue](), Supervisor.queue

    def record(supervisor: Supervisor, name: str, *args: Any, **options: Any) -> WorkQueue:
        by_name[name] = create(supervisor, name, *args, **options)
        return by_name[name]

    monkeypatch.setattr(Supervisor, "queue", record)
    return by_name


@dataclass
class FaultScenario:
    controller: ControllerDaemon
    client: FullControllerClient
    hosts: list[FakeHost]
    hook: HookReceiver
    faults: TaskFaults
    queues: dict[str, WorkQueue]
    app: App

    def up_jobs(self) -> list[Job]:
        return [job for host in self.hosts for job in host.up_jobs() if job.spec.labels["app"] == self.app.id]

    async def wait_for_alert(self, task: str, event: str, owner: str = "controller") -> None:
        for _ in range(ALERT_TIMEOUT_S // 5):
            messages = [json.loads(body) for _, body in self.hook.requests]
            if any(f'"{task}" of {owner}' in item["text"] and item["event"] == event for item in messages):
                return
            await asyncio.sleep(5)
        pytest.fail(f"no alert says that the failure of {task!r} has {event}: {self.controller.health.problems()}")

    async def scale(self, task: str, count: int) -> None:
        await self.client.scale(self.app.id, Scale(processes={"web": count}))
        await async_wait_until(f"{count} jobs are up with {task!r}", lambda: len(self.up_jobs()) == count, 60)

    async def run(self, task: str, work: Callable[[], Awaitable[object]] | None = None) -> None:
        health, store = self.controller.health, self.controller.store.raw
        (job,), routes = self.up_jobs(), await self.controller.routes.list()
        leader, failure_count = await store.get(CONTROLLER_LEADER.key()), health.failure_counts[task]
        self.hook.requests.clear()

        self.faults.set(task)
        if work:
            await work()
        await self.client.scale(self.app.id, Scale(processes={"web": 2}))
        await asyncio.sleep(1)
        if health.failure_counts[task] == failure_count:
            assert task in self.queues, f"{task!r} is idle; give it work in this scenario"
            self.queues[task].add("")
        await self.wait_for_alert(task, "started")
        assert health.failure_counts[task] >= failure_count + 3
        assert {failure.task for failure in health.problems() if "InjectedFault" in failure.reason} == {task}
        assert await self.client.app(self.app.id) == self.app
        assert job in self.up_jobs(), task
        assert await self.controller.routes.list() == routes != [], task
        if task != "leader election":
            assert await store.get(CONTROLLER_LEADER.key()) == leader, task
        if task not in NEEDED_FOR_SCALING:
            await self.scale(task, 3)

        self.faults.set()
        await self.wait_for_alert(task, "ended")
        await self.scale(task, 1)
        await async_wait_until(f"all tasks have recovered from {task!r}", lambda: not health.problems(), 60)


@pytest.fixture
async def scenario(
    *,
    tmp_path: Path,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    hook: HookReceiver,
    faults: TaskFaults,
    queues: dict[str, WorkQueue],
) -> AsyncIterator[FaultScenario]:
    app = await running_app(client, host, 1)
    deliveries = (  # These start the loops for forges, and give work to those that observe attempts.
        Delivery(number=1, event="push", state="deployed", forge=ForgeProgress()),
        Delivery(number=2, event="deploy", state="running").with_details(runs_in="change", change_id="gone"),
        Delivery(number=3, event="push", state="running").with_details(runs_in="gitreceive", is_cancelled=True),
    )
    await tables.WEBHOOK_QUEUES.put(controller.store.raw, app.id, DeliveryQueue(deliveries=deliveries))
    fork = StoredFork(app_ids={}, change_id="", created_by="", expires_in_s=1)
    await tables.FORKS.put(controller.store.raw, app.id, fork)  # This starts the loop for forks.
    async with (
        aclosing(controller.backend.changes.notices("")) as notices,
        Services(host.discoverd) as services,
        supervise(controller.health) as supervisor,
    ):
        # A controller starts this task only if it has a certificate.
        MissingBlobs(controller.store.raw, services, TlsFiles(ensure_tls_dir(tmp_path / "tls") / "ca.pem")).start(
            supervisor
        )
        await anext(notices)
        await asyncio.sleep(10)
        yield FaultScenario(controller, client, [host], hook, faults, queues, app)


def task_names_in_source() -> set[str]:
    """Find the tasks in the controller's code, so that one that the scenario never starts is noticed."""
    root = Path(daemon.__file__).parent
    other_programs = [root / name for name in ("admin", "appliances", "blobstore", "web")]
    paths = [path for path in root.rglob("*.py") if not any(map(path.is_relative_to, other_programs))]
    return {name for path in paths for name in re.findall(r'supervisor\.\w+\(\s*"([^"]+)"', path.read_text())}


@pytest.mark.parametrize("shard", range(SHARD_COUNT))
async def test_each_task_fails_alone_and_is_reported_until_it_recovers(scenario: FaultScenario, shard: int) -> None:
    tasks = sorted(scenario.controller.health.pass_counts.keys() - ON_DEMAND_TASKS)
    assert NEEDED_FOR_SCALING | task_names_in_source() <= {*tasks, *ON_DEMAND_TASKS, *CHANGE_TASKS}
    for task in tasks[shard::SHARD_COUNT]:
        await scenario.run(task)


@pytest.mark.parametrize("task", ON_DEMAND_TASKS)
async def test_on_demand_task_fails_alone(scenario: FaultScenario, discovery: MemoryDiscovery, task: str) -> None:
    client, two = scenario.client, FakeHost("two", discovery.directory / "two", discovery.address)
    app = await client.create_app(NewApp(name="shop"))
    process = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),))
    await client.set_release(app.id, (await new_release(client, app, processes={"web": process})).id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await asyncio.sleep(10)
    work: dict[str, Callable[[], Awaitable[object]]] = {
        "job stop": lambda: client.scale(app.id, Scale(processes={"web": 0})),
        "rollout": lambda: client.restart(app.id),
        "volume move": lambda: client.move_volume(app.id, "data", "two"),
    }
    async with two.serve(), two.register():
        scenario.hosts.append(two)
        await asyncio.sleep(1)
        await scenario.run(task, work[task])


async def test_failing_task_of_a_node_or_a_system_job_causes_an_alert(scenario: FaultScenario, host: FakeHost) -> None:
    health, owners = TaskHealth(), (f"hostd on node {host.id}", "router")
    async with supervise(health) as supervisor:
        report_task_failures(supervisor, scenario.controller.store.raw, "router", "job-1")
        supervisor.every("sweep", 5, lambda: asyncio.sleep(0))
        for event, failing_tasks in (("started", ["sweep"]), ("ended", [])):
            scenario.hook.requests.clear()
            scenario.faults.set(*failing_tasks)
            await asyncio.sleep(60)
            host.conditions = tuple(task_conditions(health, owners[0], "See its log."))
            for owner in owners:
                await scenario.wait_for_alert("sweep", event, owner)


async def test_only_cluster_roles_see_a_failing_task(scenario: FaultScenario, api: ControllerClient) -> None:
    scenario.faults.set("problem monitor")
    scenario.queues["problem monitor"].add(scenario.app.id)
    await asyncio.sleep(5)
    (problem,) = await api.send(LIST_PROBLEMS())
    assert (problem.kind, problem.severity) == ("task", "critical")
    count = scenario.controller.health.failure_counts["problem monitor"]
    sample = f'flynn_controller_task_failures_total{{controller="test",task="problem monitor"}} {count}.0'
    assert sample.encode() in await api.send(SCRAPE_METRICS())
    token = await sign_in(scenario.controller, "alice", RoleGrant(role="admin", app_id=scenario.app.id))
    async with ControllerClient(api.address, key=token) as tenant:
        assert await tenant.send(LIST_PROBLEMS()) == []
        assert b"_task_" not in await tenant.send(SCRAPE_METRICS())


async def test_unwritten_audit_entry_is_a_critical_problem(scenario: FaultScenario, api: ControllerClient) -> None:
    async def refuse(*_: object) -> None:
        raise Unavailable("the disk is full")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(storage, "write_batch", refuse)
        await scenario.client.create_app(NewApp(name="late"))
        await scenario.wait_for_alert("audit log", "started")
    assert b"Critical" in scenario.hook.requests[0][1]
    await scenario.wait_for_alert("audit log", "ended")
    assert (await api.send(LIST_AUDIT_ENTRIES(query={"app_name": "late"}))).entries


async def test_health_check_passes_without_the_store_or_any_task(
    scenario: FaultScenario, api: ControllerClient, discovery: MemoryDiscovery
) -> None:
    scenario.faults.set(*scenario.controller.health.pass_counts)
    await discovery.stop()
    await asyncio.sleep(130)
    assert await api.send(PING(), timeout_s=0.1) == b"ok\n"
    await discovery.start()


@pytest.mark.parametrize("task", [REPORT_TASK, FALLBACK_REPORT_TASK])
async def test_failing_report_of_a_system_job_causes_an_alert(scenario: FaultScenario, task: str) -> None:
    scenario.faults.set(task)
    async with supervise() as supervisor:
        report_task_failures(supervisor, scenario.controller.store.raw, "router", "job-1")
        await scenario.wait_for_alert(task, "started", "router")
        scenario.faults.set()
        await scenario.wait_for_alert(task, "ended", "router")


async def test_report_of_an_earlier_process_is_cleared_at_startup(controller: ControllerDaemon) -> None:
    store = controller.store.raw
    await PROBLEMS.put(store, "tasks/router/job-1", [task_condition("sweep", "router", "a bug", "See its log.")])
    async with supervise() as supervisor:
        report_task_failures(supervisor, store, "router", "job-1")
        await asyncio.sleep(1)
        assert await PROBLEMS.get(store, "tasks/router/job-1") is None
