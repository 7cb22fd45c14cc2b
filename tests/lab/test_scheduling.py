"""Scheduling on three nodes: jobs spread, leave a drained node, and are replaced when a node is lost.

The last test uses `flynn` and `git push` from a machine that is not a node, while their configured node is down.
"""

from __future__ import annotations

import time
import tomllib

import pytest

from tests.lab.conftest import has_full_formation, job_nodes
from tests.lab.observers import SingletonMonitor, http_load
from tests.lab.snapshots import is_serving, wait_for_platform
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1200)]
FAILOVER_TIMEOUT_S = 20.0
"""The jobs of a lost node must run on other nodes within this time."""
FIRST_PUSH_SCRIPT = """
set -e
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
git config --global user.email me@lab.test
git config --global user.name me
git init -q -b main site
cd site
echo one >index.html
git add .
git commit -q -m One
flynn key-add
flynn create site
git push flynn main
"""


def test_jobs_spread_and_every_node_serves(lab: Lab, monitor: SingletonMonitor) -> None:
    for name in "bc":
        lab["a"].run("hostd", "tag", name, "clock=yes")
    lab["a"].run("flynn", "-a", "page", "scale", "clock=1,clock=yes")
    wait_until("each node runs a web job", lambda: job_nodes(lab["a"])[0] == ["a", "b", "c"], 90)
    assert job_nodes(lab["a"])[1] in (["b"], ["c"])
    with http_load("page", [machine.address for machine in lab.machines()]) as requests:
        wait_until("requests are served", lambda: len(requests) > 100)
    assert not [request for request in requests if request.failure]
    assert not monitor.overlaps()


@pytest.mark.parametrize("lost_node", ["the singleton's node", "the first node"])
def test_node_loss_fails_only_requests_in_flight(lab: Lab, monitor: SingletonMonitor, lost_node: str) -> None:
    victim = lab["a" if "first" in lost_node else job_nodes(lab["a"])[1][0]]
    other_nodes = [machine for machine in lab.machines() if machine != victim]
    addresses = [machine.address for machine in other_nodes] * 4
    with (
        http_load("page", addresses, "/slow") as requests,
        http_load("page", addresses, keep_alive=True) as keep_alive_requests,
    ):
        wait_until("both kinds of requests are served", lambda: min(len(requests), len(keep_alive_requests)) > 100)
        cut_power([victim])
        cut_at_s = time.monotonic()
        started_s = time.monotonic()
        wait_until(
            "all jobs run on other nodes",
            lambda: has_full_formation(other_nodes[0], excluded_nodes={victim.name}),
            FAILOVER_TIMEOUT_S,
        )
        elapsed_s = time.monotonic() - started_s
    failed_requests = [request for request in [*requests, *keep_alive_requests] if request.failure]
    request_count = len(requests) + len(keep_alive_requests)
    print(f"{lost_node}: replaced after {elapsed_s:.1f} s; {len(failed_requests)} of {request_count} requests failed")
    assert all(request.started_s < cut_at_s for request in failed_requests), failed_requests
    victim.power_on()
    wait_until("the node runs a job again", lambda: job_nodes(other_nodes[0])[0] == ["a", "b", "c"], 90)
    assert has_full_formation(other_nodes[0])
    assert not monitor.overlaps()


def test_jobs_leave_a_drained_node_and_return_after_undrain(lab: Lab, monitor: SingletonMonitor) -> None:
    lab["a"].run("hostd", "drain", "c")
    wait_until("the jobs have moved", lambda: has_full_formation(lab["a"], excluded_nodes={"c"}), 30)
    lab["a"].run("hostd", "undrain", "c")
    lab["a"].run("flynn", "-a", "page", "scale", "web=5")
    assert "c" in job_nodes(lab["a"])[0]
    assert len(monitor.lifetimes) > 1
    assert not monitor.overlaps()


def test_flynn_and_git_push_work_without_the_first_node(lab: Lab, three_nodes: list[Machine]) -> None:
    node, second_node, _ = three_nodes
    wait_for_platform(lab)
    wait_until("every node serves", lambda: all(map(is_serving, three_nodes)), 240)
    client = lab.add(is_empty=True)
    script = client.root / "usr/local/bin/flynn"
    script.write_text(f'#!/bin/sh\nPYTHONPATH={ROOT} exec {ROOT}/.venv/bin/python -m controller.cli.main "$@"\n')
    script.chmod(0o755)
    cluster = tomllib.loads(node.run("cat", ".flynnrc"))["cluster"][0]
    client.run(
        "flynn", "cluster", "add", "-p", cluster["pin"], "--address", node.address, "lab", "flynn.test", cluster["key"]
    )

    client.run("bash", "-c", FIRST_PUSH_SCRIPT)

    cut_power([node])
    wait_until("the store has a leader", lambda: "down" in second_node.run("hostd", "nodes"), 60)
    started_s = time.monotonic()
    assert "site" in client.run("flynn", "apps")
    print(f"flynn failed over in {time.monotonic() - started_s:.1f} s")
    assert time.monotonic() - started_s < 15
    client.run("sh", "-c", "echo two >index.html && git commit -qam Two && git push flynn main", cwd="/root/site")
