"""`hostd doctor` on a healthy node reports each fault while it lasts, and reports nothing after it ends."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from hostd.types.conditions import Condition
from hostd.types.jobs import Job
from tests.lab.support import doctor_findings, expect_healthy
from tests.support.hints import ends_problem
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(900)]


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


@pytest.fixture(scope="module")
def healthy_lab(lab: Lab, three_nodes: list[Machine]) -> Lab:
    node = three_nodes[0]
    wait_until("all nodes are voters", lambda: "1 more may fail" in node.run("hostd", "nodes"), 120)
    expect_healthy(lab)
    print(node.run("hostd", "nodes"))
    return lab


@pytest.fixture
def cluster(healthy_lab: Lab) -> Iterator[Lab]:
    yield healthy_lab
    expect_healthy(healthy_lab)


@ends_problem("disk")
def test_full_disk_is_reported(cluster: Lab) -> None:
    cluster["c"].fill_disk()
    try:
        expect_finding(cluster["a"], "c", "disk")
    finally:
        cluster["c"].free_disk()


@ends_problem("store")
def test_node_cut_off_from_the_store_is_reported(cluster: Lab) -> None:
    cluster.cut_store("c")
    try:
        expect_finding(cluster["a"], "c", "store")
        wait_until("node c reports a store condition", lambda: "store" in condition_kinds(cluster["c"]), 40)
        expect_finding(cluster["c"], "c", "store")
    finally:
        cluster.heal()


@ends_problem("node-unreachable")
def test_frozen_node_is_reported(cluster: Lab) -> None:
    cluster["c"].freeze()
    try:
        expect_finding(cluster["a"], "c", "node-down", "node-unreachable")
        assert "no more may fail" in cluster["a"].run("hostd", "nodes", timeout_s=15)
    finally:
        cluster["c"].thaw()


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


def test_logs_on_a_down_node_are_reported_missing_and_removed_with_their_app(cluster: Lab) -> None:
    a, c = cluster["a"], cluster["c"]

    def jobs_on(machine: Machine) -> list[str]:
        jobs = machine.request("api/hostd.sock", "/jobs", list[Job])
        return [job.spec.id for job in jobs if job.spec.labels.get("app_name") == "hello"]

    a.run("flynn", "-a", "hello", "scale", "web=6")
    wait_until("node c has a job", lambda: jobs_on(c), 60)
    job_id = jobs_on(c)[-1]
    cut_power([c])
    try:
        assert "node c" in a.try_run("flynn", "-a", "hello", "log").err
        expect_finding(a, "c", "node-down")
        assert job_id in a.run("flynn", "-a", "hello", "ps", "--all")
        a.run("flynn", "-a", "hello", "delete", "--purge", "-y")
        wait_until("the other nodes have no logs of the app", lambda: not jobs_on(a) + jobs_on(cluster["b"]), 60)
    finally:
        c.power_on()
    wait_until("node c responds", lambda: c.try_run("hostd", "status").status == 0, 60)
    wait_until("node c has no logs of the app", lambda: not jobs_on(c), 90)
    assert not list(c.root.glob("var/lib/hostd/logs/hello*"))
