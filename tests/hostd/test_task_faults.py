"""Every background task of a real hostd and its store can fail without affecting the jobs, the API or other tasks."""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
from collections.abc import Iterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

from discovery.types import Instance
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.diagnosis import diagnose
from hostd.runtime.priority import CONTROL_NICE
from hostd.tables import CLUSTER_LOG_DRAINS
from hostd.types.cluster import ClusterReport
from hostd.types.conditions import Condition
from hostd.types.logs import LogDrain
from tests.hostd.task_fault_daemon import launcher_command
from tests.support.waiting import wait_until
from vagrant.lab.node import TIMEOUT_S, LabNode, node

pytestmark = [pytest.mark.needs_root, pytest.mark.timeout(600)]

NEEDED_BY_NEW_JOBS = ("job lifecycle", "process exits")


class TaskFaultRig:
    """A node with a web job, on which the tasks that start on demand have run."""

    def __init__(self, node: LabNode) -> None:
        self.node = node
        self.store = SyncHttpClient(f"unix://{node.run_dir}/discovery/discovery.sock", timeout_s=TIMEOUT_S)
        wait_until("hostd is ready", node.status, 120)
        wait_until("the store is ready", lambda: self.instances("hostd"), 120)
        node.start(node.web("web"))
        self.web = node.wait_up("web")
        assert node.hostd("exec", "web", "true").returncode == 0
        node.start(node.spec("restarted", "/bin/sleep", "600", restart="always"))
        os.kill(node.wait_up("restarted").pid, signal.SIGKILL)
        drains = CLUSTER_LOG_DRAINS.encode([LogDrain(id="d", app_id="", url="http://127.0.0.1")])
        self.store.request("POST", "/v3/kv/put", body={"key": CLUSTER_LOG_DRAINS.key().encode(), "value": drains})
        on_demand = {"exec process", "job restart", "log drain"}
        wait_until("the tasks have started", lambda: on_demand <= self.counts("hostd", "passes").keys())

    def instances(self, service: str) -> list[Instance]:
        return self.store.request("GET", f"/services/{service}/instances", into=list[Instance])

    def pid(self, daemon: str) -> int:
        return self.node.pid if daemon == "hostd" else int(self.node.status().features[daemon].removeprefix("pid "))

    def counts(self, daemon: str, counter: str) -> dict[str, float]:
        text = (self.node.client() if daemon == "hostd" else self.store).request("GET", "/metrics").decode()
        lines = [line for line in text.splitlines() if line.startswith(f"{daemon}_task_{counter}_total")]
        families = text_string_to_metric_families("\n".join(lines))
        return {sample.labels["task"]: sample.value for family in families for sample in family.samples}

    def task_conditions(self) -> list[Condition]:
        conditions = self.node.client().request("GET", "/conditions", into=list[Condition])
        return [condition for condition in conditions if condition.kind == "task"]

    def set_fault(self, pid: int, task: str) -> None:
        (self.node.directory / "faults").write_text(task)
        os.kill(pid, signal.SIGUSR1)

    def check_fault(self, daemon: str, pid: int, task: str) -> None:
        node, failure_count = self.node, self.counts(daemon, "failures")[task]
        self.set_fault(pid, task)
        (condition,) = wait_until(f"{task} is reported", self.task_conditions)
        assert f'"{task}"' in condition.message
        assert "InjectedFault" in condition.message
        assert self.counts(daemon, "failures")[task] >= failure_count + 3
        findings = diagnose(node.client().request("GET", "/cluster/report", into=ClusterReport))
        assert [finding.subject for finding in findings if finding.kind == "task"] == [condition.subject]
        assert node.curl(f"http://{node.host_ip}:{self.web.ports[0]}") == "web\n"
        self.store.request("POST", "/v3/kv/put", body={"key": b"/test", "value": task.encode()})
        if task not in NEEDED_BY_NEW_JOBS:
            job = node.start(node.spec(f"job-{secrets.token_hex(4)}", "/bin/true"))
            assert node.wait_ended(job.spec.id).exit_status == 0
        self.set_fault(pid, "")
        wait_until(f"{task} has recovered", lambda: not self.task_conditions())


@pytest.fixture(scope="module")
def rig() -> Iterator[TaskFaultRig]:
    with node(17) as lab_node:
        lab_node.api_listen = "host:1113"
        with (lab_node.state_dir / "hostd.log").open("ab") as output:
            daemon = subprocess.Popen(
                lab_node.netns_command(*launcher_command(lab_node.directory / "faults")),
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=lab_node.environment(),
            )  # fmt: skip
        try:
            yield TaskFaultRig(lab_node)
        finally:
            (lab_node.directory / "faults").write_text("")
            daemon.send_signal(signal.SIGUSR1)
            lab_node.hostd("down")
            daemon.kill()
            daemon.wait()


@pytest.mark.parametrize(("daemon", "known_task"), [("hostd", "lease renewal"), ("discovery", "TLS listener")])
def test_each_failing_task_is_reported_and_recovers_alone(rig: TaskFaultRig, daemon: str, known_task: str) -> None:
    pid, tasks = rig.pid(daemon), rig.counts(daemon, "passes")
    print(f"{len(tasks)} tasks: {', '.join(tasks)}")
    assert known_task in tasks
    for task in tasks:
        rig.check_fault(daemon, pid, task)
    assert (rig.pid(daemon), rig.node.wait_up("web").pid) == (pid, rig.web.pid)
    wait_until("the job is registered", lambda: rig.instances("web"))
    log = (rig.node.state_dir / f"{daemon}.log").read_text()
    assert log.count("ready: host" if daemon == "hostd" else "ready on") == 1
    assert log.count(": unexpected ") == log.count(": unexpected InjectedFault")


def test_only_hostd_and_the_store_have_a_raised_priority(rig: TaskFaultRig) -> None:
    pids = (rig.pid("hostd"), rig.pid("discovery"), rig.pid("spawner"), rig.web.pid)
    assert [os.getpriority(os.PRIO_PROCESS, pid) for pid in pids] == [CONTROL_NICE, CONTROL_NICE, 0, 0]
