"""Faults on three real nodes: a frozen controller leader, a full disk and a wrong clock."""

from __future__ import annotations

import base64
import json

import pytest

from hostd.tables import CONTROLLER_LEADER
from hostd.types.jobs import Job
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(900)]
PUSH_SCRIPT = """
cd hello
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
git commit -q --allow-empty -m Again && git push flynn main
"""


@pytest.fixture(scope="module")
def node(three_nodes: list[Machine]) -> Machine:
    return three_nodes[0]


@pytest.fixture(scope="module", autouse=True)
def settled_cluster(lab: Lab, node: Machine) -> None:
    lab["c"].install_clock()
    for machine in lab.machines():
        wait_until("the node serves", lambda machine=machine: is_serving(machine), 90)  # type: ignore[misc]


def jobs_on(machine: Machine, app: str) -> list[Job]:
    jobs = machine.request("api/hostd.sock", "/jobs?active", list[Job])
    return [job for job in jobs if job.spec.labels.get("app_name") == app]


def leader_node(machines: list[Machine]) -> Machine | None:
    request = {"key": base64.b64encode(CONTROLLER_LEADER.key().encode()).decode()}
    entries = machines[0].request("discovery/discovery.sock", "/v3/kv/range", dict, request).get("kvs")
    leader_job_id = base64.b64decode(entries[0]["value"]).decode() if entries else ""
    return next(
        (machine for machine in machines if leader_job_id in {job.spec.id for job in jobs_on(machine, "controller")}),
        None,
    )


def web_jobs(machine: Machine) -> dict[str, str]:
    jobs = json.loads(machine.run("flynn", "-a", "hello", "ps", "--json", timeout_s=30))
    return {job["id"]: job["host_id"] for job in jobs if job["state"] == "up" and job["type"] == "web"}


def test_thawed_leader_does_not_stop_newer_jobs(lab: Lab) -> None:
    wait_until("a controller is the leader", lambda: leader_node(lab.machines()), 30)
    frozen_node = leader_node(lab.machines())
    assert frozen_node is not None
    other_nodes = [machine for machine in lab.machines() if machine != frozen_node]
    frozen_node.freeze()
    try:
        wait_until("another controller is the leader", lambda: leader_node(other_nodes), 60)
        deploy_command = ("flynn", "-a", "hello", "env", "set", "V=2")
        wait_until(
            "the release is deployed", lambda: other_nodes[0].try_run(*deploy_command, timeout_s=60).status == 0, 90
        )
        deployed_jobs = web_jobs(other_nodes[0])
    finally:
        frozen_node.thaw()
    wait_until("the thawed node's old jobs are stopped", lambda: not jobs_on(frozen_node, "hello"), 60)
    wait_until("the thawed node serves", lambda: is_serving(frozen_node), 60)
    assert len(deployed_jobs) == 2
    assert web_jobs(other_nodes[0]) == deployed_jobs


def test_deploys_scaling_and_pushes_work_while_one_disk_is_full(lab: Lab, node: Machine) -> None:
    full_node = leader_node(lab.machines()[1:]) or lab["b"]
    full_node.fill_disk()
    try:
        wait_until(
            "the leader is on a healthy node",
            lambda: leader_node([machine for machine in lab.machines() if machine != full_node]),
            60,
        )
        node.run("flynn", "-a", "hello", "scale", "web=3", timeout_s=60)
        node.run("flynn", "-a", "hello", "env", "set", "V=3", timeout_s=90)
        for _ in range(3):
            node.run("bash", "-c", PUSH_SCRIPT, timeout_s=120)
        assert full_node.name not in web_jobs(node).values()
    finally:
        full_node.free_disk()
    try:
        wait_until("the node runs a job again", lambda: full_node.name in web_jobs(node).values(), 120)
    finally:
        print(
            full_node.name,
            node.try_run("hostd", "nodes").text,
            node.try_run("flynn", "-a", "hello", "ps", "--all").text,
        )


def test_wrong_clock_does_not_delay_restarts_or_deploys(lab: Lab, node: Machine) -> None:
    wait_until("node c has a job", lambda: "c" in web_jobs(node).values(), 120)
    lab["c"].set_clock_offset(2 * 86400)
    try:
        victim = jobs_on(lab["c"], "hello")[0]
        lab["c"].run("kill", "-KILL", str(victim.pid))
        wait_until("the job is replaced", lambda: len(web_jobs(node).keys() - {victim.spec.id}) == 3, 30)
        wait_until("the leader is on another node", lambda: leader_node(lab.machines()[:2]), 60)
    finally:
        lab["c"].set_clock_offset(0)
    node.run("flynn", "-a", "hello", "env", "set", "V=4", timeout_s=90)
    assert "runs on every node" in node.run("hostd", "drain", "c")
