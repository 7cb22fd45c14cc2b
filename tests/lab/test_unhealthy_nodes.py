"""Faults on three real nodes. `hostd doctor` reports each one while it lasts, and the other nodes keep working.

The tests share one cluster and run in order. The last one deletes the app.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostd.types.conditions import Condition
from hostd.types.jobs import Job
from tests.lab.snapshots import is_serving, jobs_on, leader_node, wait_for_platform
from tests.lab.support import doctor_findings, expect_healthy
from tests.lab.update_support import node_list
from tests.support.alert_receivers import MailReceiver, mail_receiver
from tests.support.hints import ends_problem
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(900)]
PUSH_SCRIPT = """
cd hello
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
git commit -q --allow-empty -m Again && git push flynn main
"""


@pytest.fixture(scope="module")
def healthy_lab(lab: Lab, three_nodes: list[Machine]) -> Lab:
    lab["c"].install_clock()  # This reboots the node.
    wait_for_platform(lab)
    wait_until("every node serves", lambda: all(map(is_serving, three_nodes)), 90)
    expect_healthy(lab)
    return lab


@pytest.fixture
def cluster(healthy_lab: Lab) -> Iterator[Lab]:
    """After the test, every finding must end."""
    yield healthy_lab
    expect_healthy(healthy_lab)


def condition_kinds(machine: Machine) -> list[str]:
    return [condition.kind for condition in machine.request("api/hostd.sock", "/conditions", list[Condition])]


def expect_finding(machine: Machine, node: str, *kinds: str) -> None:
    started_s = time.monotonic()

    def is_reported() -> bool:
        return any(finding["node"] == node and finding["kind"] in kinds for finding in doctor_findings(machine))

    try:
        wait_until(f"{machine.name} reports {kinds} of {node}", is_reported, 40)
    finally:
        print(f"after {time.monotonic() - started_s:.1f} s:\n{machine.try_run('hostd', 'doctor').text}")


def web_jobs(machine: Machine) -> dict[str, str]:
    jobs = json.loads(machine.run("flynn", "-a", "hello", "ps", "--json", timeout_s=30))
    return {job["id"]: job["host_id"] for job in jobs if job["state"] == "up" and job["type"] == "web"}


def lose_the_leader(lab: Lab, node: Machine, mail: MailReceiver) -> None:
    wait_until("there is no problem", lambda: node.try_run("flynn", "problems").status == 0, 120)
    node.run("flynn", "alert", "add", "ops", mail.url, "--from", "lab@example.test", "--to", "ops@example.test")
    name = next(row["id"] for row in json.loads(node.run("hostd", "nodes", "--json")) if row["is_controller_leader"])
    survivor = next(machine for machine in lab.machines() if machine.name != name)
    subject = f"Node {name} ("

    cut_power([lab[name]])
    lost_s = time.monotonic()
    wait_until("the node is listed", lambda: subject in survivor.try_run("flynn", "problems").out, 90)
    print(f"listed after {time.monotonic() - lost_s:.1f} s")
    wait_until("the start arrives", lambda: mail.subjects(f"Critical: {subject}"), 90)
    lab[name].power_on()
    wait_until("the end arrives", lambda: mail.subjects(f"Resolved: {subject}"), 300)
    assert len(mail.subjects(subject)) == 2, mail.subjects()
    survivor.run("flynn", "alert", "remove", "ops")  # Its receiver ends with this test.


async def test_lost_leader_node_is_reported_once(cluster: Lab, tmp_path: Path) -> None:
    async with mail_receiver(tmp_path, "smtp+insecure", cluster.gateway) as mail:
        await asyncio.to_thread(lose_the_leader, cluster, cluster["a"], mail)


@ends_problem("store")
def test_node_cut_off_from_the_store_is_reported(cluster: Lab) -> None:
    cluster.cut_store("c")
    try:
        expect_finding(cluster["a"], "c", "store")
        wait_until("node c reports a store condition", lambda: "store" in condition_kinds(cluster["c"]), 40)
        expect_finding(cluster["c"], "c", "store")
    finally:
        cluster.heal()


@pytest.mark.parametrize("offset_s", [60, -100 * 86400])
@ends_problem("clock")
def test_wrong_clock_is_reported(cluster: Lab, offset_s: int) -> None:
    cluster["c"].set_clock_offset(offset_s)
    try:
        expect_finding(cluster["a"], "c", "clock")
        expect_finding(cluster["c"], "c", "clock")
        assert not [
            finding
            for finding in doctor_findings(cluster["a"])
            if finding["kind"] == "clock" and finding["node"] != "c"
        ]
    finally:
        cluster["c"].set_clock_offset(0)


def test_lost_quorum_is_reported(cluster: Lab) -> None:
    cut_power([cluster["b"], cluster["c"]])
    try:
        expect_finding(cluster["a"], "a", "store")
    finally:
        cluster["b"].power_on()
        cluster["c"].power_on()


@ends_problem("node-unreachable")
def test_frozen_leader_is_reported_and_stops_no_newer_job_when_it_thaws(cluster: Lab) -> None:
    wait_until("a controller is the leader", lambda: leader_node(cluster.machines()), 30)
    frozen_node = leader_node(cluster.machines())
    assert frozen_node is not None
    other_nodes = [machine for machine in cluster.machines() if machine != frozen_node]
    frozen_node.freeze()
    try:
        expect_finding(other_nodes[0], frozen_node.name, "node-down", "node-unreachable")
        other_nodes[0].run("hostd", "nodes", timeout_s=15)  # It must not wait for the frozen node.
        wait_until("two nodes are up", lambda: sum(item.is_up for item in node_list(other_nodes[0])) == 2, 60)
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


@ends_problem("disk")
def test_full_disk_is_reported_while_deploys_scaling_and_pushes_work(cluster: Lab) -> None:
    node = cluster["a"]
    full_node = leader_node(cluster.machines()[1:]) or cluster["b"]
    full_node.fill_disk()
    try:
        expect_finding(node, full_node.name, "disk")
        wait_until(
            "the leader is on a healthy node",
            lambda: leader_node([machine for machine in cluster.machines() if machine != full_node]),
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


def test_wrong_clock_does_not_delay_restarts_or_deploys(cluster: Lab) -> None:
    node = cluster["a"]
    wait_until("node c has a job", lambda: "c" in web_jobs(node).values(), 120)
    cluster["c"].set_clock_offset(2 * 86400)
    try:
        victim = jobs_on(cluster["c"], "hello")[0]
        cluster["c"].run("kill", "-KILL", str(victim.pid))
        wait_until("the job is replaced", lambda: len(web_jobs(node).keys() - {victim.spec.id}) == 3, 30)
        wait_until("the leader is on another node", lambda: leader_node(cluster.machines()[:2]), 60)
    finally:
        cluster["c"].set_clock_offset(0)
    node.run("flynn", "-a", "hello", "env", "set", "V=4", timeout_s=90)
    node.run("hostd", "drain", "c")
    node.run("hostd", "undrain", "c")


def test_logs_on_a_down_node_are_reported_missing_and_removed_with_their_app(cluster: Lab) -> None:
    a = cluster["a"]
    c = cluster["c"]

    def recorded_jobs(machine: Machine) -> list[str]:
        jobs = machine.request("api/hostd.sock", "/jobs", list[Job])
        return [job.spec.id for job in jobs if job.spec.labels.get("app_name") == "hello"]

    a.run("flynn", "-a", "hello", "scale", "web=6")
    wait_until("node c has a job", lambda: recorded_jobs(c), 60)
    job_id = recorded_jobs(c)[-1]
    cut_power([c])
    try:
        assert "node c" in a.try_run("flynn", "-a", "hello", "log").err
        expect_finding(a, "c", "node-down")
        assert job_id in a.run("flynn", "-a", "hello", "ps", "--all")
        a.run("flynn", "-a", "hello", "delete", "--purge", "-y")
        wait_until(
            "the other nodes have no logs of the app", lambda: not recorded_jobs(a) + recorded_jobs(cluster["b"]), 60
        )
    finally:
        c.power_on()
    wait_until("node c responds", lambda: c.try_run("hostd", "status").status == 0, 60)
    wait_until("node c has no logs of the app", lambda: not recorded_jobs(c), 90)
    assert not list(c.root.glob("var/lib/hostd/logs/hello*"))
